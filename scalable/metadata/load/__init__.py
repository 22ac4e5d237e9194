"""Queries for segment load and its history."""
