"""Request ids, log lines and metrics of a node."""

import asyncio
import json
import logging
from collections.abc import Iterator
from functools import partial
from typing import Any

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families
from pythonjsonlogger.json import JsonFormatter

from launch.processes.process import ManagedProcess
from scalable.api.core.access_log import SOCKETS, AccessLogMiddleware, escape_path, get_request_id
from scalable.api.ws.routing import endpoints
from scalable.client import Admin, AsyncProducer, AsyncTopologyWatch, ServiceAddress
from scalable.domain.names import TopicName
from scalable.node.executor import ServiceExecutor
from scalable.utils import log_context
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.waiting import wait_until

TOPIC = "topic://public/default/observed"


@pytest.fixture
def http(live_node: LiveNode) -> Iterator[httpx.Client]:
    headers = {"Authorization": f"Bearer {live_node.admin_token}"}
    with httpx.Client(base_url=live_node.url, headers=headers, timeout=25) as client:
        yield client


def read_metrics(http: httpx.Client) -> dict[tuple[str, tuple[tuple[str, str], ...]], float]:
    response = http.get("/metrics")
    assert response.status_code == 200
    assert response.headers["Content-Type"].startswith("text/plain")
    return {
        (sample.name, tuple(sorted(sample.labels.items()))): sample.value
        for family in text_string_to_metric_families(response.text)
        for sample in family.samples
    }


def test_every_socket_route_has_a_metric_label() -> None:
    assert {str(endpoint.pattern).split("/")[3] for endpoint in endpoints} == SOCKETS


def wait_until_closed(http: httpx.Client) -> None:
    wait_until(lambda: read_metrics(http)["scalable_sockets", (("socket", "producers"),)] == 0)


def test_response_has_request_id(http: httpx.Client) -> None:
    provided = http.get("/admin/v2/nodes", headers={"X-Request-Id": "trace-7.a_B"})
    assert provided.headers["X-Request-Id"] == "trace-7.a_B"
    created = {http.get("/livez").headers["X-Request-Id"] for _ in range(2)}
    assert len(created) == 2
    rejected = http.get("/admin/v2/nodes/nobody/topics", headers={"X-Request-Id": "x" * 65})
    assert len(rejected.headers["X-Request-Id"]) == 32


@pytest.mark.parametrize("provided", ["", "a b", "a\nb", "é", "x" * 65, '"', "{}"])
def test_unsafe_request_id_is_replaced(provided: str) -> None:
    scope = {"headers": [(b"x-request-id", provided.encode("latin-1"))]}
    assert get_request_id(scope) != provided


@pytest.mark.nightly
def test_requests_are_counted_by_route_and_status(http: httpx.Client) -> None:
    before = read_metrics(http)
    for _ in range(3):
        assert http.get("/admin/v2/scalable/public/default/absent").status_code == 404
    after = read_metrics(http)
    endpoint = "admin/v2/scalable/<str:tenant>/<str:namespace>/<str:topic>"
    key = ("scalable_http_requests_total", (("method", "GET"), ("route", endpoint), ("status", "404")))
    assert after[key] - before.get(key, 0) == 3
    assert after["scalable_node_ready", ()] == 1
    assert "absent" not in http.get("/metrics").text


@pytest.mark.nightly
async def test_messages_and_sockets_are_counted(live_node: LiveNode, http: httpx.Client) -> None:
    with Admin(live_node.url, live_node.admin_token) as admin:
        await asyncio.to_thread(admin.create_topic, TOPIC)
    before = read_metrics(http)
    watch = AsyncTopologyWatch(ServiceAddress(live_node.url, live_node.admin_token), TopicName.parse(TOPIC))
    async with watch, AsyncProducer(live_node.url, TOPIC, live_node.admin_token) as producer:
        for number in range(5):
            await producer.send("key", str(number).encode())
        during = read_metrics(http)
        assert during["scalable_sockets", (("socket", "producers"),)] == 1
        assert during["scalable_sockets", (("socket", "lookup"),)] == 1
    assert during["scalable_messages_in_total", ()] - before["scalable_messages_in_total", ()] == 5
    await asyncio.to_thread(wait_until_closed, http)
    closes = read_metrics(http)["scalable_socket_closes_total", (("code", "1000"), ("socket", "producers"))]
    assert closes == 1


