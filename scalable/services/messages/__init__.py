"""Producing and consuming messages."""
