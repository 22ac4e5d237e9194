"""Queries for namespaces, topics, segments and operations."""
