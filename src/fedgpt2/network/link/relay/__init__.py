"""Carry the connections of `link.reverse` between any two networks, over iroh (https://iroh.computer).

Both sides connect to a relay, and through it try to open a direct path (hole punching). Each connection is a QUIC
stream, and reaches the rest of the program as a socket. Signatures, invitations and TLS work on it as on TCP.

    endpoint   the library: loading it, opening an endpoint, keeping it at its relay
    streams    a stream as a socket
    hosting    the validator's side
    dialling   the miner's side

An endpoint asks the router to open a port (UPnP, NAT-PMP or PCP), which the library cannot switch off.
"""
