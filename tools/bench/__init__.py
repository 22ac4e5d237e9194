"""Benchmarks that compare the product with baselines on the same machine."""
