"""Queries for nodes and controller leases."""
