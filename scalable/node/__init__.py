"""The per-process runtime of a web node."""
