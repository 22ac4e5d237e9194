"""Queries for subscriptions, consumers and assignments."""
