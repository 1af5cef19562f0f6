"""Connections between validator and miners: HTTP client and server, transfer of blobs, in-process links."""
