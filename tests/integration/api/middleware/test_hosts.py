"""Host header validation for HTTP requests and WebSocket handshakes."""

import asyncio

import pytest

from tests.support.processes import LiveNode, ProcessFactory
from tests.support.rest.slow_requests import RawRequest, send_all_raw
from tests.support.ws.raw_peer import UPGRADE, request

OTHER = "elsewhere.example"


def test_request_needs_exactly_one_allowed_host(live_node: LiveNode) -> None:
    own = live_node.url.removeprefix("http://")
    wrong = [(), ("",), (OTHER,), (own, own), (own, OTHER), (OTHER, own), (f"{own},{OTHER}",)]
    endpoints = {
        "/login": {"Connection": "close"},
        "/admin/v2/tenants": {**live_node.headers, "Connection": "close"},
        "/ws/v2/scalable/topics/public/default": {**live_node.headers, **UPGRADE},
        "/ws/v2/scalable/lookup/public/default/none": {**live_node.headers, **UPGRADE},
    }
    raw = {
        f"{path} for {hosts}": request(path, hosts, headers)
        for path, headers in endpoints.items()
        for hosts in wrong
    }
    results = asyncio.run(send_all_raw(live_node, raw))
    assert {name: end.statuses for name, end in results.items()} == dict.fromkeys(raw, (400,))


@pytest.mark.nightly
def test_http_1_0_needs_no_host(live_node: LiveNode) -> None:
    raw = {"probe": request("/livez", (), {}, version="1.0")}
    assert asyncio.run(send_all_raw(live_node, raw))["probe"].statuses == (200,)


def test_pipelined_websocket_upgrade_is_rejected(processes: ProcessFactory) -> None:
    node = processes.node(SCALABLE_HEADER_TIMEOUT_SECONDS="0.5", SCALABLE_KEEP_ALIVE_SECONDS="1")
    own = (node.url.removeprefix("http://"),)
    first = request("/admin/v2/tenants", own, node.headers)
    socket = request("/ws/v2/scalable/topics/public/default", own, {**node.headers, **UPGRADE})
    results = asyncio.run(send_all_raw(node, {"both": RawRequest(first.sent + socket.sent)}))
    assert results["both"].statuses == (200, 426)


@pytest.mark.nightly
def test_missing_host_logs_no_error(live_node: LiveNode) -> None:
    asyncio.run(send_all_raw(live_node, {"outsider": request("/livez", (), {"Connection": "close"})}))
    log = live_node.process.log.tail(20)
    assert not [line for line in log.splitlines() if "ERROR" in line or "Traceback" in line]
