"""The web console as a Django application. See docs/design/console.md."""

from django.apps import AppConfig


class WebuiConfig(AppConfig):
    name = "webui"
