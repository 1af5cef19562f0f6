"""Gradient strategies: how a miner computes a gradient from weights and windows of text."""
