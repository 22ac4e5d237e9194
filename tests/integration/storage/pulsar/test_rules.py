"""The rules in docs/design/storage.md#payloads-in-pulsar, against a real broker."""

import uuid
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from django.db import IntegrityError, transaction

from scalable.db.prepared import execute
from scalable.domain.errors import PulsarNotConfigured, PulsarUnavailable, SegmentTerminated, StoredBatchLost
from scalable.domain.names import TopicName
from scalable.domain.quotas import DiskSpace
from scalable.domain.stats import Rates
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.usage import NodeUsage
from scalable.metadata import topics
from scalable.metadata.replication.peers import get_installation, replace_identity
from scalable.pulsar.admin import PulsarAdmin
from scalable.services.cluster import check_health
from scalable.services.controller.sessions import heartbeat_node
from scalable.services.message_ttl import expire_messages
from scalable.services.quotas import reclaim_disk_space
from scalable.services.storage import find_pulsar_problem, sweep_storage
from scalable.services.subscriptions.backlog import read_backlog
from scalable.services.subscriptions.lifecycle import create_subscription
from scalable.services.subscriptions.seek import skip
from scalable.storage.postgres import disk
from scalable.storage.pulsar import catalog, cluster, payloads
from scalable.storage.pulsar.namespace import StorageNamespace
from scalable.storage.pulsar.payloads import close_transfers
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tests.support.pulsar_storage import (
    WAIT_SECONDS,
    commit,
    held_entries,
    locations,
    pass_backup_window,
    read_from_broker,
    request,
    storage,
    topic_path,
    upload,
)
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.consumer_group import Group
from tests.support.storage import batch, new_store, read_all, remove_store, sequences
from tests.support.values import non_null
from tests.support.waiting import wait_until


def test_seal_rejects_the_commit_but_leaves_the_pulsar_topic_open(key: SegmentKey) -> None:
    commit(upload(key, 0))
    storage.terminate(key)
    late = upload(key, 1)
    assert late.batches[0].location is not None
    assert isinstance(commit(late), SegmentTerminated)
    assert read_from_broker(key) == [0]


@pytest.mark.nightly
def test_first_small_and_oversized_batches_stay_inline(key: SegmentKey, settings: Any) -> None:
    commit(payloads.upload(request(key, batch(0, 1))))
    upload(key, 0)
    settings.SCALABLE_PULSAR_INLINE_BYTES = 1_000
    sizes = [1, 2_000, 6 * 2**20]
    batches = [encode_batch([Record("k", b"x" * size)], published_at_ms=0) for size in sizes]
    commit(payloads.upload(request(key, *batches)))
    assert [location is not None for location in locations(key)] == [False, False, True, False]
    assert execute("SELECT base_offset FROM segment_batch WHERE ledger_id IS NOT NULL") == [(2,)]
    assert catalog.stored_bytes([key.incarnation]) == len(batches[1])
    close_transfers(WAIT_SECONDS)
    assert [len(record.value or b"") for record in read_all(storage, key)] == [1, *sizes]
    with pytest.raises(IntegrityError):
        execute("UPDATE segment_batch SET payload = NULL")


@pytest.mark.nightly
def test_namespace_keeps_every_entry(
    key: SegmentKey, admin: PulsarAdmin, pulsar_namespace: str, settings: Any
) -> None:
    settings.SCALABLE_PULSAR_NAMESPACE = pulsar_namespace
    namespace = f"namespaces/{pulsar_namespace}"
    commit(upload(key, 0, 1))
    assert f"{pulsar_namespace}/{get_installation().lineage_id}-{key.incarnation}-0-" in topic_path(key)
    assert held_entries(admin, topic_path(key)) == 2
    assert admin.get(f"{namespace}/autoTopicCreation")["allowAutoTopicCreation"] is False
    wait_until(lambda: find_pulsar_problem() is None)
    admin.request("POST", f"{namespace}/messageTTL", json=600)
    wait_until(lambda: "message_ttl" in (find_pulsar_problem() or ""))
    sweep_storage()
    assert admin.get(f"{namespace}/messageTTL") == 0

    admin.request("PUT", f"persistent/{pulsar_namespace}/orders", json={})
    admin.request("POST", f"{namespace}/messageTTL", json=600)
    with pytest.raises(PulsarNotConfigured, match="must not be shared"):
        sweep_storage()
    assert admin.get(f"{namespace}/messageTTL") == 600


