"""Migrations from a real broker. Requests go through REST, and the tests run the workers' steps."""

import random
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain, repeat
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import httpx
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from django.db import connection
from django.test import override_settings

from scalable.domain.errors import LeaseLost, PulsarUnavailable
from scalable.metadata import topics
from scalable.pulsar import source_reader
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.client import import_pulsar
from scalable.pulsar.source import SourceTopic
from scalable.services.migration import runner
from scalable.services.operations.executor import sweep_stores
from scalable.services.subscriptions.lifecycle import list_subscriptions
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, decode_batch, decode_header
from tests.support.migration import TARGET, Source, advance, claim
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.waiting import wait_until

TOPIC = f"{NAMESPACE}/orders"
MIGRATION = f"{TOPIC}/migration"
CUT_OVER = f"{MIGRATION}/cutOver"
FAR_FUTURE_MS = 4_000_000_000_123


def start(rest: Rest, source: Source) -> None:
    response = rest.call("POST", f"{TOPIC}/migrate", {"source": source.name})
    assert response.status_code == 202, response.content


def request_cut_over(rest: Rest, source: Source, **options: Any) -> None:
    response = rest.call("POST", CUT_OVER, {"terminateSource": source.name, **options})
    assert response.status_code == 202, response.content


def finish(rest: Rest, source: Source, **options: Any) -> None:
    request_cut_over(rest, source, **options)
    migration = advance()
    assert (migration.details.error, migration.state) == (None, "COMPLETED")


def blocking_reason() -> str:
    migration = advance()
    assert migration.is_blocked
    return str((migration.details.error or {})["reason"])


def stored_batches() -> list[bytes]:
    storage = get_storage()
    return [
        batch.payload
        for key in storage.keys(incarnation=topics.read(TARGET).incarnation)
        for batch in storage.read(key, offset=0, max_bytes=2**30, max_batches=1_000).batches
    ]


def stored_records() -> list[Record]:
    return [record for batch in stored_batches() for record in decode_batch(batch)]


def stored_numbers() -> list[int]:
    return [int(record.value or b"") for record in stored_records()]


def test_copy_follows_the_source_until_an_explicit_cut_over(rest: Rest, source: Source) -> None:
    assert rest.error("POST", f"{TOPIC}/migrate", {"source": source.name}) == (404, "source_not_found")
    source.request("PUT", "/partitions", 2)
    source.send(range(20))
    plan = rest.call("POST", f"{TOPIC}/migrate?preview=true", {"source": source.name}).json()
    assert (plan["partitions"], plan["entries"], plan["warnings"]) == (2, 20, [])
    assert rest.error("GET", MIGRATION) == (404, "migration_not_found")

    start(rest, source)
    with source.producer():
        assert advance().state == "READY"
        assert rest.error("POST", CUT_OVER, {"terminateSource": source.name, "force": True}) == (
            409,
            "source_in_use",
        )
    assert rest.error("POST", CUT_OVER, {"terminateSource": "other"}) == (400, "invalid_parameter")
    assert rest.error("GET", TOPIC) == (404, "topic_not_found")
    assert rest.error("PUT", TOPIC) == (409, "topic_migrating")
    assert rest.error("POST", f"{TOPIC}2/migrate", {"source": source.name}) == (409, "topic_migrating")
    assert rest.error("DELETE", "/admin/v2/namespaces/public/default?force=true") == (409, "topic_migrating")
    assert sweep_stores() == []
    assert f'scalable_migration_copied_messages{{topic="{TARGET}"}} 20' in rest.call("GET", "/metrics").text

    request_cut_over(rest, source)
    with source.producer():
        assert advance().state == "READY"
    assert rest.json(MIGRATION)["error"]["code"] == "source_in_use"
    source.request("POST", "/partitions", 3)
    source.send(range(20, 60), batch_size=5)
    finish(rest, source)

    assert sorted(stored_numbers()) == list(range(60))
    layout = topics.read(TARGET).layout
    layout.check()
    assert [segment.parent_ids for segment in layout.active] == [(0, 1, 2)] * 2
    assert "Partitions were added" in rest.json(MIGRATION)["warnings"][0]
    assert source.terminated() == [True] * 3
    assert not any(partition.migration_subscriptions for partition in source.partitions())


