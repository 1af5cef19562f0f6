"""Wallets, signatures of messages and requests, and the hotkeys (public keys) to trust. Independent of torch."""
