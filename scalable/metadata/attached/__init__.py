"""Queries for attached Pulsar clusters and their mirrored topics."""
