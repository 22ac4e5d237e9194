"""Queries for the nightly reports."""