def test_message_fields_carry_over(rest: Rest, source: Source) -> None:
    pulsar = import_pulsar()
    with source.producer(schema=pulsar.schema.StringSchema()) as producer:
        producer.send("text")
    expected = [Record(None, b"text", properties={"pulsar.schemaVersion": "0"})]
    for batching in (False, True):
        with source.producer(
            batching_enabled=batching, compression_type=pulsar.CompressionType.ZSTD
        ) as producer:
            producer.send(b"\xff", partition_key="clé", properties={"é": "ü"}, event_timestamp=7)
            producer.send(None, partition_key="deleted")
            producer.send(b"")
            producer.send(b"a", ordering_key="order")
            producer.send(b"b", partition_key="key", ordering_key="order")
            with patch("pulsar._check_type_or_none"):  # The wrapper accepts only text, unlike other clients.
                producer.send(b"c", partition_key=b"\xff\x00")
            producer.send(b"later", deliver_at=FAR_FUTURE_MS)
        expected += [
            Record("clé", b"\xff", event_time_ms=7, properties={"é": "ü"}),
            Record("deleted", None),
            Record(None, b""),
            Record("order", b"a", properties={"pulsar.orderingKey": "order"}),
            Record("key", b"b", properties={"pulsar.orderingKey": "order"}),
            Record("/wA=", b"c"),
            Record(None, b"later"),
        ]
    start(rest, source)
    finish(rest, source)
    assert stored_records() == expected
    delayed = [
        (decode_batch(batch), due)
        for batch in stored_batches()
        if (due := decode_header(batch).deliver_at_ms)
    ]
    assert delayed == [([Record(None, b"later")], FAR_FUTURE_MS)] * 2
    assert "has a schema" in rest.json(MIGRATION)["warnings"][0]


def test_oversized_chunked_message_blocks_until_resumed(rest: Rest, source: Source) -> None:
    value = random.Random(0).randbytes(5_500_000)
    with source.producer(chunking_enabled=True) as producer:
        producer.send(value)
    start(rest, source)
    with patch.object(source_reader, "PAGE_MESSAGES", 0):  # Each chunk is on its own page.
        assert "5500000 bytes" in blocking_reason()
    assert rest.error("POST", CUT_OVER, {"terminateSource": source.name}) == (409, "migration_state_conflict")
    with override_settings(SCALABLE_MAX_MESSAGE_BYTES=len(value)):
        assert rest.call("POST", f"{MIGRATION}/resume").status_code == 200
        finish(rest, source)
    assert stored_records() == [Record(None, value)]


@contextmanager
def omit_first_entry(inspect: Mock) -> Iterator[None]:
    """Make readers pass over entry 0, and let `inspect` respond to the admin requests for it."""
    request, open_reader = PulsarAdmin.request, source_reader.PartitionReader._open

    def respond(admin: PulsarAdmin, method: str, path: str, **options: Any) -> Any:
        return inspect() if path.endswith("/entry/0") else request(admin, method, path, **options)

    with (
        patch.object(PulsarAdmin, "request", respond),
        patch.object(
            source_reader.PartitionReader,
            "_open",
            lambda reader, first: open_reader(reader, first._replace(entry_id=1)),
        ),
    ):
        yield


