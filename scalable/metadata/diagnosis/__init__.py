"""Queries for problems, their history and their silences."""
