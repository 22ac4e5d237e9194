"""Django application configuration."""

from django.apps import AppConfig


class OutboxConfig(AppConfig):
    name = "scalable.outbox"
    label = "scalable_outbox"
    verbose_name = "Scalable Topics outbox"
