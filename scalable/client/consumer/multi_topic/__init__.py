"""Consumers of all matching topics in a namespace."""
