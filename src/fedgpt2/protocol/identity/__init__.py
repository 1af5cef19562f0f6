"""Who a machine is, and how it proves that. Independent of torch.

wallet            open or create a hotkey (a key pair)
signing           sign and verify messages and HTTP requests
tickets           prove that a request is fresh if the clocks differ
certificate       TLS certificates for which a hotkey vouches
invitation_links  the link with which a miner joins
trusted_keys      which hotkeys to accept
"""
