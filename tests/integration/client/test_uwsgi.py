"""A Django project under uWSGI's default preforking, and its Celery task with a soft time limit."""

import random
import signal
import socket
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from uuid import uuid4

import psutil
import pytest
from celery import Celery

from launch.ports import free_port
from launch.processes.process import ManagedProcess, ProcessSpec
from scalable.client import Admin
from scalable.client.producer.producer import EXPIRY_INTERVAL_SECONDS
from tests.support import plain_http
from tests.support.client.topic_reader import stored_records, values_by_key
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

APP = "tests.support.client.hosted_shop"
HANG_SECONDS = 40
"""Less than the minute after which uWSGI kills a worker that does not exit."""
Start = Callable[..., ManagedProcess]


@pytest.fixture
def start(
    processes: ProcessFactory, service_environment: dict[str, str], live_node: LiveNode, admin: Admin
) -> Start:
    for topic in ("logs", "orders", "invoices", "refunds"):
        admin.create_topic(topic)

    environment = {
        "APP_BROKER_URL": service_environment["REDIS_URL"],
        "SCALABLE_URL": live_node.url.replace("127.0.0.1", "localhost"),  # Resolving a name needs a thread.
        "SCALABLE_TOKEN": live_node.admin_token,
    }
    return lambda name, *arguments: processes.run(
        ProcessSpec(
            name=name,
            argv=(sys.executable, *arguments),
            environment=environment,
            excluded_env=["DJANGO_SETTINGS_MODULE"],
        )
    )


class Site:
    def __init__(self, start: Start, *options: str) -> None:
        self._port = free_port()
        self.process = start(
            "uwsgi",
            *("-c", "import pyuwsgi; pyuwsgi.run()", "--http-socket", f"127.0.0.1:{self._port}"),
            *("--module", APP, "--need-app", "--die-on-term", "--min-worker-lifetime", "0"),
            *("--forkbomb-delay", "0", *options),
        )
        wait_until(self._is_listening, "uWSGI")

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._port)) == 0

    def get(self, path: str) -> int:
        """Return the id of the worker process that has answered."""
        response = plain_http.get(f"http://127.0.0.1:{self._port}/{path}", timeout=HANG_SECONDS)
        return int(response.raise_for_status().text)

    def order(self, count: int, customer: str) -> set[int]:
        return {self.get(f"orders/{customer}/{number}") for number in range(count)}

    def stop(self) -> None:
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(HANG_SECONDS) is not None
        self.process.drain_output()
        assert "Traceback" not in self.process.log.tail(100_000)


def read_numbers(admin: Admin, topic: str) -> dict[str | None, list[int]]:
    stored = values_by_key(stored_records(admin, topic))
    return {key: [int(value) for value in values] for key, values in stored.items()}


def count_wakeups(pid: int) -> int:
    """Count how often the background threads of a process have gone to sleep."""
    thread_ids = {thread.id for thread in psutil.Process(pid).threads()} - {pid}
    return sum(psutil.Process(thread_id).num_ctx_switches().voluntary for thread_id in thread_ids)


@pytest.mark.nightly
@pytest.mark.parametrize("threads", [pytest.param("1", marks=pytest.mark.nightly), "4"])
def test_workers_are_replaced(start: Start, admin: Admin, threads: str) -> None:
    site = Site(start, "--master", "--processes", "2", "--threads", threads, "--max-requests", "2")
    workers = site.order(8, "ada")

    # A thread that wakes in the master can hold the GIL during a fork, and that worker would never start.
    if sys.platform == "linux":
        wakeups = count_wakeups(site.process.pid)
        time.sleep(1.2 * EXPIRY_INTERVAL_SECONDS)
        assert count_wakeups(site.process.pid) == wakeups

    site.stop()
    assert len(workers) > 2
    assert read_numbers(admin, "orders") == {"ada": list(range(8))}
    logged = values_by_key(stored_records(admin, "logs"))
    assert logged["shop"] == [b"started", *(b"ada orders %d" % number for number in range(8))]
    assert "httpx" not in logged, "A thread of the master has held the handler's lock."


