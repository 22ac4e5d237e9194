"""Each user of Valkey leaves a primary that has become a replica, although it keeps its connections."""

import asyncio
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from kombu.exceptions import OperationalError
from pytest_django.fixtures import Settings

from scalable.api.core.logins import AttemptCounter
from scalable.node import channel_layer, pubsub
from scalable.node.pubsub import DirectPublisher, LayerPublisher, Publisher
from scalable.utils.valkey import ValkeyUrl
from tasks.app import app
from tasks.apps import TaskSender
from tests.support.processes import ProcessFactory, Sandbox
from tests.support.valkey_pair import ValkeyPair, running_valkey_pair
from tests.support.waiting import TIMEOUT_SECONDS, eventually, wait_until

pytestmark = pytest.mark.core


@pytest.fixture
def valkey(
    sandbox: Sandbox, tmp_path: Path, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> Iterator[ValkeyPair]:
    monkeypatch.setattr("scalable.api.core.logins.REDIS_TIMEOUT_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr(pubsub, "PUBLISH_TIMEOUT_SECONDS", TIMEOUT_SECONDS)
    monkeypatch.setattr(channel_layer, "TIMEOUT_SECONDS", TIMEOUT_SECONDS)

    with running_valkey_pair(sandbox, tmp_path) as pair:
        settings.SCALABLE_REDIS_URL = pair.url
        layer = settings.CHANNEL_LAYERS[channel_layer.ALIAS]
        config = {**layer["CONFIG"], "hosts": [ValkeyUrl.parse(pair.url).channels_host()]}
        settings.CHANNEL_LAYERS = {channel_layer.ALIAS: {**layer, "CONFIG": config}}
        yield pair


@pytest.mark.parametrize("is_address_late", [False, True])
@pytest.mark.parametrize("kind", [DirectPublisher, LayerPublisher])
def test_first_notification_after_a_failover_reaches_the_new_primary(
    valkey: ValkeyPair, kind: type[Publisher], is_address_late: bool
) -> None:
    with closing(kind()) as publisher, valkey.new.pubsub(ignore_subscribe_messages=True) as listener:
        publisher.send(["before"])
        valkey.swap_roles()
        if is_address_late:
            publisher.send(["during"])
        valkey.move_address()
        listener.psubscribe("*")
        wait_until(valkey.new.pubsub_numpat)

        publisher.send(["after"])

        assert b"after" in wait_until(listener.get_message, timeout_seconds=20)["data"]


@pytest.mark.parametrize("kind", [DirectPublisher, LayerPublisher])
def test_primary_that_refuses_writes_still_notifies(valkey: ValkeyPair, kind: type[Publisher]) -> None:
    valkey.old.config_set("min-replicas-to-write", 2)
    with closing(kind()) as publisher, valkey.old.pubsub(ignore_subscribe_messages=True) as listener:
        listener.psubscribe("*")
        wait_until(valkey.old.pubsub_numpat)

        publisher.send(["key"])

        assert b"key" in wait_until(listener.get_message, timeout_seconds=20)["data"]


async def test_node_subscribes_only_at_the_primary(
    valkey: ValkeyPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pubsub, "ROLE_CHECK_SECONDS", 0.05)
    receiving = asyncio.create_task(pubsub.run())
    try:
        await eventually(lambda: pubsub.status.error is None)
        channel_count = len(valkey.old.pubsub_channels())

        valkey.swap_roles()
        await eventually(lambda: pubsub.status.error and not valkey.old.pubsub_channels())

        valkey.move_address()
        await eventually(lambda: pubsub.status.error is None)
        assert len(valkey.new.pubsub_channels()) == channel_count
    finally:
        receiving.cancel()
        await asyncio.gather(receiving, return_exceptions=True)


def test_failover_gives_no_further_login_attempts(valkey: ValkeyPair) -> None:
    counter = AttemptCounter(valkey.url)

    def attempt(key: str, times: int) -> list[bool]:
        return [not counter.count(key, allowed=4) for _ in range(times)]

    assert attempt("ada", 2) == attempt("bob", 2) == [True, True]

    valkey.swap_roles()
    assert attempt("ada", 3) == [True, True, False]
    assert attempt("bob", 1) == [True]

    valkey.move_address()
    assert attempt("bob", 2) == [True, False]

    assert attempt("eve", 4) == [True] * 4
    assert AttemptCounter(valkey.url).count("eve", allowed=4), "Another process sees these attempts again."


def test_first_task_after_a_failover_reaches_the_new_primary(
    valkey: ValkeyPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CELERY_BROKER_WRITE_URL", valkey.url)
    sender = TaskSender()
    sender.send([("tasks.jobs.drive", "before")])
    valkey.swap_roles()
    valkey.move_address()

    sender.send([("tasks.jobs.drive", "after")])

    assert valkey.new.llen("scalable:celery:scalable") == 2


def test_celery_keeps_reconnecting_promptly_in_a_long_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kombu.utils.functional.sleep", lambda _: None)
    pauses: list[float] = []

    with app.connection_for_read("redis://127.0.0.1:1/0") as broker, pytest.raises(OperationalError):
        broker.ensure_connection(lambda _, seconds: pauses.append(seconds), 20)

    assert max(pauses) < 10


@pytest.mark.nightly
@pytest.mark.expected_errors("read only replica", "UNBLOCKED", "Frequent restarts")
def test_worker_and_beat_move_to_the_new_primary(processes: ProcessFactory, valkey: ValkeyPair) -> None:
    running = [processes.worker(REDIS_URL=valkey.url), processes.beat(REDIS_URL=valkey.url)]

    def count_calls(server: Any, command: str) -> int:
        statistics = server.info("commandstats")
        return int(statistics.get(f"cmdstat_{command}", {}).get("calls", 0))

    wait_until(lambda: count_calls(valkey.old, "lpush") and count_calls(valkey.old, "brpop"))
    valkey.swap_roles()
    wait_until(lambda: valkey.old.info("errorstats").get("errorstat_READONLY", {}).get("count", 0) > 10)
    valkey.new.config_resetstat()
    valkey.move_address()

    wait_until(lambda: count_calls(valkey.new, "lpush") and count_calls(valkey.new, "brpop"))
    assert [process.returncode for process in running] == [None, None]
    processes.stop()