@pytest.mark.nightly
def test_reads_use_the_cache_then_a_reader_or_the_admin_api(key: SegmentKey) -> None:
    def reads() -> list[float]:
        return [cluster.READ_BATCHES.labels(source)._value.get() for source in ("cache", "reader", "admin")]

    overtaken = upload(key, *range(10, 20))
    upload(key, 99)
    commit(upload(key, *range(10)))
    commit(overtaken)
    cache, reader, single = reads()
    assert sequences(storage, key) == list(range(20))
    assert reads() == [cache + 20, reader, single]
    assert read_from_broker(key) == list(range(20))
    assert reads()[1] > reader
    assert reads()[2] == single
    close_transfers(WAIT_SECONDS)
    assert storage.read(key, offset=5, max_bytes=1, max_batches=1).batches[0].payload == batch(5, 6)
    assert reads()[2] == single + 1


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("damage", "problem"),
    [("checksum = checksum # 1", "wrong checksum"), ("ledger_id = ledger_id - 1", "is missing")],
)
def test_unreadable_entry_ends_the_page_and_then_raises(key: SegmentKey, damage: str, problem: str) -> None:
    commit(upload(key, 0, 1, 2))
    execute(f"UPDATE segment_batch SET {damage} WHERE base_offset = 1")
    close_transfers(WAIT_SECONDS)
    page = storage.read(key, offset=0, max_bytes=10_000, max_batches=10)
    assert ([each.payload for each in page.batches], page.next_offset) == ([batch(0, 1)], 1)
    with pytest.raises(StoredBatchLost, match=f"offset 1 .*{problem}"):
        storage.read(key, offset=1, max_bytes=10_000, max_batches=10)


def test_trim_keeps_the_lowest_entry_and_an_append_in_flight(
    key: SegmentKey, admin: PulsarAdmin, settings: Any
) -> None:
    settings.SCALABLE_PULSAR_BACKUP_WINDOW_SECONDS = 0
    in_flight, first, third, second = (upload(key, number) for number in (3, 0, 2, 1))
    for uploaded in (first, second, third):
        commit(uploaded)
    path = topic_path(key)
    storage.trim(key, before_offset=1, max_batches=10)
    sweep_storage()
    assert held_entries(admin, path) == 2
    commit(in_flight)
    assert locations(key)[-1] is None
    assert read_from_broker(key) == [1, 2, 3]

    storage.trim(key, before_offset=4, max_batches=10)
    sweep_storage()
    assert held_entries(admin, path) == 0
    commit(upload(key, 4))
    assert held_entries(admin, topic_path(key)) == 1


def test_kept_batch_does_not_hold_later_entries(key: SegmentKey, admin: PulsarAdmin, settings: Any) -> None:
    settings.SCALABLE_PULSAR_BACKUP_WINDOW_SECONDS = 0
    for number in range(4):
        commit(upload(key, number))
    path, (first,) = topic_path(key), storage.read(key, offset=0, max_bytes=1, max_batches=1).batches
    storage.delete_batches(incarnation=key.incarnation, batches={key.segment_id: [(1, 3)]})
    size_bytes = storage.stats(key).bytes_stored
    assert catalog.stored_bytes([key.incarnation]) == size_bytes
    sweep_storage()
    assert held_entries(admin, path) == 1
    assert storage.read(key, offset=0, max_bytes=1, max_batches=1, kept=True).batches == (first,)
    assert storage.stats(key).bytes_stored == size_bytes
    assert catalog.stored_bytes([key.incarnation]) == size_bytes - len(first.payload)


def test_space_is_freed_only_after_the_backup_window(
    key: SegmentKey, admin: PulsarAdmin, settings: Any
) -> None:
    namespace = StorageNamespace(admin, settings.SCALABLE_PULSAR_NAMESPACE)
    commit(upload(key, 0))
    path, first = topic_path(key), non_null(locations(key)[0])
    close_transfers(WAIT_SECONDS)
    admin.request("PUT", f"{path}/unload")  # Start another ledger.
    commit(upload(key, 1))
    storage.trim(key, before_offset=1, max_batches=10)
    sweep_storage()
    assert held_entries(admin, path) == 2
    pass_backup_window()
    sweep_storage()

    def is_ledger_deleted() -> bool:
        sweep_storage()
        return first.ledger_id not in [
            each["ledgerId"] for each in admin.get(f"{path}/internalStats")["ledgers"]
        ]

    wait_until(is_ledger_deleted)
    assert read_from_broker(key) == [1]
    remove_store(storage, key)
    sweep_storage()
    assert first.topic in namespace.list_topics()
    pass_backup_window()
    sweep_storage()
    assert first.topic not in namespace.list_topics()
    assert not catalog.has_topics()


