"""Benchmarks and soak tests. The server does not depend on them."""
