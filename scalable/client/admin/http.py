"""The HTTP transport of `Admin`: failover, idempotent retries and error mapping."""

import re
import ssl
import time
import uuid
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from types import TracebackType
from typing import Any, Self
from urllib.parse import quote

import httpx
import msgspec

from scalable.client.admin.liveness import NodeMonitor
from scalable.client.admin.preconditions import find_precondition, require_unchanged
from scalable.client.credentials import Token, has_expired, mask
from scalable.client.fork import PerProcess
from scalable.client.interrupts import raise_if_interrupted
from scalable.client.names import resolve_topic
from scalable.client.nodes import (
    CLOSE_TOO_BIG,
    ConnectionLost,
    ServiceAddress,
    Urls,
    describe_redirect,
    foreign_answer_error,
    silent_nodes,
)
from scalable.client.proxies import find_proxy
from scalable.domain.errors import (
    ChangeConflict,
    IdempotencyKeyBusy,
    InvalidName,
    Throttled,
    error_from_json,
)
from scalable.domain.names import NamespaceName, SettingScope, TopicName
from scalable.domain.strict_json import load_shallow_json
from scalable.wire.transport import MIN_BYTES_PER_SECOND

ROOT = "/admin/v2/scalable"
TENANT_ROOT = "/admin/v2/tenants"
NAMESPACE_ROOT = "/admin/v2/namespaces"
LOAD_ROOT = "/admin/v2/scalable-load"
TRANSACTIONS_PATH = "/admin/v2/transactions"
TOKENS_PATH = "/admin/v2/tokens"
CHECKPOINT_PATH = re.compile(
    ROOT + r"(/[^/]+){3}/((align|export|import)Checkpoint|oldestUnread|subscriptions/[^/]+/checkpoint)"
)
SUBSCRIPTION_PATH = re.compile(ROOT + r"(/[^/]+){3}/subscriptions/[^/]+")
PREVIEW_PATHS = ("/decisions/preview", "AutoScalePolicy/preview")
KEY_HEADER = "Idempotency-Key"
MIN_RETRIES = 1
"""Retries after a lost response. With several nodes, each other node is tried once."""
MAX_BUSY_POLLS = 60
"""How many times to poll for the result of a request that is still being processed."""
POLL_INTERVAL_SECONDS = 0.5
DOT_SEGMENTS = frozenset({".", ".."})
"""Path segments that httpx would normalize away."""
TRANSIENT_STATUSES = frozenset({429, 500, 502, 503, 504})
MIN_BACKOFF_SECONDS = 0.1
MAX_BACKOFF_SECONDS = 5.0
MAX_RESPONSE_BYTES = 256 * 1024 * 1024
JSON_TYPE = "application/json"
BINARY_TYPE = "application/octet-stream"

Json = dict[str, Any]


