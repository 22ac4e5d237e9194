"""Subscriptions, cursors, backlogs and seeks."""
