"""Weights and gradients in shared memory, between programs of one user on one Linux machine.

Orders, contributions and receipts still travel over HTTP, and so does every blob for which anything here fails.

    another user reads or sends a segment     both ends of the socket ask the kernel for the other's user (`channel`)
    a remote peer names a segment             segments have no names, and no tunnel or proxy carries a descriptor
    a miner changes bytes that were checked   the receiver copies first, and hashes and uses its copy (`bodies`)
    a miner changes what another one reads    only a segment's creator can write to it (`storage.pinned`)

`client` is the validator's side, and `miner.shared_memory` with `answers` the miner's.
"""
