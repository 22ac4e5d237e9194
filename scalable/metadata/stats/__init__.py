"""Stored topic and subscription stats, and their history."""
