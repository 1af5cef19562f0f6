"""Several validators of one run: the leader publishes its rounds, followers repeat and check them, and one takes over.

roles               starts a leader with followers, or a follower
switching_roles     starts a validator that does both in turn, as `takeover` decides
publisher, server   the leader signs each round, keeps it for a while, and serves it
client              a follower fetches the rounds
following           it brings its ledger to the leader's, and plays its part of the validator's round
replay              it repeats the step; the same code checks evidence
follower, program   it goes from round to round, and sets its own weights on the chain
witnesses           it asks miners and other followers what the leader has told them
reports, evidence   it reports a leader that cheats, and anyone can check that
"""
