"""Run the Python programs in examples/ against a real node."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import httpx
import pytest

from launch.ports import free_port
from scalable.client import Admin, QueueConsumer
from tests.support.paths import ROOT
from tests.support.processes import LiveNode


@contextmanager
def example(node: LiveNode, name: str, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    environment = {**os.environ, "SCALABLE_URL": node.url, "SCALABLE_TOKEN": node.admin_token}
    argv = [sys.executable, str(ROOT / "examples" / name), *arguments]
    with subprocess.Popen(argv, env=environment, stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
def test_order_goes_from_django_view_to_queue_worker(live_node: LiveNode) -> None:
    port, dead_letters = free_port(), "orders-shipping-DLQ"
    with (
        Admin(live_node.url, live_node.admin_token) as admin,
        example(live_node, "django_producer.py", "runserver", "--noreload", str(port)),
        httpx.Client(transport=httpx.HTTPTransport(retries=8), timeout=60) as http,
    ):
        url, order = f"http://127.0.0.1:{port}/orders", {"customer": "ada", "item": "lamp"}
        assert http.post(url, data=order).status_code == 503, "The topic does not exist yet."
        admin.create_topic("orders")
        admin.create_topic(dead_letters)
        assert http.post(url, data={}).status_code == 400
        assert http.post(url, data=order).json() == {"segment": 0, "offset": 0}
        admin.publish_messages("orders", [{"value": "not an order"}])
        with (
            example(live_node, "queue_worker.py") as worker,
            QueueConsumer(live_node.url, dead_letters, "inspect", live_node.admin_token) as inspector,
        ):
            assert inspector.receive(timeout_seconds=60).value == b"not an order"
            worker.terminate()
            log = worker.communicate(timeout=60)[1]
        assert (worker.returncode, log.count("Shipped lamp to ada")) == (0, 1), log
        assert 0 not in [message["offset"] for message in admin.peek("orders", "shipping")]
