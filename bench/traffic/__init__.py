"""Concurrent producers and consumers that use the SDK with its default settings."""
