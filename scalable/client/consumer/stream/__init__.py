"""Ordered consumers: stream, key-shared and checkpoint."""
