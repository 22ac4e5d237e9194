"""Authorization and error pages for the console. The REST API separately protects the pages' data."""

import json
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from django.conf import settings
from django.core.exceptions import BadRequest, PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseBase, JsonResponse
from django.shortcuts import render
from django.template.loader import render_to_string

from scalable.api.core import errors
from scalable.api.core.authentication import user_to_subject
from scalable.api.rest.access import serialize_identity
from scalable.api.rest.topics import serialize_refusals
from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.autoscale.policy import PROFILES
from scalable.domain.errors import Forbidden
from scalable.domain.names import is_attached
from scalable.metadata import features_in_use
from scalable.services.access import authorization
from scalable.services.access import grants as access_grants

CONSOLE_APP = "webui"
ADMIN_APP = "admin"
"""The Django admin site authorizes its own pages."""

PUBLIC_PAGES = frozenset({"login", "logout", "favicon", "icons"})
PAGE_PERMISSIONS: Mapping[str, Permission] = {
    "home": Permission.AUTHENTICATED,
    "overview": Permission.AUTHENTICATED,
    "problems": Permission.AUTHENTICATED,
    "topics": Permission.AUTHENTICATED,
    "applications": Permission.AUTHENTICATED,
    "application": Permission.AUTHENTICATED,
    "transactions": Permission.AUTHENTICATED,
    "replication": Permission.AUTHENTICATED,
    "scaling": Permission.AUTHENTICATED,
    "reports": Permission.AUTHENTICATED,
    "tenants": Permission.AUTHENTICATED,
    "notifications": Permission.AUTHENTICATED,
    "docs": Permission.AUTHENTICATED,
    "migrations": Permission.SUPERUSER,
    "cluster": Permission.SUPERUSER,
    "pulsar": Permission.SUPERUSER,
    "access": Permission.SUPERUSER,
    "audit": Permission.SUPERUSER,
    "namespace": Permission.LOOKUP,
    "topic-overview": Permission.LOOKUP,
    "topic-messages": Permission.LOOKUP,
    "topic-schema": Permission.LOOKUP,
    "topic-subscriptions": Permission.LOOKUP,
    "topic-autoscaling": Permission.LOOKUP,
    "topic-activity": Permission.LOOKUP,
    "topic-connect": Permission.LOOKUP,
    "topic-settings": Permission.LOOKUP,
}
"""The permission that each page requires in the scope of its path. Unlisted pages are forbidden."""
OPTIONAL_PAGES: Mapping[str, Callable[[], bool]] = {
    "transactions": features_in_use.has_transaction_records,
    "replication": features_in_use.has_peers_or_sources,
    "pulsar": features_in_use.has_attached_clusters,
    "migrations": features_in_use.has_migrations,
}
"""The sidebar lists these pages only once their feature is in use."""


class PagePermissionMiddleware:
    """Responds with 403 if a user lacks a page's permission. The views redirect anonymous users."""

    def __init__(self, get_response: Callable[[HttpRequest], HttpResponseBase]) -> None:
        self._get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponseBase:
        return self._get_response(request)

    def process_view(
        self, request: HttpRequest, view: Callable[..., Any], arguments: Any, path: dict[str, str]
    ) -> None:
        match = request.resolver_match
        if match is not None and match.app_name == ADMIN_APP:
            _reject_nul(request)
        if match is None or match.app_name != CONSOLE_APP or match.url_name in PUBLIC_PAGES:
            return

        subject = user_to_subject(request.user)
        if subject is None:
            return

        permission = PAGE_PERMISSIONS.get(str(match.url_name))
        scope = Scope.from_path(path)
        if permission is None:
            raise PermissionDenied
        try:
            authorization.require(subject=subject, permission=permission, scope=scope)
        except Forbidden as error:
            raise PermissionDenied from error

        request.viewer = Viewer(subject)  # type: ignore[attr-defined]


@dataclass(frozen=True, slots=True)
class Viewer:
    """Describes the user to the console's views, which cannot import the services."""

    subject: Subject

    def can_open(self, page: str) -> bool:
        return authorization.has_permission(subject=self.subject, permission=PAGE_PERMISSIONS[page])

    def is_set_up(self, page: str) -> bool:
        return page not in OPTIONAL_PAGES or OPTIONAL_PAGES[page]()

    def list_refusals(self, path: str) -> Mapping[str, Mapping[str, object]]:
        """Return what a topic, or the topics of a namespace, cannot do, and why."""
        return serialize_refusals(Scope(*path.split("/", 2)))

    def is_attached(self, path: str) -> bool:
        """Return whether a topic or namespace is in an attached cluster. A page chooses its words by that."""
        return is_attached(path)

    def to_json(self) -> dict[str, Any]:
        """Return the data that a page embeds to set up its controls without a request."""
        grants = access_grants.own_grants(subject=self.subject)
        return {
            "identity": serialize_identity(self.subject, grants),
            "profiles": list(PROFILES),
            "superuserRoles": sorted(settings.SCALABLE_SUPERUSER_ROLES) if self.subject.superuser else [],
        }


def server_error(request: HttpRequest) -> HttpResponse:
    """Report a server error without using the database or the session (Django's handler500)."""
    status, body = errors.describe_failure(sys.exception())
    headers = {"Retry-After": str(errors.RETRY_AFTER_SECONDS)} if status == 503 else {}
    if "text/html" not in request.headers.get("Accept", ""):
        return JsonResponse(body, status=status, headers=headers)

    page = render_to_string(
        "webui/errors/server_error.html", {"unavailable": status == 503, "reason": body["reason"]}
    )
    return HttpResponse(page, status=status, headers=headers)


def not_found(request: HttpRequest, exception: Exception) -> HttpResponse:
    """Report an unknown path as HTML to browsers and as JSON to other clients (Django's handler404)."""
    response = errors.unknown_path(request, exception)
    if "text/html" not in request.headers.get("Accept", ""):
        return response

    reason = json.loads(response.content)["reason"]
    return render(request, "webui/errors/not_found.html", {"reason": reason}, status=response.status_code)


def _reject_nul(request: HttpRequest) -> None:
    for name, values in request.GET.lists():
        if any("\x00" in text for text in (name, *values)):
            raise BadRequest("The query string must not contain NUL.")
