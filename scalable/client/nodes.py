"""Which node a client talks to, and the ways in which that fails. REST and WebSockets share this."""

import os
import ssl
from collections.abc import Sequence
from time import monotonic
from typing import Any
from urllib.parse import quote, urlsplit, urlunsplit

from scalable.client.credentials import Credentials, Token, mask
from scalable.client.interrupts import raise_if_interrupted
from scalable.client.proxies import is_loopback
from scalable.domain.names import NamespaceName, TopicName
from scalable.wire.transport import environment_context

OPEN_TIMEOUT_SECONDS = 10.0
PING_SECONDS = 3.0
SILENCE_SECONDS = 10.0
CLOSE_TOO_BIG = 1009
DEFAULT_URL = "http://127.0.0.1:8080"
SOCKET_ROOT = "/ws/v2/scalable"

Urls = str | Sequence[str]
"""One node URL, or several as a sequence or a comma-separated string."""


class ServiceAddress:
    """The nodes that a client can connect to, and its credentials.

    Any node can serve any request. The client uses one node until it fails and then tries the next.
    Clients that share an instance fail over together.

    Args:
        url: The node URL. For failover, pass several as a list or a comma-separated string. Defaults to
            `SCALABLE_URL`, then to `http://127.0.0.1:8080`.
        token: The bearer token, or a function that returns the current one. Defaults to `SCALABLE_TOKEN`,
            then to the file `SCALABLE_TOKEN_FILE`.
        tls: The context for HTTPS nodes. By default it is built from `SCALABLE_TLS_CA` (which replaces the
            system trust store), `SCALABLE_TLS_CERT` and `SCALABLE_TLS_KEY`. All clients share that
            context, which follows changes of the files. To set other options, pass your own.

    Raises:
        ValueError: A URL or the token is malformed.
        OSError: A certificate or key file cannot be read.
    """

    def __init__(
        self, url: Urls | None = None, token: Token | None = None, *, tls: ssl.SSLContext | None = None
    ) -> None:
        token = mask(token)
        if url is None:
            url = os.environ.get("SCALABLE_URL") or DEFAULT_URL
        self.urls = _parse_urls(url)
        self.credentials = Credentials(token)

        self.tls = tls
        if not tls and any(urlsplit(node_url).scheme == "https" for node_url in self.urls):
            try:
                self.tls = environment_context(os.environ)
            except OSError as error:
                raise_if_interrupted(error)
                raise

        responsive_indexes = (
            index for index, node_url in enumerate(self.urls) if node_url not in silent_nodes
        )
        self._current_index = next(responsive_indexes, 0)

    def __repr__(self) -> str:
        return f"ServiceAddress({', '.join(self.urls)})"

    @property
    def url(self) -> str:
        """The URL of the current node."""
        return self.urls[self._current_index]

    @property
    def token(self) -> Token:
        return self.credentials.token

    @property
    def is_loopback(self) -> bool:
        """Whether the current node is on this machine, in which case proxies are bypassed."""
        return is_loopback(self.url)

    def mark_failed(self, url: str) -> None:
        """Switch to the next node if `url` is still the current one."""
        if self.url == url:
            self._current_index = (self._current_index + 1) % len(self.urls)

    def at(self, url: str | None) -> ServiceAddress:
        """Return a copy that tries `url` first and fails over independently.

        If `url` is empty or invalid, as when the leader is unknown, return this instance.
        """
        first_url = (url or "").strip().rstrip("/")
        if not _is_node_url(first_url):
            return self

        other_urls = [node_url for node_url in self.urls if node_url != first_url]
        address = ServiceAddress([first_url, *other_urls], self.token, tls=self.tls)
        address.credentials = self.credentials
        address._current_index = 0  # Start there even if that node has been silent.
        return address

    def advertised(self, url: str) -> ServiceAddress:
        """Return the address of a node that the cluster has advertised.

        Raises ValueError if the URL is invalid or may not receive the token: it would drop TLS, or it leads
        from a remote cluster to this machine.
        """
        node = ServiceAddress([url], self.token, tls=self.tls)

        drops_tls = self.url.lower().startswith("https:") and not node.url.lower().startswith("https:")
        is_misdirected = node.is_loopback and not self.is_loopback
        if node.url not in self.urls and (drops_tls or is_misdirected):
            raise ValueError(f"The token for {self.url} must not be sent to {node.url}.")
        return node

    def socket_url(
        self, kind: str, resource: TopicName | NamespaceName | None, *suffix: str, query: str = ""
    ) -> str:
        """Build a URL such as `ws://host/ws/v2/scalable/lookup/tenant/namespace/topic`."""
        resource_names = resource.path.split("/") if resource else ()
        path = "/".join(quote(name, safe="") for name in (kind, *resource_names, *suffix))

        node = urlsplit(self.url)
        scheme = "wss" if node.scheme == "https" else "ws"
        return urlunsplit((scheme, node.netloc, f"{node.path.rstrip('/')}{SOCKET_ROOT}/{path}", query, ""))


