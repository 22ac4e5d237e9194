"""The module in which `celery -A scalable` looks for the application."""

from tasks.app import app

__all__ = ["app"]
