"""Any dense causal language model of transformers, computed by the library's own modules.

Only the subpackage `known` knows single families. For all others, `spec` has a model built without weights in a
process of its own, where the `examiner` finds out how it computes. The result is a `description`, from which `spec`
gives the sizes without torch or transformers, and `adapter` the network.
"""