class RestClient:
    """Sends requests with failover and raises error responses as exceptions."""

    def __init__(
        self,
        url: Urls | None = None,
        token: Token | None = None,
        *,
        timeout_seconds: float = 40.0,
        retry_timeout_seconds: float = 0.0,
    ) -> None:
        token = mask(token)
        self._address = ServiceAddress(url, token)
        self._retry_timeout_seconds = retry_timeout_seconds
        self._timeout_seconds = timeout_seconds
        self._authorization: dict[str, str] | None = None

        http = self._http = PerProcess(partial(create_pool, self._address))
        urls = self._address.urls
        self._monitors = PerProcess(lambda: {node: NodeMonitor(node, http.get()) for node in urls})

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the connections."""
        self._http.get().close()

    def if_unchanged(self) -> AbstractContextManager[None]:
        """Refuse a change in this block that would undo one since the block's first read or preview.

        The change then raises `ChangeConflict`, as it does if its resource was deleted and recreated. After
        a change or a conflict, the next read starts anew. Until then, further changes depend on the same
        read, and conflict only with changes that were made with other credentials.

        Example:
            ```python
            with admin.if_unchanged():
                if admin.get_properties("orders").get("team") is None:
                    admin.delete_topic("orders")
            ```
        """
        return require_unchanged(self)

    def _object(self, method: str, path: str, **request: Any) -> Json:
        """Callers cast the result to the quoted name of its type, so that `rest` is not loaded."""
        return dict(self._json(method, path, **request))

    def _json(self, method: str, path: str, **request: Any) -> Any:
        return decode_body(self._call(method, path, **request))

    def _download(self, path: str, **request: Any) -> httpx.Response:
        return self._call("GET", path, media_type=BINARY_TYPE, **request)

    def _call(self, method: str, path: str, *, media_type: str = JSON_TYPE, **request: Any) -> httpx.Response:
        """Send a request. Repeat it while it is throttled, if the limit will have room within the timeout.

        `media_type` is that of a node's successful response, if the response has a body.
        """
        # All attempts share one key, because an attempt that seemed lost can still reach its node.
        headers = {**(request.get("headers") or {}), **_idempotency_header(method, path)}
        precondition = find_precondition(self)
        is_read = _is_read(method, path, request)
        if precondition:
            headers = precondition.list_headers(is_read=is_read) | headers
        request = {**request, "headers": headers}

        deadline = time.monotonic() + max(self._timeout_seconds, self._retry_timeout_seconds)
        while True:
            response = self._send_with_backoff(method, path, request)
            if not response.is_error:
                _require_node_response(response, media_type)
                if precondition:
                    precondition.note_success(response.headers, is_read=is_read)
                return response

            error = _to_exception(response)
            if precondition and isinstance(error, ChangeConflict):
                precondition.has_conflicted = True
            if not isinstance(error, Throttled) or time.monotonic() + error.retry_after_seconds > deadline:
                raise error
            time.sleep(min(max(error.retry_after_seconds, MIN_BACKOFF_SECONDS), MAX_BACKOFF_SECONDS))

    def _send_with_backoff(self, method: str, path: str, request: Json) -> httpx.Response:
        """Retry idempotent requests after transient failures, for up to `retry_timeout_seconds`."""
        retry_seconds = self._retry_timeout_seconds if _is_idempotent(method, path) else 0
        deadline = time.monotonic() + retry_seconds
        delay_seconds = MIN_BACKOFF_SECONDS

        while True:
            try:
                response = self._send_idempotently(method, path, request)
            except ConnectionLost:
                if time.monotonic() + delay_seconds > deadline:
                    raise
            else:
                is_transient = response.status_code in TRANSIENT_STATUSES
                if not is_transient or time.monotonic() + delay_seconds > deadline:
                    return response
                self._address.mark_failed(self._address.url)

            time.sleep(delay_seconds)
            delay_seconds = min(2 * delay_seconds, MAX_BACKOFF_SECONDS)

    def _send_idempotently(self, method: str, path: str, request: Json) -> httpx.Response:
        """Send a request. While its idempotency key is busy, wait for the stored response."""
        polls_left = MAX_BUSY_POLLS if KEY_HEADER in request["headers"] else 0

        while True:
            response = self._send_with_failover(method, path, request)
            if not polls_left or _error_code(response) != IdempotencyKeyBusy.code:
                return response

            # An earlier attempt, whose response was lost, is still running.
            polls_left -= 1
            time.sleep(POLL_INTERVAL_SECONDS)

    def _send_with_failover(self, method: str, path: str, request: Json) -> httpx.Response:
        """Try the next node after a network error. A request that may have arrived must be safe to repeat."""
        is_repeatable = _is_idempotent(method, path) or KEY_HEADER in request["headers"]
        nodes_left = len(self._address.urls)
        retries_left = max(MIN_RETRIES, nodes_left - 1) if is_repeatable else 0

        while True:
            url = self._address.url
            try:
                return self._send_authenticated(method, url, path, request)
            except httpx.TransportError as error:
                raise_if_interrupted(error)  # httpx takes a signal's TimeoutError for its own.
                self._address.mark_failed(url)
                if isinstance(error, httpx.ConnectTimeout):
                    silent_nodes.add(url)

                if isinstance(error, httpx.ConnectError | httpx.ConnectTimeout):  # Nothing was sent.
                    nodes_left -= 1
                else:
                    retries_left -= 1
                if nodes_left <= 0 or retries_left < 0:
                    raise ConnectionLost(1006, f"{method} {url}{path}: {error}") from error

    def _send_authenticated(self, method: str, url: str, path: str, request: Json) -> httpx.Response:
        """Reuse the last token. If the server rejects it, repeat the request once with a new one."""
        credentials = self._address.credentials
        # To the server, requests with an expired token look like an application that is locked out.
        if self._authorization is None or (credentials.renewable and has_expired(self._authorization)):
            self._authorization = credentials.headers()

        response = self._send_once(method, url, path, request, self._authorization)
        if response.status_code == httpx.codes.UNAUTHORIZED and credentials.renewable:
            self._authorization = credentials.headers()
            return self._send_once(method, url, path, request, self._authorization)
        return response

    def _send_once(
        self, method: str, url: str, path: str, request: Json, authorization: dict[str, str]
    ) -> httpx.Response:
        """Send a request and read its response, which must keep a minimum rate and a maximum size.

        The timeout of httpx would not do, because it applies to each read separately.
        """
        deadline = time.monotonic() + self._timeout_seconds
        request = {**request, "headers": {**request["headers"], **authorization}}
        connect_seconds = min(self._timeout_seconds, silent_nodes.open_timeout_seconds(url))
        request.setdefault("timeout", httpx.Timeout(self._timeout_seconds, connect=connect_seconds))

        monitor = self._monitors.get()[url]
        can_fail_over = len(self._address.urls) > 1
        body = bytearray()
        with (
            monitor.probing() if can_fail_over else nullcontext(),
            self._http.get().stream(
                method, url + path, extensions={"trace": monitor.trace}, **request
            ) as response,
        ):
            silent_nodes.discard(url)
            for chunk in response.iter_bytes():
                body += chunk
                monitor.received_bytes += len(chunk)
                if len(body) > MAX_RESPONSE_BYTES:
                    raise ConnectionLost(
                        CLOSE_TOO_BIG,
                        f"the response exceeds {MAX_RESPONSE_BYTES} bytes; request a smaller page",
                    )
                if time.monotonic() > deadline + response.num_bytes_downloaded / MIN_BYTES_PER_SECOND:
                    raise httpx.ReadTimeout("timed out")

        response.headers.pop("Content-Encoding", None)  # The body is already decoded.
        return httpx.Response(
            response.status_code, headers=response.headers, content=bytes(body), request=response.request
        )


def create_pool(address: ServiceAddress) -> httpx.Client:
    # Even for plain HTTP, httpx would load its trust store. An empty context trusts nobody.
    tls = address.tls or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)

    # A mount without a port covers all ports of its host, so the direct nodes need their entries too.
    proxies = {url: find_proxy(url) for url in address.urls}
    mounts: dict[str, httpx.BaseTransport | None] = {}
    if any(proxies.values()):
        for url, proxy in proxies.items():
            mounts[url] = httpx.HTTPTransport(verify=tls, proxy=proxy) if proxy else None

    return httpx.Client(verify=tls, mounts=mounts, trust_env=False)


def _is_read(method: str, path: str, request: Json) -> bool:
    params = dict(request.get("params") or ())
    return method == "GET" or path.endswith(PREVIEW_PATHS) or params.get("preview") in (True, "true")


def _is_idempotent(method: str, path: str) -> bool:
    """Return whether a request is safe to repeat without a key.

    Load reports and checkpoints carry absolute values. Creating a subscription leaves an existing one
    unchanged. A transaction's outcome is final.
    """
    if method == "PUT" and SUBSCRIPTION_PATH.fullmatch(path):
        return True
    if method in {"PUT", "POST"} and CHECKPOINT_PATH.fullmatch(path):
        return True
    return method == "GET" or path.startswith((LOAD_ROOT, f"{TRANSACTIONS_PATH}/"))


def _idempotency_header(method: str, path: str) -> dict[str, str]:
    """Create an idempotency key for a write. Minting is excluded because the server never stores tokens."""
    if _is_idempotent(method, path) or (method, path) == ("POST", TOKENS_PATH):
        return {}
    return {KEY_HEADER: str(uuid.uuid4())}


def _require_node_response(response: httpx.Response, expected_type: str) -> None:
    """Raise ConnectionLost for a redirect or a foreign page, such as the sign-in page of a gateway."""
    status = response.status_code
    media_type = response.headers.get("Content-Type", "").partition(";")[0].strip().lower()
    has_no_body = status == httpx.codes.NO_CONTENT or (status == httpx.codes.ACCEPTED and not media_type)
    if has_no_body or (response.is_success and media_type == expected_type):
        return

    if response.has_redirect_location:
        answer = describe_redirect(response.headers["Location"])
    else:
        answer = f"HTTP {status} and {media_type or 'no content type'}"
    raise foreign_answer_error(f"{response.request.method} {response.url}", answer)


def decode_body(response: httpx.Response) -> Any:
    """Decode a response body, or raise ConnectionLost if it is not JSON."""
    try:
        return msgspec.json.decode(response.content)
    except (ValueError, RecursionError) as error:
        raise ConnectionLost(
            1006, f"{response.url}: HTTP {response.status_code} response is not valid JSON"
        ) from error


def _parse_error_body(response: httpx.Response) -> Any:
    try:
        return load_shallow_json(response.content)
    except ValueError:
        return None


def _error_code(response: httpx.Response) -> str:
    body = _parse_error_body(response) if response.is_error else None
    return str(body.get("code", "")) if isinstance(body, dict) else ""


def _to_exception(response: httpx.Response) -> Exception:
    body = _parse_error_body(response)
    if isinstance(body, dict) and body.get("code"):
        return error_from_json(body)
    return ConnectionLost(1006, f"{response.url}: HTTP {response.status_code} without an error code")


def join_path(*parts: object) -> str:
    """Percent-encode and join path segments. Raise InvalidName for `.` and `..`."""
    names = [str(part) for part in parts]
    for name in names:
        if name in DOT_SEGMENTS:
            raise InvalidName(field="name", value=name, problem="'.' and '..' are not allowed")
    return "/".join(quote(name, safe="") for name in names)


def topic_path(topic: TopicName | str, *suffix: object) -> str:
    name = resolve_topic(topic)
    return f"{ROOT}/{join_path(name.tenant, name.namespace, name.name, *suffix)}"


def namespace_path(namespace: str, *suffix: str) -> str:
    tenant, _, name = namespace.partition("/")
    return f"{NAMESPACE_ROOT}/{join_path(tenant, name, *suffix)}"


def scope_path(scope: SettingScope | str, *suffix: str) -> str:
    """Return the path of a namespace or a topic. A string names a topic."""
    if isinstance(scope, NamespaceName):
        return namespace_path(scope.path, *suffix)
    return topic_path(scope, *suffix)


def epoch_params(epoch: int | None) -> dict[str, int]:
    return {} if epoch is None else {"expectedEpoch": epoch}


def time_range_params(window_seconds: int, to_ms: int | None) -> Json:
    params: Json = {"windowSeconds": window_seconds}
    if to_ms is not None:
        params["toMs"] = to_ms
    return params


def page_items(body: Any, key: str) -> list[Any]:
    """Extract the items from a list response, which may be wrapped in a page object."""
    items = body[key] if isinstance(body, dict) else body
    return list(items)
