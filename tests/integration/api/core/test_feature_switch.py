"""SCALABLE_TOPICS_ENABLED=false removes the topic endpoints and keeps their data."""

import json

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import InvalidStatus

from tests.support import plain_http
from tests.support.processes import LiveNode, ProcessFactory

TOPIC = "/admin/v2/scalable/public/default/kept"


def request(node: LiveNode, method: str, path: str) -> tuple[int, str]:
    response = plain_http.request(method, node.url + path, headers=node.headers, trust_env=False, timeout=25)
    return response.status_code, response.json().get("code", "") if response.content[:1] == b"{" else ""


async def handshake_error(node: LiveNode, path: str) -> tuple[int, str]:
    """Return the status and error code of a rejected WebSocket handshake."""
    address = f"{node.socket_url}/ws/v2/scalable/{path}"
    with pytest.raises(InvalidStatus) as rejected:
        await connect(address, additional_headers=node.headers, proxy=None)
    response = rejected.value.response
    return response.status_code, json.loads(response.body or b"{}").get("code", "")


@pytest.mark.nightly
async def test_disabling_topics_hides_endpoints_and_keeps_data(processes: ProcessFactory) -> None:
    node = processes.node()
    assert request(node, "PUT", TOPIC)[0] == 204
    disabled = processes.node(SCALABLE_TOPICS_ENABLED="false")
    for method, path in (
        ("GET", TOPIC),
        ("PUT", f"{TOPIC}-2"),
        ("GET", f"{TOPIC}/stats"),
        ("GET", "/admin/v2/scalable/public/default"),
        ("GET", "/admin/v2/persistent/public/default"),
        ("GET", "/admin/v2/namespaces/public/default/scalableTopicAutoScalePolicy"),
        ("POST", "/admin/v2/namespaces/public/default/retentionPolicy"),
        ("DELETE", "/admin/v2/namespaces/public/default/replication/sources/1"),
        ("GET", f"{TOPIC}/permissions"),
        ("POST", "/admin/v2/segments/public/default/kept/0000-ffff-0/terminate"),
    ):
        assert request(disabled, method, path) == (404, "unknown_path"), path
    for end in ("", "?force=true"):
        rejected = request(disabled, "DELETE", "/admin/v2/namespaces/public/default" + end)
        assert rejected == (412, "topics_disabled")
    assert request(disabled, "PUT", "/admin/v2/namespaces/public/empty")[0] == 204
    assert request(disabled, "DELETE", "/admin/v2/namespaces/public/empty?force=true")[0] == 204
    assert request(disabled, "GET", "/admin/v2/nodes")[0] == 200
    assert await handshake_error(disabled, "lookup/public/default/kept") == (404, "unknown_path")
    assert await handshake_error(node, "elsewhere/public/default/kept") == (404, "unknown_path")
    assert request(node, "GET", TOPIC)[0] == 200
