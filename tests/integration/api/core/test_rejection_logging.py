"""Requests that Django rejects are logged as warnings without a traceback."""

import asyncio
import logging

import pytest

from scalable.utils.log_context import ClientErrorFilter
from tests.support.processes import LiveNode
from tests.support.rest.slow_requests import RawRequest, head, send_raw, stop_and_read_log

MANY = "&".join(f"a{number}=1" for number in range(1_500))
MULTIPART = "multipart/form-data; boundary=b"
FORM = "application/x-www-form-urlencoded"
ONE_FILE = '--b\r\nContent-Disposition: form-data; name="f"; filename="x"\r\n\r\nx\r\n'
OVERSIZED_PART = f'--b\r\nContent-Disposition: form-data; name="{"a" * 5_000}"\r\n\r\nx\r\n--b--\r\n'
CASES = {
    "an empty boundary": ("POST", "/login", "multipart/form-data; boundary=", "x"),
    "no boundary": ("POST", "/login", "multipart/form-data", "x"),
    "a boundary of other letters": ("POST", "/login", "multipart/form-data; boundary=\xff", "x"),
    "many fields": ("POST", "/login", FORM, "a=1&" * 1_500),
    "many files": ("POST", "/login", MULTIPART, ONE_FILE * 105 + "--b--\r\n"),
    "an oversized part": ("POST", "/login", MULTIPART, OVERSIZED_PART),
    "another charset": ("POST", "/login", f"{FORM}; charset=utf-7", "a=1"),
    "many parameters": ("GET", f"/login?{MANY}", "", ""),
    "many parameters of another page": ("GET", f"/manage/?{MANY}", "", ""),
    "a query too long for the login redirect": ("GET", f"/?{MANY}", "", ""),
    "the same on another page": ("GET", f"/topics?{MANY}", "", ""),
    "NUL in a query": ("GET", "/manage/scalable/auditevent/?q=%00", "", ""),
}


def build_request(node: LiveNode, method: str, path: str, content_type: str, body: str) -> RawRequest:
    own, length = node.url.removeprefix("http://"), str(len(body))
    named = {"Content_Type": content_type} if content_type else {}
    lines = head(f"{method} {path}", Host=own, Connection="close", Content_Length=length, **named)
    return RawRequest(lines.decode().encode("latin-1") + f"\r\n{body}".encode())


@pytest.mark.nightly
def test_rejected_requests_log_no_traceback(live_node: LiveNode) -> None:
    for kind, case in CASES.items():
        end = asyncio.run(send_raw(live_node, build_request(live_node, *case)))
        assert end.statuses == (400,), kind
    lines = stop_and_read_log(live_node).splitlines()
    assert not [line for line in lines if "Traceback" in line or "ERROR" in line]
    django_lines = [line for line in lines if "WARNING django." in line]
    assert len(django_lines) == len([line for line in lines if " 400 in " in line]) == len(CASES)


@pytest.mark.parametrize(
    ("status", "level"),
    [(400, "WARNING"), (499, "WARNING"), (500, "ERROR"), (503, "ERROR")],
)
def test_only_server_errors_keep_traceback(status: int, level: str) -> None:
    error = ValueError("trouble")
    record = logging.LogRecord("django.request", logging.ERROR, "", 0, "", (), (ValueError, error, None))
    record.status_code = status
    assert ClientErrorFilter().filter(record)
    assert (record.levelname, record.exc_info is not None) == (level, level == "ERROR")