@pytest.mark.nightly
@pytest.mark.parametrize("options", [["--master"], pytest.param([], marks=pytest.mark.nightly)])
def test_all_workers_start_after_a_submit(start: Start, admin: Admin, options: list[str]) -> None:
    site = Site(start, "--processes", "12", *options)
    wait_until(lambda: site.process.log.tail(1000).count("The worker runs.") == 12, "all workers")
    assert len(stored_records(admin, "refunds")) == 1
    site.process.kill_group()  # uWSGI can miss a SIGTERM that comes so soon.


@pytest.mark.nightly
def test_idle_worker_flushes_and_exits_on_sigterm(start: Start, admin: Admin) -> None:
    site = Site(start, "--enable-threads")
    site.get("linger")
    wait_until(lambda: "GET /linger" in site.process.log.tail(50), "the end of the request")
    assert read_numbers(admin, "orders") == {}

    site.stop()
    assert read_numbers(admin, "orders") == {"ada": [0]}


@pytest.mark.nightly
@pytest.mark.parametrize("threads", ["1", "4"])
def test_busy_worker_flushes_if_uwsgi_stops_as_the_guide_says(
    start: Start, admin: Admin, threads: str
) -> None:
    graceful_stop = "unix_signal:15 gracefully_kill_them_all"
    site = Site(start, "--master", "--threads", threads, "--hook-master-start", graceful_stop)
    with ThreadPoolExecutor() as pool:
        request = pool.submit(site.get, "linger?seconds=2")
        wait_until(lambda: "The order lingers." in site.process.log.tail(50), "the request")
        site.stop()
        request.result()

    assert read_numbers(admin, "orders") == {"ada": [0]}


@pytest.mark.nightly
@pytest.mark.parametrize("threads", ["1", "4"])
def test_orders_survive_replaced_workers_and_time_limits(
    start: Start, admin: Admin, service_environment: dict[str, str], tmp_path: Path, threads: str
) -> None:
    customers, orders_each = ["ada", "bob", "eve", "max"], 100
    queue, report = uuid4().hex, tmp_path / "report"
    report.touch()
    admin.create_subscription("orders", "billing")
    site = Site(start, "--master", "--processes", "4", "--threads", threads, "--max-requests", "10")
    worker = start("celery", "-m", "celery", "-A", f"{APP}:celery", "worker", "-c1", "-Q", queue)

    def read_report() -> list[int]:
        return [int(line) for line in report.read_text().split()]

    def interrupt_one_task(*, within_seconds: float = 0.5) -> None:
        interruptions = len(read_report())
        arguments = [random.choice([1, 3]), str(report)]
        limit_seconds: Any = random.uniform(0.02, within_seconds)  # The type stubs allow only whole seconds.
        celery.send_task("bill", arguments, queue=queue, soft_time_limit=limit_seconds)
        wait_until(lambda: len(read_report()) > interruptions, "the task to see its time limit")

    with (
        Celery(broker=service_environment["REDIS_URL"], set_as_current=False) as celery,
        ThreadPoolExecutor() as pool,
    ):
        ordering = [pool.submit(partial(site.order, orders_each, customer)) for customer in customers]
        while len(read_report()) < 100 or not all(future.done() for future in ordering):
            interrupt_one_task()
        workers = {pid for future in ordering for pid in future.result()}

        # On a busy machine, a task needs most of a short limit to connect.
        while admin.get_subscription("orders", "billing")["msgBacklog"]:
            interrupt_one_task(within_seconds=5)

    site.stop()
    worker.send_signal(signal.SIGTERM)
    assert worker.wait(HANG_SECONDS) == 0

    expected = {customer: list(range(orders_each)) for customer in customers}
    assert len(workers) >= 4 + 20
    assert read_numbers(admin, "orders") == expected
    # A task that is interrupted before its acknowledgement leaves its messages to the next one.
    invoices = read_numbers(admin, "invoices")
    assert {customer: list(dict.fromkeys(numbers)) for customer, numbers in invoices.items()} == expected
    assert max(read_report()) < 8, "Threads were left behind."
