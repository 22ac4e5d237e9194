"""The binary record batch format and producer deduplication."""
