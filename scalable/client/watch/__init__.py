"""Watches for topic layouts and namespaces."""
