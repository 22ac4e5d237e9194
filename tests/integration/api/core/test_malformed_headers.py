"""Malformed headers and forms never cause a server error or a logged traceback."""

import asyncio

import pytest

from tests.support.processes import LiveNode
from tests.support.rest.slow_requests import RawRequest, head, send_all_raw, send_raw, stop_and_read_log

ENDPOINT = "/admin/v2/scalable/public/default"
SOCKET = "/ws/v2/scalable/lookup/public/default/none"
UPGRADE = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec_WebSocket_Version": "13",
    "Sec_WebSocket_Key": "dGhlIHNhbXBsZSBub25jZQ==",
}
TARGETS = [
    ("GET", ENDPOINT),
    ("PUT", f"{ENDPOINT}/none"),
    ("GET", "/admin/v2/elsewhere"),
    ("GET", "/openapi.json"),
    ("GET", "/"),
    ("GET", "/topics/public/default"),
    ("GET", "/manage/"),
    ("GET", "/login"),
    ("POST", "/login"),
    ("POST", "/logout"),
    ("GET", "/livez"),
    ("GET", SOCKET),
]
TEXTS = {
    "a quoted NUL": r'"\000abcdefghij"',
    "an embedded NUL": r'"abcdef\000ghij"',
    "invalid UTF-8": r'"\377\376abcdefgh"',
    "an escaped NUL": "abcd%00efghij",
    "a surrogate": r'"\ud800abcdefgh"',
    "half of a surrogate in UTF-8": r'"\355\240\200abcdefgh"',
    "non-ASCII letters": "äöüßéèabcd",
    "many letters": "a" * 5_000,
    "a key of 41 letters": "a" * 41,
    "an unknown key": "a" * 32,
    "nothing": "",
}
HEADERS = [
    "Cookie: scalable_session_{port}={text}",
    "Cookie: csrftoken={text}",
    "Cookie: messages={text}",
    "X-CSRFToken: {text}",
    "X-Request-Id: {text}",
    "Authorization: Bearer {text}",
    "Authorization: {text}",
    "Idempotency-Key: {text}",
    "X-Forwarded-For: {text}",
    "Referer: {text}",
    "User-Agent: {text}",
    "Accept-Language: {text}",
]


def build_request(node: LiveNode, method: str, path: str, header: str) -> RawRequest:
    """Build a request with one extra, verbatim header."""
    own = node.url.removeprefix("http://")
    results = {**UPGRADE, "Origin": node.url} if path == SOCKET else {"Connection": "close"}
    lines = head(f"{method} {path}", Host=own, **results, Content_Length="0")
    return RawRequest(lines + f"{header}\r\n\r\n".encode())


CONTENT_TYPES = [
    *(f"{{type}}; charset={name}" for name in ("unicode_escape", "utf-7", "hex", "idna", "undefined")),
    "{type}; charset*=UTF-8''%00",
    "{type}; charset*=hex''utf-8",
    "{type}; charset*=nonsense''utf-8",
    "{type}; a*0=x; a*=y",
    "{type}; a*" + "9" * 5_000 + "=x",
    "{type}; boundary*=undefined''b",
]
READS = [
    "/login?next=%5Cud800",
    f"{ENDPOINT}?property=a=%5Cud800",
    "/admin/v2/scalable-topics/a/b?search=%5Cx00",
]


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("shape", ["text/plain", "multipart/form-data; boundary=b"])
def test_content_type_charset_does_not_affect_query(live_node: LiveNode, shape: str) -> None:
    expected = dict.fromkeys(READS, (200,)) | {READS[2]: (404,)}
    bearer = f"Authorization: {live_node.headers['Authorization']}"
    for content_type in CONTENT_TYPES:
        header = f"{bearer}\r\nContent-Type: {content_type.format(type=shape)}"
        raw = {path: build_request(live_node, "GET", path, header) for path in READS}
        results = asyncio.run(send_all_raw(live_node, raw))
        assert {path: end.statuses for path, end in results.items()} == expected, content_type
    assert_no_errors_logged(live_node)


FIELD = 'Content-Disposition: form-data; name="username"'
PARTS = {
    "a surrogate": f"{FIELD}\r\n\r\n\\ud800",
    "NUL": f"{FIELD}\r\n\r\na\x00b",
    "parameters that cannot be ordered": f"{FIELD}; a*0=x; a*=y\r\n\r\nada",
    "a parameter of a large number": f"{FIELD}; a*{'9' * 4_500}=x\r\n\r\nada",
    "a parameter of no charset": f"{FIELD}; filename*=undefined''x\r\n\r\nada",
    "a parameter of an odd charset": f"{FIELD}; filename*=hex''x\r\n\r\nada",
}


def form(node: LiveNode, path: str, content_type: str, part: str) -> RawRequest:
    """Build a multipart form request with one part."""
    body = f"--b\r\n{part}\r\n--b--\r\n".encode()
    own, length = node.url.removeprefix("http://"), str(len(body))
    fields = {"Host": own, "Connection": "close", "Content_Type": content_type, "Content_Length": length}
    return RawRequest(head(f"POST {path}", **fields) + b"\r\n" + body)


@pytest.mark.nightly
@pytest.mark.slow
def test_malformed_forms_cause_no_server_error(live_node: LiveNode) -> None:
    shape = "multipart/form-data; boundary=b"
    for kind, part in PARTS.items():
        for content_type in [shape, *(text.format(type=shape) for text in CONTENT_TYPES)]:
            raw = {path: form(live_node, path, content_type, part) for path in ("/login", "/logout")}
            results = asyncio.run(send_all_raw(live_node, raw))
            assert all(_is_handled(end.statuses) for end in results.values()), (kind, content_type)
    assert_no_errors_logged(live_node)


async def send_to_all_targets(node: LiveNode, header: str) -> list[str]:
    """Send a header to every target and return the failures."""
    raw = {f"{method} {path}": build_request(node, method, path, header) for method, path in TARGETS}
    results = await send_all_raw(node, raw)
    return [f"{target}: {end.statuses}" for target, end in results.items() if not _is_handled(end.statuses)]


def assert_no_errors_logged(node: LiveNode) -> None:
    """Stop the node and check its log."""
    assert not [
        line for line in stop_and_read_log(node).splitlines() if "ERROR" in line or "Traceback" in line
    ]


def _is_handled(statuses: tuple[int, ...]) -> bool:
    return len(statuses) == 1 and 200 <= statuses[0] < 500


@pytest.mark.nightly
@pytest.mark.slow
def test_malformed_headers_cause_no_server_error(live_node: LiveNode) -> None:
    port = live_node.url.rpartition(":")[2]
    for header in HEADERS:
        for kind, text in TEXTS.items():
            failed = asyncio.run(send_to_all_targets(live_node, header.format(port=port, text=text)))
            assert not failed, (header, kind)
    assert_no_errors_logged(live_node)


def test_malformed_session_key_is_anonymous(live_node: LiveNode) -> None:
    port = live_node.url.rpartition(":")[2]
    cookie = rf'Cookie: scalable_session_{port}="\000abcdefghij"'
    for target, status in (("/admin/v2/tenants", 401), ("/topics", 302), ("/login", 200), (SOCKET, 401)):
        end = asyncio.run(send_raw(live_node, build_request(live_node, "GET", target, cookie)))
        assert end.statuses == (status,), target
