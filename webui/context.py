"""The context of every template, including those that are shown before the login."""

from django.conf import settings
from django.http import HttpRequest


def installation(request: HttpRequest) -> dict[str, str]:
    return {
        "installation_name": settings.SCALABLE_INSTALLATION_NAME,
        "installation_color": settings.SCALABLE_INSTALLATION_COLOR,
    }
