"""Queries for autoscaler decisions and scheduling."""
