"""Bring the frozen base of a LoRA run to a machine; `storage.bases` then finds it by its digest.

`origin` describes a base that is here, and fetches that of the user's own run again. `fetching` decides what another
machine's offer may use, `hub` downloads a pinned revision, and `pieces` has both ends of a transfer from the validator.
"""
