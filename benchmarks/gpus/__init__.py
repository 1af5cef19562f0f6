"""Projections for several GPUs in one machine, and the emulated GPU that counts their work."""
