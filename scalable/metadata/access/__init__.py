"""Queries for tenants, grants, tokens and login sessions."""