def test_omitted_entry_blocks_unless_its_transaction_was_aborted(rest: Rest, source: Source) -> None:
    source.send(range(2))
    start(rest, source)
    with omit_first_entry(Mock(side_effect=PulsarUnavailable(problem="timed out"))):
        assert "chunk of a compressed message" in blocking_reason()
    rest.call("POST", f"{MIGRATION}/resume")
    ordinary, aborted = httpx.Response(200), httpx.Response(200, headers={"X-Pulsar-txn-aborted": "true"})
    with omit_first_entry(Mock(return_value=ordinary)):
        assert "is corrupt" in blocking_reason()
    rest.call("POST", f"{MIGRATION}/resume")
    with omit_first_entry(Mock(side_effect=chain([ordinary], repeat(aborted)))):
        finish(rest, source)
    assert stored_numbers() == [1]


def test_encrypted_message_blocks_and_cancel_cleans_up(rest: Rest, source: Source, tmp_path: Path) -> None:
    key, path = rsa.generate_private_key(65537, 2048).public_key(), tmp_path / "key.pem"
    path.write_bytes(
        key.public_bytes(serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo)
    )
    keys = import_pulsar().CryptoKeyReader(str(path), str(path))
    with source.producer(encryption_key="key", crypto_key_reader=keys, batching_enabled=True) as producer:
        producer.send(b"secret")
    start(rest, source)
    assert "is encrypted" in blocking_reason()
    assert source.partitions()[0].migration_subscriptions

    assert rest.call("POST", f"{MIGRATION}/cancel").json()["state"] == "CANCELLED"
    assert not get_storage().keys(incarnation=advance().incarnation)
    assert not source.partitions()[0].migration_subscriptions
    assert source.terminated() == [False]
    assert rest.call("PUT", TOPIC).status_code == 204


def test_subscriptions_keep_their_unacknowledged_messages(rest: Rest, source: Source) -> None:
    source.send(range(10), batch_size=5)
    source.request("PUT", "/unload")  # This starts another ledger.
    source.send(range(10, 25), batch_size=5)
    for name, kind in {"work queue": "Shared", "keys": "KeyShared", "stream": "Failover"}.items():
        with source.consumer(name, kind) as consumer:
            for message in [consumer.receive(60_000) for _ in range(25)]:
                if int(message.data()) not in {7, 24}:
                    consumer.acknowledge(message)
    source.request("PUT", "/subscription/idle", {"ledgerId": 2**63 - 1, "entryId": 2**63 - 1})
    start(rest, source)
    assert "subscription idle" in rest.json(MIGRATION)["warnings"][0]
    source.request("PUT", "/unload")  # Pulsar forgets the types.
    with source.consumer("connected", "Exclusive"):
        assert rest.error("POST", CUT_OVER, {"terminateSource": source.name}) == (409, "source_in_use")
        finish(rest, source, force=True, subscriptionTypes={"idle": "QUEUE"})

    incarnation = topics.read(TARGET).incarnation
    cursors = get_storage().cursors(SegmentKey(incarnation, 0))
    assert {each.subscription: (each.position, each.acknowledged) for each in cursors} == {
        "work queue": (5, ((10, 20),)),
        "keys": (5, ((10, 20),)),
        "stream": (5, ((10, 20),)),
        "idle": (25, ()),
        "connected": (0, ()),
    }
    assert {each.name for each in list_subscriptions(name=TARGET) if each.type.value == "QUEUE"} == {
        "work queue",
        "idle",
    }


def test_worker_that_lost_its_lease_stores_nothing(rest: Rest, source: Source) -> None:
    source.send(range(10), batch_size=5)
    start(rest, source)
    with patch.object(runner, "store_page", side_effect=SystemExit) as paused, pytest.raises(SystemExit):
        advance()
    advance()
    with pytest.raises(LeaseLost):
        runner.store_page(*paused.call_args.args)
    finish(rest, source)
    assert stored_numbers() == list(range(10))


