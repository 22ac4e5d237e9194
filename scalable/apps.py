"""Joins what hears of commits to what commits."""

from django.apps import AppConfig
from django.core.checks import Tags, register

from scalable import checks, events
from scalable.node import pubsub


class ScalableConfig(AppConfig):
    """The control plane and its doors."""

    name = "scalable"
    verbose_name = "Scalable Topics"

    def ready(self) -> None:
        from scalable.api.middleware import login_throttle  # models can be loaded only now
        from scalable.services.access import acl_cache

        register(checks.check_secrets, Tags.security, deploy=True)
        register(checks.check_lengths, Tags.security, deploy=True)
        register(checks.check_encryption, Tags.security, deploy=True)
        register(checks.check_names, Tags.security)
        events.listen(acl_cache.hear)
        events.listen(pubsub.publish)
        login_throttle.listen()
