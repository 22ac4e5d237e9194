"""The root URL configuration and the health probes."""

import functools
from collections.abc import Callable

from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.urls import URLPattern, URLResolver, include, path
from django.views.decorators.csrf import csrf_exempt

from scalable.admin.urls import routes as admin_routes
from scalable.api.core import errors
from scalable.api.middleware import page_permissions
from scalable.api.rest.urls import urlpatterns as api_urlpatterns
from scalable.node import pubsub
from scalable.node.runtime import node

SAFE_METHODS = ("GET", "HEAD")


def probe(view: Callable[[HttpRequest], HttpResponse]) -> Callable[[HttpRequest], HttpResponse]:
    """Make a view public and allow only GET and HEAD."""

    @csrf_exempt
    @functools.wraps(view)
    def wrapper(request: HttpRequest) -> HttpResponse:
        if request.method not in SAFE_METHODS:
            return errors.method_not_allowed(str(request.method), SAFE_METHODS)
        return view(request)

    return wrapper


@probe
def livez(request: HttpRequest) -> HttpResponse:
    """Return 200 if the process is serving requests."""
    return HttpResponse("ok\n", content_type="text/plain")


@probe
def readyz(request: HttpRequest) -> HttpResponse:
    """Return 200 if the node can write its heartbeat, or 503 if it cannot.

    A pub/sub outage is reported in the body but does not fail the probe, because nodes fall back to
    polling. Neither does a full disk, because consumers must still reach the node.
    """
    reason = node.not_ready_reason
    problems = {"database": reason, "pubsub": pubsub.status.error}
    if node.usage.is_disk_full:
        problems["disk"] = "full"

    lines = ["ready" if reason is None else f"not ready: {reason}"]
    lines += [f"{part}: {problem or 'ok'}" for part, problem in problems.items()]
    body = "\n".join(lines) + "\n"

    if reason is None:
        return HttpResponse(body, content_type="text/plain")
    headers = {"Retry-After": str(errors.RETRY_AFTER_SECONDS)}
    return HttpResponse(body, status=503, content_type="text/plain", headers=headers)


handler400 = errors.bad_request
handler403 = "webui.views.forbidden"
handler404 = page_permissions.not_found
handler500 = page_permissions.server_error
urlpatterns: list[URLPattern | URLResolver] = [
    path("livez", livez, name="livez"),
    path("readyz", readyz, name="readyz"),
    *api_urlpatterns,
    *(
        [path("oidc/", include("scalable.api.core.single_sign_on"))]
        if settings.SCALABLE_OIDC_CLIENT_ID
        else []
    ),
    path("manage/", admin_routes),
    path("", include("webui.urls")),
]
