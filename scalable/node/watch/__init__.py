"""Feeds that fan topic and namespace changes out to watchers."""
