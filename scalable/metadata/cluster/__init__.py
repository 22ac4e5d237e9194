"""Queries for heartbeats and periodic tasks."""
