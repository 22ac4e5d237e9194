"""Forward REST reads to a topic's leader, the only node that knows which consumers are connected."""

import logging
from typing import Any
from urllib.parse import quote

import httpx
from rest_framework.request import Request

from scalable.node.certificates import forwarding_files
from scalable.node.runtime import node
from scalable.services.access.authorization import mint_token
from scalable.utils.threads import release_before_waiting
from scalable.wire.transport import shared_context

logger = logging.getLogger(__name__)

FORWARDED_HEADER = "X-Scalable-Forwarded"
TIMEOUT_SECONDS = 2.0
TOKEN_SECONDS = 60
_CREDENTIAL_HEADERS = ("Authorization", "Cookie")


def _find_target(request: Request) -> str:
    """Return the path and the query. Only the raw path tells a slash in a name from a separator."""
    path, mark, query = request.get_full_path_info().partition("?")
    raw_path: bytes | None = getattr(request, "scope", {}).get("raw_path")
    return (quote(raw_path, safe="/%") if raw_path else path) + mark + query


def forward_to_leader(request: Request, url: str | None) -> Any:
    """Repeat a GET request on the leader with the caller's credentials, and return the JSON body.

    Return None if this node should respond itself: it is the leader, there is no leader, the request was
    already forwarded, or the leader failed to respond.
    """
    if url in {None, node.url} or FORWARDED_HEADER in request.headers:
        return None

    headers = {name: request.headers[name] for name in _CREDENTIAL_HEADERS if name in request.headers}
    if isinstance(request.auth, bytes):  # A client certificate cannot be passed on.
        headers = {"Authorization": f"Bearer {mint_token(role=str(request.user), ttl_seconds=TOKEN_SECONDS)}"}

    release_before_waiting()  # The leader may be forwarding as many requests to this node.
    try:
        response = httpx.get(
            f"{url}{_find_target(request)}",
            headers={**headers, FORWARDED_HEADER: "1"},
            timeout=TIMEOUT_SECONDS,
            trust_env=False,
            # Given True, httpx would load the CA bundle for every plain HTTP request.
            verify=shared_context(forwarding_files()) if str(url).startswith("https:") else False,
        )
        body: Any = response.json()
    except (httpx.HTTPError, ValueError) as error:
        logger.info("Could not forward the request to the leader at %s: %s", url, error)
        return None

    return body if response.is_success else None
