"""Queries for the leases and the progress of replication."""
