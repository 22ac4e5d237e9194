"""Durable split, merge and rebucket operations."""