@pytest.mark.nightly
def test_topic_that_a_restored_database_lacks_is_replaced_and_swept(
    key: SegmentKey, admin: PulsarAdmin, settings: Any
) -> None:
    settings.SCALABLE_PULSAR_BACKUP_WINDOW_SECONDS = 0
    namespace = StorageNamespace(admin, settings.SCALABLE_PULSAR_NAMESPACE)
    stale = upload(key, 0)
    foreign = f"{namespace.name}/another-1-0-{'0' * 12}"
    namespace.create_topic(foreign)
    execute("DELETE FROM segment_pulsar_topic")
    commit(stale)
    commit(upload(key, 1))
    sweep_storage()
    assert [location is not None for location in locations(key)] == [False, True]
    assert {foreign, non_null(stale.batches[0].location).topic} & set(namespace.list_topics()) == {foreign}
    assert read_from_broker(key) == [0, 1]


def test_copy_of_the_database_frees_nothing_that_the_original_needs(
    key: SegmentKey, admin: PulsarAdmin
) -> None:
    def sweep_original() -> None:
        sweeper = catalog.identify_sweeper()._replace(timeline=original.timeline)
        with (
            patch.object(catalog, "identify_sweeper", return_value=sweeper),
            patch.object(catalog, "restart_backup_window"),  # The original has its own tables.
            pytest.raises(PulsarNotConfigured, match="two copies"),
        ):
            sweep_storage()

    commit(upload(key, 0, 1))
    path, original = topic_path(key), catalog.identify_sweeper()
    sweep_storage()
    execute("UPDATE scalable_timeline SET fingerprint = 'original'")
    storage.trim(key, before_offset=1, max_batches=10)
    sweep_storage()  # So far, this could be a restart.
    remove_store(storage, key)
    sweep_storage()
    pass_backup_window()
    sweep_original()
    with pytest.raises(PulsarNotConfigured, match="two copies"):
        sweep_storage()
    sweep_storage()
    assert held_entries(admin, path) == 2

    replace_identity()
    pass_backup_window()
    sweep_storage()
    assert held_entries(admin, path) == 2


def test_detached_copy_writes_nothing_to_the_topics_of_the_original(key: SegmentKey) -> None:
    commit(upload(key, 0))
    close_transfers(WAIT_SECONDS)
    replace_identity()

    with patch.object(catalog, "register", wraps=catalog.register) as register:
        wait_until(lambda: payloads.upload(request(key, batch(1, 2))) and register.call_count > 1)
    commit(payloads.upload(request(key, batch(1, 2))))

    assert read_from_broker(key) == [0, 1]
    assert [location is not None for location in locations(key)] == [True, False]


def test_database_transaction_never_waits_for_the_broker(key: SegmentKey, settings: Any) -> None:
    settings.SCALABLE_PULSAR_CACHE_BYTES = 1
    commit(upload(key, 0))
    with transaction.atomic():
        assert payloads.upload(request(key, batch(1, 2))).batches[0].location is None
        with pytest.raises(PulsarUnavailable):
            sequences(storage, key)
    with payloads.retain():
        sequences(storage, key)
        with transaction.atomic():
            assert sequences(storage, key) == [0]


@pytest.mark.usefixtures("pulsar_storage")
def test_divided_skip_reads_entries_and_its_backlog_survives_an_outage(settings: Any) -> None:
    settings.SCALABLE_PULSAR_CACHE_BYTES = 1
    Rest().call("PUT", f"{NAMESPACE}/keys")
    topic = topics.read(TopicName("public", "default", "keys"))
    subscription = create_subscription(name=topic.name, subscription="s", kind=SubscriptionType.STREAM)
    key = SegmentKey(topic.incarnation, 0)
    commit(upload(key, *range(12)))
    low, _ = Group(topic).divide(0, [0x4000])
    storage.seek(key, subscription="s", hashes=low.hashes, position=8)
    skip(name=topic.name, subscription="s", count=1)
    assert min(cursor.position for cursor in storage.cursors(key)) > 0
    close_transfers(WAIT_SECONDS)
    settings.PULSAR_URL = ""
    assert not read_backlog(subscription, topic.layout).exact


