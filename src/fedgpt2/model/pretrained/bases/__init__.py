"""Bring the frozen base of a LoRA run to a machine; `storage.bases` then finds it by its digest.

`origin` describes a base, downloads a pinned revision, and has both ends of a transfer from the validator. `fetching`
decides what another machine's offer may use, and `keeping` keeps a base from being overwritten.
"""