def test_cut_over_survives_a_crash_an_outage_and_a_late_message(rest: Rest, source: Source) -> None:
    source.request("PUT", "/partitions", 2)
    source.send(range(10))
    start(rest, source)
    request_cut_over(rest, source)
    terminate = SourceTopic.terminate

    def terminate_and_crash(topic: SourceTopic, partition: str) -> None:
        terminate(topic, partition)
        raise SystemExit

    with patch.object(SourceTopic, "terminate", terminate_and_crash), pytest.raises(SystemExit):
        advance()
    assert source.terminated() == [True, False]
    with override_settings(PULSAR_ADMIN_URL="http://127.0.0.1:1"):
        runner.run_step(claim())
    assert rest.json(MIGRATION)["error"]["code"] == "pulsar_unavailable"
    assert rest.error("POST", f"{MIGRATION}/cancel") == (409, "migration_state_conflict")
    replace(source, name=f"{source.name}-partition-1").send(range(10, 11))
    source.request("PUT", "/unload")
    assert advance().state == "COMPLETED"
    assert sorted(stored_numbers()) == list(range(11))


@pytest.mark.parametrize(
    "damage",
    ["DELETE FROM segment_batch", "UPDATE segment_batch SET payload = set_byte(payload, 0, 0)"],
    ids=["lost", "changed"],
)
def test_damaged_copy_leaves_the_source_writable(rest: Rest, source: Source, damage: str) -> None:
    source.send(range(3))
    start(rest, source)
    advance()
    with connection.cursor() as cursor:
        cursor.execute(damage)
    request_cut_over(rest, source)
    assert "cannot be verified" in blocking_reason()
    assert source.terminated() == [False]


def test_messages_deleted_from_the_source_block_the_copy(rest: Rest, source: Source) -> None:
    source.send(range(3))
    start(rest, source)
    advance()
    source.send(range(3, 6))
    source.request("PUT", "/unload")
    source.send(range(6, 9))
    source.request("DELETE", "/truncate")
    wait_until(lambda: source.partitions()[0].count_after(None) < 9, what="the deletion of the first ledger")
    assert "Pulsar deleted entry" in blocking_reason()


def set_backlog_quota(source: Source, kind: str, *, size_bytes: int = -1, seconds: int = -1) -> None:
    namespace = source.name.removeprefix("persistent://").rpartition("/")[0]
    quota = {"limitSize": size_bytes, "limitTime": seconds, "policy": "producer_exception"}
    source.admin.request("POST", f"namespaces/{namespace}/backlogQuota?backlogQuotaType={kind}", json=quota)


def test_copy_that_would_exceed_the_backlog_quota_of_the_source_is_rejected(
    rest: Rest, source: Source
) -> None:
    def preview() -> Any:
        return rest.call("POST", f"{TOPIC}/migrate?preview=true", {"source": source.name}).json()

    with source.producer() as producer:
        producer.send(bytes(20_000))
    set_backlog_quota(source, "destination_storage", size_bytes=10_000)
    wait_until(lambda: "quota of 10000 bytes" in preview().get("reason", ""), what="the size limit")
    assert rest.error("POST", f"{TOPIC}/migrate", {"source": source.name}) == (412, "source_not_migratable")

    set_backlog_quota(source, "destination_storage", size_bytes=1_000_000)
    wait_until(lambda: "backlog quota" in "".join(preview().get("warnings", [])), what="the warning")
    set_backlog_quota(source, "message_age", seconds=3_600)
    wait_until(lambda: "quota of 3600 seconds" in preview().get("reason", ""), what="the time limit")


def test_reserved_subscription_name_leaves_the_source_writable(rest: Rest, source: Source) -> None:
    source.send(range(3))
    start(rest, source)
    request_cut_over(rest, source)
    source.request("PUT", "/subscription/__replication.west", {"ledgerId": -1, "entryId": -1})
    assert "reserved for replication" in blocking_reason()
    assert source.terminated() == [False]


@pytest.mark.parametrize("name", ["scalable/segments/any", "a/b/__change_events", "a/b/c-partition-0"])
def test_internal_topics_and_single_partitions_are_rejected(rest: Rest, name: str) -> None:
    assert rest.error("POST", f"{TOPIC}/migrate", {"source": name}) == (412, "source_not_migratable")
