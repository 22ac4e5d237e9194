"""The commands that run the Celery processes."""
