"""Emulated home connections, and the plain loop beside which the studies measure."""
