"""Application services: the transactions behind the API and the Celery tasks."""
