"""The benchmarks. Each module registers its rows of the results table."""