async def test_failed_request_with_unknown_method_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    async def application(scope: Any, receive: Any, send: Any) -> None:
        logging.getLogger("scalable.test").warning("inside")
        await send({"type": "http.response.start", "status": 200, "headers": []})
        raise RuntimeError("broken")

    sent: list[dict[str, Any]] = []

    async def send(message: dict[str, Any]) -> None:
        sent.append(message)

    async def receive() -> dict[str, Any]:
        return {}

    scope = {"type": "http", "method": "BREW", "path": "/secret?", "headers": [(b"x-request-id", b"r1")]}
    with caplog.at_level(logging.INFO), pytest.raises(RuntimeError):
        await AccessLogMiddleware(application)(scope, receive, send)
    assert sent[0]["headers"] == [(b"x-request-id", b"r1")]
    assert any("BREW /secret? 200" in record.getMessage() for record in caplog.records)


async def test_executor_threads_inherit_log_context(db: None) -> None:
    executor = ServiceExecutor(threads=1)
    try:
        with log_context.bind(request_id="r2"):
            assert (await executor.call(log_context.current)).request_id == "r2"
        assert (await executor.call(log_context.current)).request_id == ""
    finally:
        await asyncio.to_thread(executor.close)


def test_json_log_lines_include_context() -> None:
    record = logging.LogRecord("scalable", logging.INFO, __file__, 1, "sealed %s", (7,), None)
    with log_context.bind(request_id="r3", operation_id="o1"), log_context.bind(actor="admin"):
        log_context.LogContextFilter().filter(record)
    assert record.__dict__["about"] == " [request=r3 operation=o1 by=admin]"
    line = JsonFormatter("%(message)s %(request_id)s %(operation_id)s %(actor)s").format(record)
    body = json.loads(line)
    assert body["message"] == "sealed 7"
    assert (body["request_id"], body["operation_id"], body["actor"]) == ("r3", "o1", "admin")


@pytest.mark.parametrize(
    "path", ["/a\nb", "/a\r2026 INFO", "/a\x1b[2K", "/a\u2028b", "/a\u202eb", "/a\x00", "/\ud800"]
)
def test_control_characters_in_path_are_escaped(path: str) -> None:
    assert escape_path(path).isascii()
    assert escape_path(path).isprintable()
    assert escape_path("/topics/größe") == "/topics/größe"


def read_log(process: ManagedProcess) -> list[dict[str, Any]]:
    """Parse a JSON log, skipping Celery's plain-text banner."""
    lines = process.log.path.read_text().splitlines()
    return [
        json.loads(line) for line in lines if "worker" not in process.log.path.name or line.startswith("{")
    ]


@pytest.mark.nightly
@pytest.mark.slow
def test_node_and_worker_write_json_logs_with_context(
    processes: ProcessFactory,
) -> None:
    node = processes.node(SCALABLE_LOG_FORMAT="json")
    worker = processes.worker(SCALABLE_LOG_FORMAT="json")
    with Admin(node.url, node.admin_token) as admin:
        admin.create_topic("topic://public/default/lines")
        admin.split("topic://public/default/lines", 0)
        done = admin.list_operations("topic://public/default/lines")[0]["operationId"]
    named = f"/operations/{done}"
    for headers, role in ((node.headers, "admin"), ({}, "")):
        httpx.post(
            f"{node.url}/admin/v2/scalable/public/default/lines{named}/abort", headers=headers, timeout=25
        )
        wait_until(partial(is_logged, node, named, role), what=f"an access log line for {role}")
    wait_until(
        lambda: done in {line["operation_id"] for line in read_log(worker)}, what="the operation's log line"
    )


def is_logged(node: LiveNode, path: str, role: str) -> bool:
    """Return whether the access log has a line with this path, this role and a request id."""
    return any(
        path in line["message"] and line["actor"] == role and line["request_id"]
        for line in read_log(node.process)
        if line["name"] == "scalable.access"
    )
