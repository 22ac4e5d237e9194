"""Cluster health and periodic tasks."""
