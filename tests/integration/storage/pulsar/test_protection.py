"""Payloads survive an operator's mistakes in Pulsar, and a sweep that dies."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from typing import Any
from unittest.mock import patch

import httpx
import pytest

from scalable.db.prepared import execute
from scalable.domain.errors import PulsarRefused
from scalable.pulsar.admin import PulsarAdmin
from scalable.services.storage import sweep_storage
from scalable.storage.pulsar import catalog, losses, sweep, uploader
from scalable.storage.pulsar.namespace import StorageNamespace
from scalable.storage.types import SegmentKey
from tests.support.pulsar_storage import (
    commit,
    held_entries,
    pass_backup_window,
    read_from_broker,
    storage,
    topic_path,
    upload,
    write_ledgers,
)
from tests.support.storage import new_store, remove_store
from tests.support.waiting import wait_until

TOPIC_POLICIES = ("retention", "messageTTL", "backlogQuota", "backlogQuotaMap")


class Killed(BaseException):
    """Nothing in the sweep may handle this."""


@contextmanager
def intercept(respond: Callable[[httpx.Request], httpx.Response | None]) -> Iterator[None]:
    """Send each admin request to Pulsar, unless `respond` answers it or raises."""
    send = PulsarAdmin._send

    def intercepted(admin: PulsarAdmin, request: httpx.Request, *limits: Any) -> httpx.Response:
        return respond(request) or send(admin, request, *limits)

    with patch.object(PulsarAdmin, "_send", intercepted):
        yield


def refuse_topic_policies(request: httpx.Request) -> httpx.Response | None:
    """Answer as a broker with `topicLevelPoliciesEnabled=false` does."""
    if "/persistent/" in request.url.path and request.url.path.endswith(TOPIC_POLICIES):
        return httpx.Response(405, json={"reason": "Topic level policies is disabled"})
    return None


def entries_after_trim(admin: PulsarAdmin, path: str) -> int:
    """Let Pulsar delete what it may, as it does every two minutes, and count the rest."""
    admin.request("POST", f"{path}/trim")
    return int(admin.get(f"{path}/internalStats")["numberOfEntries"])


def entries_after_sweep(admin: PulsarAdmin, path: str) -> int:
    sweep_storage()
    return entries_after_trim(admin, path)


def clear_hold(admin: PulsarAdmin, path: str) -> None:
    admin.request("POST", f"{path}/subscription/hold/skip_all")


def delete_hold(admin: PulsarAdmin, path: str) -> None:
    admin.request("DELETE", f"{path}/subscription/hold")


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("mistake", [clear_hold, delete_hold])
@pytest.mark.parametrize("is_existing", [False, True])
def test_hold_is_not_needed_and_is_repaired(
    key: SegmentKey, admin: PulsarAdmin, mistake: Callable[[PulsarAdmin, str], None], is_existing: bool
) -> None:
    # Version 0.4 gave its topics no policies.
    with intercept(refuse_topic_policies if is_existing else lambda _: None):
        path = write_ledgers(admin, key, [0, 1])
    if is_existing:
        assert admin.get(f"{path}/retention") is None
        sweep_storage()

    mistake(admin, path)
    write_ledgers(admin, key, [2])
    assert entries_after_trim(admin, path) == 3

    sweep_storage()
    assert held_entries(admin, path) == 3
    assert read_from_broker(key) == [0, 1, 2]
    assert losses.read_recorded() == {}


def test_namespace_ttl_and_quota_do_not_apply(
    key: SegmentKey, admin: PulsarAdmin, pulsar_namespace: str, settings: Any
) -> None:
    settings.SCALABLE_PULSAR_NAMESPACE = pulsar_namespace
    path = write_ledgers(admin, key, [0, 1])
    admin.request("DELETE", f"{path}/messageTTL")
    sweep_storage()

    evicting = {"limitSize": 1, "limitTime": 1, "policy": "consumer_backlog_eviction"}
    for kind in ("destination_storage", "message_age"):
        quota = f"namespaces/{pulsar_namespace}/backlogQuota"
        admin.request("POST", quota, params={"backlogQuotaType": kind}, json=evicting)
    admin.request("POST", f"namespaces/{pulsar_namespace}/messageTTL", json=1)

    stats = admin.get(f"{path}/stats")
    assert (stats["backlogQuotaLimitSize"], stats["backlogQuotaLimitTime"]) == (-1, -1)
    assert admin.get(f"{path}/messageTTL", params={"applied": True}) == 0
    assert entries_after_trim(admin, path) == 2


def test_repair_keeps_the_backup_window(key: SegmentKey, admin: PulsarAdmin) -> None:
    path = write_ledgers(admin, key, [0], [1], [2])
    storage.trim(key, before_offset=1, max_batches=10)
    sweep_storage()
    pass_backup_window()
    storage.trim(key, before_offset=2, max_batches=10)

    clear_hold(admin, path)
    wait_until(lambda: entries_after_sweep(admin, path) < 3)
    assert (entries_after_trim(admin, path), held_entries(admin, path)) == (2, 2)

    # A backup also needs the topic of a deleted segment.
    remove_store(storage, key)
    delete_hold(admin, path)
    sweep_storage()
    assert (entries_after_trim(admin, path), held_entries(admin, path)) == (2, 2)


def test_floor_that_an_older_sweep_applied_frees_its_space(key: SegmentKey, admin: PulsarAdmin) -> None:
    path = write_ledgers(admin, key, [0], [1])
    storage.trim(key, before_offset=1, max_batches=10)
    sweep_storage()

    execute("DELETE FROM segment_pulsar_floor")
    wait_until(lambda: entries_after_sweep(admin, path) == 1)
    assert read_from_broker(key) == [1]


@pytest.mark.nightly
def test_sweep_can_die_at_each_step_of_freeing_space(
    key: SegmentKey, admin: PulsarAdmin, settings: Any
) -> None:
    def sweep_and_die(requests: int) -> bool:
        """Let this many requests for the topic through. Return whether the sweep needed more."""
        sent = count(1)

        def die(request: httpx.Request) -> None:
            if path in request.url.path and next(sent) > requests:
                raise Killed

        with intercept(die), suppress(Killed):
            sweep_storage()
            return False
        return True

    settings.SCALABLE_PULSAR_BACKUP_WINDOW_SECONDS = 0
    path, was_lifted = write_ledgers(admin, key, [0]), False

    # Each round writes a ledger, and frees the previous one.
    for step in count(1):
        write_ledgers(admin, key, [step])
        storage.trim(key, before_offset=step, max_batches=10)
        has_died = sweep_and_die(step)
        was_lifted |= admin.get(f"{path}/retention")["retentionTimeInMinutes"] == 0

        clear_hold(admin, path)
        assert entries_after_trim(admin, path) >= 1

        wait_until(lambda: entries_after_sweep(admin, path) == 1)
        assert admin.get(f"{path}/retention")["retentionTimeInMinutes"] == -1
        assert list(admin.get(f"{path}/stats")["subscriptions"]) == ["hold"]
        assert held_entries(admin, path) == 1
        assert read_from_broker(key) == [step]
        if not has_died:
            break

    assert was_lifted


@pytest.mark.nightly
def test_hold_alone_protects_without_topic_level_policies(
    key: SegmentKey, admin: PulsarAdmin, settings: Any
) -> None:
    settings.SCALABLE_PULSAR_BACKUP_WINDOW_SECONDS = 0
    with intercept(refuse_topic_policies):
        path = write_ledgers(admin, key, [0], [1])
        storage.trim(key, before_offset=1, max_batches=10)
        sweep_storage()

    wait_until(lambda: entries_after_trim(admin, path) == 1)
    assert read_from_broker(key) == [1]


@pytest.mark.nightly
def test_sweeps_that_run_out_of_time_reach_every_topic(key: SegmentKey, admin: PulsarAdmin) -> None:
    keys = [key, new_store(storage), new_store(storage)]
    for store in keys:
        commit(upload(store, 0))
        clear_hold(admin, topic_path(store))
    namespace = StorageNamespace(admin, topic_path(key).removeprefix("persistent/").rpartition("/")[0])

    for repaired in (1, 2, 3):
        sweep.sweep(namespace, window_seconds=60, step_seconds=0)
        assert sum(held_entries(admin, topic_path(store)) for store in keys) == repaired


@pytest.mark.nightly
def test_nodes_can_create_a_topic_at_once_and_a_limit_is_reported(
    admin: PulsarAdmin, pulsar_namespace: str
) -> None:
    namespace = StorageNamespace(admin, pulsar_namespace)
    namespace.prepare()
    topics = [f"{pulsar_namespace}/{number}" for number in range(5)]
    with ThreadPoolExecutor(4) as nodes:
        for topic in topics:
            list(nodes.map(namespace.create_topic, [topic] * 4))
            assert admin.get(f"persistent/{topic}/retention")["retentionTimeInMinutes"] == -1

    admin.request("POST", f"namespaces/{pulsar_namespace}/maxTopicsPerNamespace", json=1)
    namespace.create_topic(topics[0])
    with pytest.raises(PulsarRefused, match="maximum number of topics"):
        namespace.create_topic(f"{pulsar_namespace}/another")


@pytest.mark.nightly
def test_producer_of_a_sealed_segment_is_closed(
    key: SegmentKey, admin: PulsarAdmin, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_producers(store: SegmentKey) -> int:
        return len(admin.get(f"{topic_path(store)}/stats")["publishers"])

    monkeypatch.setattr(uploader, "SEAL_CHECK_SECONDS", 0.1)
    active = new_store(storage)
    for store in (active, key):
        commit(upload(store, 0))
    assert catalog.find_closed([active, key]) == []

    storage.terminate(key)
    wait_until(lambda: count_producers(key) == 0)
    assert count_producers(active) == 1
