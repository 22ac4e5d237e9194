"""The REST admin API."""
