"""The origins (scheme, host and port) to which the webhooks of teams may send. A superuser keeps the list.

Origins are read with the parser that also makes the request, so no spelling of a URL can pass the check and
reach another host. A host with a trailing dot is another origin, because DNS can resolve it differently.
"""

import httpx
from django.db import transaction

from scalable.domain.errors import InvalidParameter, WebhookOriginNotFound, WebhookOriginRefused
from scalable.metadata import webhooks
from scalable.services import audit

DEFAULT_PORTS = {"http": 80, "https": 443}
MAX_PORT = 65_535
MAX_ORIGINS = 200
AUDIT_TARGET = "webhook-origins"


def parse_url(text: str, parameter: str) -> httpx.URL:
    """Raise InvalidParameter unless the text is an HTTP or HTTPS URL."""
    try:
        url = httpx.URL(text.strip())
        is_valid = url.scheme in DEFAULT_PORTS and url.host and 0 <= (url.port or 0) <= MAX_PORT
    except httpx.InvalidURL, ValueError:
        is_valid = False
    if not is_valid or " " in text.strip():
        # The error omits the value, because a webhook's URL is often its only credential.
        raise InvalidParameter(parameter=parameter, value="***", problem="it must be an http or https URL")
    return url


def find_origin(url: httpx.URL) -> str:
    """Return the one spelling of a URL's origin: in lower case and ASCII, and without a default port."""
    host = url.raw_host.decode().lower()
    if ":" in host:
        host = f"[{host}]"
    port = "" if url.port in {None, DEFAULT_PORTS[url.scheme]} else f":{url.port}"
    return f"{url.scheme}://{host}{port}"


def require_allowed(url: str) -> str:
    """Return the origin of a team's URL, or raise WebhookOriginRefused."""
    origin = find_origin(httpx.URL(url))
    allowed = webhooks.list_origins()
    if origin not in allowed:
        raise WebhookOriginRefused(allowed=", ".join(allowed) or "none")
    return origin


def list_origins() -> list[str]:
    return webhooks.list_origins()


@transaction.atomic
def allow_origin(*, origin: str) -> None:
    """Add an origin, unless it is allowed already. Raises InvalidParameter."""
    origin = _parse_origin(origin)

    webhooks.lock_creation()
    allowed = webhooks.list_origins()
    if origin in allowed:
        return
    if len(allowed) >= MAX_ORIGINS:
        raise InvalidParameter(parameter="origin", value=origin, problem=f"the limit is {MAX_ORIGINS}")

    webhooks.insert_origin(origin)
    audit.record("webhook.allow_origin", AUDIT_TARGET, after={"origin": origin})


@transaction.atomic
def remove_origin(*, origin: str) -> None:
    """Remove an origin, which blocks its webhooks. Raises InvalidParameter or WebhookOriginNotFound."""
    origin = _parse_origin(origin)
    if not webhooks.delete_origin(origin):
        raise WebhookOriginNotFound(origin=origin)

    before = {"origin": origin, "webhooks": webhooks.count_with_origin(origin)}
    audit.record("webhook.remove_origin", AUDIT_TARGET, before=before)


def _parse_origin(text: str) -> str:
    """Refuse what looks like a narrower or a wider rule than an origin is."""
    url = parse_url(text, "origin")
    if url.userinfo or url.raw_path != b"/" or url.fragment:
        problem = "it must have only a scheme, a host and a port, as in https://hooks.slack.com"
        raise InvalidParameter(parameter="origin", value="***", problem=problem)
    if "*" in url.host:
        raise InvalidParameter(parameter="origin", value=text, problem="* is no wildcard, so name each host")
    if len(url.raw_host) > 255 or url.port == 0:
        raise InvalidParameter(parameter="origin", value="***", problem="its host or port is impossible")
    return find_origin(url)
