"""Queries for peers and for the configuration and status of replication."""
