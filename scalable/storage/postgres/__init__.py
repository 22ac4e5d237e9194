"""Segment storage in PostgreSQL."""
