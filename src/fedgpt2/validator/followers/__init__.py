"""Several validators of one run: the leader publishes its rounds, followers repeat and check them, and one takes over.

The start:

    roles               starts a leader with followers, or a follower
    switching_roles     starts a validator that does both in turn, as `takeover` decides
    shared_settings     the settings that a follower takes from its leader

The leader:

    publisher, server   it signs each round, keeps it for a while, and serves it
    known_followers     it knows how far each follower has come, and waits for some
    checkpoints         its training state as blobs; both sides keep these in a `blob_folder`

A follower:

    program, follower   it sets the run up, goes from round to round, and sets its own weights on the chain
    client, fetcher     it sends requests to the leader, and downloads the rounds ahead; `lora_base` gets a base
    catch_up            it brings its ledger to the leader's
    follower_round      it plays its part of the validator's round

Its checks of the leader (`replay` lists what a leader could do):

    signed_round        the record agrees with the signed messages
    replay, tolerance   the step is the stated one, up to rounding
    deal_check          the sequences were given out by the rule
    fairness            the weights of the contributions agree with its own audits
    witnesses           miners and other followers were told the same; `contradictions` compares
    reports, evidence   it reports a leader that cheats, and anyone can check that
"""
