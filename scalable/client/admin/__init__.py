"""Clients for the REST API."""