@pytest.mark.nightly
@pytest.mark.usefixtures("pulsar_storage")
def test_preview_counts_payloads_in_pulsar_without_the_broker(settings: Any) -> None:
    Rest().call("PUT", f"{NAMESPACE}/expiring")
    key = SegmentKey(topics.read(TopicName("public", "default", "expiring")).incarnation, 0)
    commit(upload(key, *range(3)))
    execute("UPDATE segment_batch SET appended_at = appended_at - interval '2 h'")
    close_transfers(WAIT_SECONDS)
    settings.PULSAR_URL = ""

    change = {"target": "public/default/expiring", "setting": "messageTtl", "new": "1 hour"}
    body = {"changes": [change], "allowDisruption": True}
    report = Rest().call("POST", "/admin/v2/configuration/changes?preview=true", body).json()
    (effect,) = report["changes"][0]["effects"]
    assert (effect["count"], effect["sizeBytes"]) == (3, storage.stats(key).bytes_stored)

    Rest().call("POST", "/admin/v2/configuration/changes", body)
    expire_messages(key.incarnation)
    assert storage.stats(key).start_offset == 3


def test_new_segment_stores_nothing_inline_during_a_known_outage(key: SegmentKey, settings: Any) -> None:
    settings.PULSAR_ADMIN_URL = "http://127.0.0.1:1"
    with pytest.raises(PulsarUnavailable):
        upload(key, 0)
    with pytest.raises(PulsarUnavailable):
        payloads.upload(request(new_store(storage), batch(0, 1)))


@pytest.mark.nightly
@pytest.mark.usefixtures("pulsar_storage")
def test_tight_disk_deletes_only_what_frees_it(settings: Any, tmp_path: Path) -> None:
    def store_acknowledged(name: str, places: str) -> SegmentKey:
        """Store one batch for each letter: P in Pulsar, and d on the database's disk."""
        Rest().call("PUT", f"{NAMESPACE}/{name}")
        topic = topics.read(TopicName("public", "default", name))
        create_subscription(name=topic.name, subscription="s", kind=SubscriptionType.STREAM)
        key = SegmentKey(topic.incarnation, 0)
        for place in places:
            commit(upload(key, 0) if place == "P" else request(key, batch(0, 1)))
        storage.seek(key, subscription="s", position=len(places))
        return key

    def reclaim(batches: int) -> list[int]:
        with (
            patch.object(disk, "is_tight", return_value=True),
            patch.object(DiskSpace, "reclaim_bytes", batches * len(batch(0, 1))),
        ):
            reclaim_disk_space()
        return [storage.stats(key).start_offset for key in keys]

    keys = [
        store_acknowledged("remote", "PPPPPPPPPd"),
        store_acknowledged("moved", "ddPPPP"),
        store_acknowledged("mixed", "PdddP"),
        store_acknowledged("local", "dddd"),
    ]
    settings.SCALABLE_DATABASE_VOLUME = str(tmp_path)
    disk.install_extension()
    assert reclaim(2) == [0, 0, 0, 2]
    assert reclaim(100) == [0, 2, 4, 4]


@pytest.mark.nightly
def test_health_sees_faults_that_the_admin_api_hides(key: SegmentKey, settings: Any) -> None:
    def describe() -> str:
        (pulsar,) = (each for each in check_health().components if each.kind == "pulsar")
        return f"{pulsar.status}: {pulsar.detail}"

    settings.SCALABLE_NODE_TIMEOUT_SECONDS = 600
    commit(upload(key, 0, 1))
    wait_until(lambda: describe().startswith("healthy"))

    usage = NodeUsage(0.1, 1, 7, Rates(), is_saturated=False, database=None, pulsar_fault="Timeout")
    heartbeat_node(node_id=uuid.uuid4(), url="http://other", usage=usage)
    wait_until(lambda: "failing: Apache Pulsar is unavailable to node http://other: Timeout." in describe())

    settings.PULSAR_URL = "pulsar://127.0.0.1:1"
    wait_until(lambda: "the connection to 127.0.0.1:1 failed" in describe())
