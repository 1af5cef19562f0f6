"""Attacks of hostile miners; `registry` lists them by name."""
