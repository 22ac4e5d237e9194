"""Helpers for settings, logging and background work."""
