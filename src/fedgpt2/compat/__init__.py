"""What released programs and runs rely on: old paths, names, flags, formats, rules, algorithms and defaults.

`door` adds these to today's registries. Otherwise only `api`, `cli` and the entry of `tools.simulate` import it, and
`validator.round` and `model.network` each look up one released name here.
"""
