"""Batch jobs over the load history."""
