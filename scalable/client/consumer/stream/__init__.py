"""Ordered consumers: stream and checkpoint."""
