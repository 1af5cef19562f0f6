"""Bring the frozen base of a LoRA run to a machine; `system.storage.bases` then finds it by its digest.

That a base is found there is no consent to compute on it for another machine. Only `fetching` may decide that.

    origin         record where a base comes from, and find it again
    fetching       get the base that another machine offers, as far as this machine's owner has consented
    hub_download   download a pinned revision
    transfer       both ends of a transfer from the validator, in pieces
    safekeeping    keep a base from being overwritten
"""
