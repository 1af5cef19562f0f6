"""The weights on their way from a validator to its miners.

versions      the validator's broadcast weights, and the updates between them
replica       a miner's copy, which receives these
rounding      when both sides round the weights to bf16
saved_blobs   the encoded versions on disk, for a restart
"""
