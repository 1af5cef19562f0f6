"""Benchmarks that compare this package with baselines."""
