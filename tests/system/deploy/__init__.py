"""The configurations in deploy/, run with the real programs."""
