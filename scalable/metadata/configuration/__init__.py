"""Queries for the settings of namespaces, topics and subscriptions, and for configuration documents."""
