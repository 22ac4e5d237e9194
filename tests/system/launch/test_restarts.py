"""Acknowledged messages survive restarts of single processes and of the whole instance."""

import signal
import threading
from functools import partial
from pathlib import Path

import pytest

from launch.ports import free_port
from launch.processes.logs import DATABASE_OUTAGE, KILLED_CLIENT, UNPLANNED_RESTART, VALKEY_OUTAGE
from scalable.client import Admin, Producer, StreamConsumer
from tests.support.children import kill_hard
from tests.support.launched import Launched, is_healthy, launched
from tests.support.waiting import wait_until

__all__ = ["launched"]

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.timeout(600)]
TOPIC = "topic://public/default/restarted"


class Sender:
    """Publishes in a background thread and records the messages that got a receipt."""

    def __init__(self, urls: list[str], token: str) -> None:
        self.acknowledged: list[bytes] = []
        self._urls, self._token = urls, token
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._send, daemon=True)
        self._thread.start()

    def _send(self) -> None:
        with Producer(self._urls, TOPIC, self._token, name="sender") as producer:
            while not self._stop.is_set():
                value = str(len(self.acknowledged)).encode()
                producer.send(f"key-{len(self.acknowledged) % 5}", value)
                self.acknowledged.append(value)

    def wait_for_progress(self) -> None:
        before = len(self.acknowledged)
        wait_until(lambda: len(self.acknowledged) > before)

    def stop(self) -> None:
        self._stop.set()
        self._thread.join(90)
        assert not self._thread.is_alive()


def read_admin_token(data: Path) -> str:
    return (data / "admin-token").read_text().strip()


def count_restarts(urls: list[str], token: str) -> dict[str, int]:
    with Admin(urls, token) as admin:
        restarts = admin.get_health()["restarts"]
    assert all(process["lastError"].startswith("Killed by signal 9.") for process in restarts)
    return {process["name"]: process["count"] for process in restarts}


def kill_and_wait(instance: Launched, *words: str) -> None:
    before = instance.child(*words)
    kill_hard(before.pid)
    wait_until(partial(instance.replaced, before, *words))


@pytest.mark.expected_errors(UNPLANNED_RESTART, DATABASE_OUTAGE, VALKEY_OUTAGE, KILLED_CLIENT)
def test_rolling_and_full_restarts_lose_no_messages(launched: Launched) -> None:
    # During a restart, the instance of another test could take the default port.
    launched.start("--nodes", "2", "--port", str(free_port()), with_replicator=True)
    urls, token = launched.urls, read_admin_token(launched.data)
    with Admin(urls, token) as admin:
        admin.create_topic(TOPIC, initial_segments=2)
    sender = Sender(urls, token)
    sender.wait_for_progress()
    ports = [url.rpartition(":")[2] for url in urls]
    for words in (
        *(("scalable serve", port) for port in ports),
        ("scalable", "worker"),
        ("scalable", "beat"),
        ("scalable", "replicate"),
        ("valkey",),
        ("postgres", "-D"),
    ):
        kill_and_wait(launched, *words)
        sender.wait_for_progress()
    killed = dict.fromkeys((*urls, "worker@127.0.0.1", "beat", "replicator", "valkey", "postgres"), 1)
    wait_until(lambda: count_restarts(urls, token) == killed)
    wait_until(lambda: all(map(is_healthy, urls)))
    assert launched.signal(signal.SIGTERM) == 0
    launched.start("--nodes", "2")
    assert launched.urls == urls
    sender.wait_for_progress()
    assert count_restarts(urls, token) == killed, "a clean stop is not a failure"
    launched.signal(signal.SIGKILL)
    launched.start("--nodes", "2")  # The new launcher must wait for the old watchdog.
    assert launched.urls == urls
    assert all(is_healthy(url) for url in urls)
    sender.wait_for_progress()
    sender.stop()
    missing = set(sender.acknowledged)
    with StreamConsumer(urls, TOPIC, "afterwards", token) as consumer:
        while missing:
            message = consumer.receive(timeout_seconds=60)
            consumer.acknowledge(message)
            missing.discard(message.value)
