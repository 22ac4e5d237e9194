"""Custom manage.py commands."""
