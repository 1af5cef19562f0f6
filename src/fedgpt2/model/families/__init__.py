"""Any dense causal language model of transformers, computed by the library's own modules.

Only the subpackage `known` knows single families. For all others, `examination` has a model built without weights in a
process of its own, where `tensors` lists what it has and `probe` finds out how it computes. The result is a
`description`, from which `spec` gives the sizes without torch or transformers, and `adapter` the network.
"""
