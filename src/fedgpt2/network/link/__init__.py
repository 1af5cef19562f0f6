"""Connections between validator and miners.

An order on its way:

    interface            `Link`, by which the validator reaches a miner
    contribution_checks  what comes back, checked while it arrives
    connected_miner      a miner that can be reached, and what it supports
    http_link            that link over HTTP, with its retries
    liveness             whether a miner is gone or merely slow
    axon_client          the single requests to a miner; `axon_address` parses its address
    blobs                weights and gradients in resumable transfers
    mirror               copies of the weights in a store; `mirror_download` is the miner's side
    shared_memory        the way between programs on one machine

Connections that miners open, for example behind a router:

    reverse_listener     the validator's side
    reverse_caller       the miner's side; `validator_address` parses whom it calls
    connection_advice    what a miner says if it cannot connect
    relay                the same connections between any two networks
    terms_offer          the terms of a run, for a site that has not joined yet

What both rest on:

    http_server          the server; `http_bodies` reads its requests and writes its responses
    unauthenticated      the limits on callers that have not signed anything yet
    tls                  encryption
    ports                listening and connecting
    own_addresses        this machine's addresses; `wsl` has the advice for Windows
    aiohttp_internals    all uses of aiohttp's undocumented parts
"""