def _parse_urls(url: Urls) -> tuple[str, ...]:
    candidates = url.split(",") if isinstance(url, str) else url
    urls = tuple(dict.fromkeys(candidate.strip().rstrip("/") for candidate in candidates))

    for candidate in urls or ("",):  # An empty list is rejected like an empty URL.
        # URL credentials would override the token. Keep them out of the error message.
        scheme_and_host = "".join(candidate.split("/")[:3])
        if "@" in scheme_and_host:
            raise ValueError("A node URL must not contain a user or password. Pass a token instead.")
        if not _is_node_url(candidate):
            raise ValueError(f"{candidate!r} is not a valid node URL. Use http(s)://host[:port].")
    return urls


def _is_node_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        has_host = parts.scheme in {"http", "https"} and bool(parts.hostname) and parts.port != 0
        return has_host and not parts.query and not parts.fragment
    except ValueError:  # malformed IPv6 address or port
        return False


class ConnectionLost(ConnectionError):
    """The connection failed or was closed without an error from the server.

    Attributes:
        close_code: The WebSocket close code: 1000 after `close()`, 1006 for a network failure.
    """

    def __init__(self, code: int, reason: str) -> None:
        self.close_code = code
        self._reason = reason or f"close code {code}"
        super().__init__(f"Connection lost: {self._reason}")

    def __reduce__(self) -> tuple[Any, ...]:
        """A process pool pickles the errors of its tasks."""
        return type(self), (self.close_code, self._reason), vars(self)


def describe_failure(error: Exception) -> str:
    """Return the text of an error, for use in the message of another. A timeout may have no text."""
    if isinstance(error, ConnectionLost):
        return error._reason
    return str(error) or ("timed out" if isinstance(error, TimeoutError) else type(error).__name__)


class FrameOverLimit(Exception):
    """The server closed the connection because a frame was too large. The client does not retry."""

    def __init__(self) -> None:
        super().__init__(f"A frame exceeded the server's size limit (close code {CLOSE_TOO_BIG}).")

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (), vars(self)


class SilentNodes:
    """The nodes that have recently gone silent, for all clients of the process.

    Redirects and other clients still lead to such a node. They must not each wait for the full timeout again.
    """

    def __init__(self) -> None:
        self._since: dict[str, float] = {}

    def __contains__(self, url: str) -> bool:
        return self.open_timeout_seconds(url) < OPEN_TIMEOUT_SECONDS

    def add(self, url: str) -> None:
        recent_nodes = {node_url: since for node_url, since in self._since.copy().items() if node_url in self}
        self._since = {url: monotonic()} | recent_nodes  # A node that is still listed keeps its time.

    def discard(self, url: str) -> None:
        self._since.pop(url, None)

    def open_timeout_seconds(self, url: str) -> float:
        """Return how long to wait for a connection to a node.

        After a silence, the time starts at one second and grows back, so that a node which is only slow can
        be reached again.
        """
        silent_since = self._since.get(url)
        if silent_since is None:
            return OPEN_TIMEOUT_SECONDS
        return min(1 + (monotonic() - silent_since) / 4, OPEN_TIMEOUT_SECONDS)


silent_nodes = SilentNodes()


def foreign_answer_error(request: str, answer: str) -> ConnectionLost:
    return ConnectionLost(
        1006,
        f"{request} was answered with {answer}, and not by a node."
        " Check the URL. A gateway with its own login must let requests with a bearer token through.",
    )


def describe_redirect(location: str) -> str:
    target, _, _ = location.partition("?")  # The query of a sign-in page is long, and can hold secrets.
    return f"a redirect to {target}"
