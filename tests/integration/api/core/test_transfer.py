"""A node serves an upload in steps: it refuses early, reports progress and can be stopped."""

import http.client
import json

import httpx
import pytest

from tests.support.processes import token
from tests.support.waiting import wait_until
from tests.support.ws.peers import rest

TOPIC = "public/default/orders"
UPLOAD = f"/admin/v2/scalable/{TOPIC}/uploads/u"
COUNT = 300
LINES = "".join(f"{n}\n" for n in range(COUNT)).encode()


def announce(node, role, size_bytes):
    """Send only the headers of an upload, and return the error."""
    connection = http.client.HTTPConnection(node.url.removeprefix("http://"), timeout=20)
    headers = {"Authorization": f"Bearer {token(role)}" if role else "", "Content-Length": str(size_bytes)}
    try:
        connection.request("PUT", f"{UPLOAD}?format=lines", headers=headers)
        return json.load(connection.getresponse())["code"]
    finally:
        connection.close()


@pytest.mark.nightly
def test_refusal_does_not_wait_for_the_body(processes):
    node = processes.node(SCALABLE_REQUEST_BODY_SECONDS="1")
    rest(node, "PUT", TOPIC)
    assert announce(node, None, 2**28) == "unauthenticated"
    assert announce(node, "somebody", 2**28) == "forbidden"
    assert announce(node, "admin", 2**28 + 1) == "file_too_large"
    assert announce(node, "admin", 2**28) == "body_too_slow"


@pytest.mark.slow
@pytest.mark.nightly
def test_interrupted_upload_continues_on_any_node(processes):
    # The rate limit makes the upload last.
    slow = processes.node(SCALABLE_NAMESPACE_LIMITS="publishMessagesPerSecond=10")
    other = processes.node()
    rest(slow, "PUT", TOPIC)

    def interrupt(action):
        url = f"{slow.url}{UPLOAD}?format=lines&progress=true"
        with httpx.stream("PUT", url, content=LINES, headers=slow.headers, timeout=60) as response:
            lines = map(json.loads, response.iter_lines())
            next(line for line in lines if line["phase"] == "storing" and line["messages"])
            return action(lines)

    def stop(lines):
        position = rest(other, "POST", f"{TOPIC}/uploads/u/stop").json()
        *_, error = lines
        assert (error["code"], error["fields"]["stored"]) == ("upload_stopped", position["stored"])

    interrupt(stop)
    interrupt(lambda lines: None)
    wait_until(lambda: slow.process.log.path.read_text().count("/uploads/u 200") == 2)
    interrupt(lambda lines: slow.process.stop())

    upload = rest(other, "PUT", f"{TOPIC}/uploads/u?format=lines", content=LINES).json()
    assert 0 < upload["alreadyStored"] < upload["stored"] == COUNT
    messages = rest(other, "GET", f"{TOPIC}/messages?count=1000").json()["messages"]
    assert sorted(int(message["value"]) for message in messages) == list(range(COUNT))
