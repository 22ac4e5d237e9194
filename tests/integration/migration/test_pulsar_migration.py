"""Migrations from a real broker. Requests go through REST, and the tests run the workers' steps."""

import random
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from itertools import chain, repeat
from typing import Any
from unittest.mock import Mock, patch

import httpx
import pytest
from django.db import connection
from django.test import override_settings

from scalable.domain.errors import LeaseLost
from scalable.metadata import topics
from scalable.models import TopicMigration
from scalable.pulsar import source_reader
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.client import import_pulsar
from scalable.pulsar.source import SourceTopic
from scalable.services.migration import runner
from scalable.services.operations.executor import sweep_stores
from scalable.services.subscriptions.lifecycle import list_subscriptions
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, decode_batch
from tests.support.migration import TARGET, Source, advance, claim
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.waiting import wait_until

pytestmark = pytest.mark.core

TOPIC = f"{NAMESPACE}/orders"
MIGRATION = f"{TOPIC}/migration"
CUT_OVER = f"{MIGRATION}/cutOver"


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


def kinds(migration: Any) -> set[str]:
    return {warning["kind"] for warning in migration["warnings"]}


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
    finish(rest, source, accept=["partitions"])

    assert sorted(stored_numbers()) == list(range(60))
    layout = topics.read(TARGET).layout
    layout.check()
    assert [segment.parent_ids for segment in layout.active] == [(0, 1, 2)] * 2
    assert kinds(rest.json(MIGRATION)) == {"partitions"}
    assert rest.json(f"/admin/v2/persistent/{TARGET.path}/partitions")["partitions"] == 3
    assert source.terminated() == [True] * 3
    assert not any(partition.migration_subscriptions for partition in source.partitions())


@pytest.mark.nightly
def test_dry_run_names_retry_and_dead_letter_topics(rest: Rest, source: Source) -> None:
    source.send(range(1))
    source.request("PUT", "/subscription/billing", {"ledgerId": 2**63 - 1, "entryId": 2**63 - 1})
    source.request("PUT", "-billing-RETRY/partitions", 2)
    for suffix in ("-billing-DLQ", "-eu-billing-DLQ"):  # The second belongs to another topic.
        source.request("PUT", suffix, {})

    options = {"source": source.name, "subscriptionTypes": {"billing": "QUEUE"}}
    (warning,) = rest.call("POST", f"{TOPIC}/migrate?preview=true", options).json()["warnings"]
    assert f": {source.name}-billing-DLQ, {source.name}-billing-RETRY. " in warning["message"]

    rest.call("POST", f"{TOPIC}/migrate", options)
    advance()
    assert rest.error("POST", CUT_OVER, {"terminateSource": source.name})[1] == "cut_over_refused"
    finish(rest, source, accept=["unsupported"])


def test_cut_over_waits_until_each_warning_is_resolved_or_accepted(rest: Rest, source: Source) -> None:
    def refusal(**options: Any) -> str:
        response = rest.call("POST", CUT_OVER, {"terminateSource": source.name, **options}).json()
        assert response["code"] == "cut_over_refused"
        return str(response["reason"])

    forever = {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}
    source.set_policy("retention", forever)
    source.set_policy("messageTTL", 3_600)
    source.set_policy("deduplication", True)
    source.send(range(3))
    source.request("PUT", "/subscription/jobs", {"ledgerId": -1, "entryId": -1})
    accept = ["ttl", "deduplication", "message_ids"]
    with closing(source.client.create_reader(source.name, import_pulsar().MessageId.earliest)):
        plan = rest.call("POST", f"{TOPIC}/migrate?preview=true", {"source": source.name}).json()
        start(rest, source)
    assert kinds(plan) == {"subscription_type", "repeats", "retention", *accept}
    advance()
    assert kinds(rest.json(MIGRATION)) == kinds(plan) - {"repeats"}
    types = {"jobs": "QUEUE"}
    assert "retention is unlimited" in refusal(accept=accept, subscriptionTypes=types)
    rest.call("POST", "/admin/v2/namespaces/public/default/retention", forever)
    assert "subscription jobs" in refusal(accept=accept)

    request_cut_over(rest, source, accept=accept, subscriptionTypes=types)
    source.send(range(3, 8), batch_size=5)
    assert advance().state == "READY"
    assert "[repeats] Subscription jobs" in rest.json(MIGRATION)["error"]["reason"]
    assert source.terminated() == [False]
    finish(rest, source, accept=[*accept, "repeats"])


@pytest.mark.nightly
@pytest.mark.parametrize("codec", ["NONE", "ZSTD"])
def test_oversized_chunked_message_blocks_until_resumed(rest: Rest, source: Source, codec: str) -> None:
    value, compression = (
        random.Random(0).randbytes(5_500_000),
        getattr(import_pulsar().CompressionType, codec),
    )
    with source.producer(chunking_enabled=True, compression_type=compression) as producer:
        producer.send(value)
    start(rest, source)
    with patch.object(source_reader, "PAGE_MESSAGES", 0):  # Each chunk is on its own page.
        assert "5500000 bytes" in blocking_reason()
    assert rest.error("POST", CUT_OVER, {"terminateSource": source.name}) == (409, "migration_state_conflict")
    with override_settings(SCALABLE_MAX_MESSAGE_BYTES=len(value)):
        assert rest.call("POST", f"{MIGRATION}/resume").status_code == 200
        finish(rest, source, accept=["unsupported"])
    assert [record.value for record in stored_records()] == [value]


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
    ordinary, aborted = httpx.Response(200), httpx.Response(200, headers={"X-Pulsar-txn-aborted": "true"})
    with omit_first_entry(Mock(return_value=ordinary)):
        assert "does not deliver it" in blocking_reason()
    rest.call("POST", f"{MIGRATION}/resume")
    with omit_first_entry(Mock(side_effect=chain([ordinary], repeat(aborted)))):
        finish(rest, source)
    assert stored_numbers() == [1]


def test_invalid_message_blocks_and_cancel_cleans_up(rest: Rest, source: Source) -> None:
    with source.producer() as producer:
        producer.send(b"", partition_key="k" * 70_000)
    start(rest, source)
    assert "cannot be copied" in blocking_reason()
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
    assert "subscription idle" in rest.json(MIGRATION)["warnings"][0]["message"]
    source.request("PUT", "/unload")  # Pulsar forgets the types.
    with source.consumer("connected", "Exclusive"):
        assert rest.error("POST", CUT_OVER, {"terminateSource": source.name}) == (409, "source_in_use")
        finish(rest, source, force=True, accept=["repeats"], subscriptionTypes={"idle": "QUEUE"})

    assert topics.read(TARGET).auto_scale_policy == {"maxSegments": 1}, "the source is not partitioned"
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


def test_unfinished_copy_of_version_0_1_is_blocked(rest: Rest, source: Source) -> None:
    source.send(range(3))
    start(rest, source)

    row = TopicMigration.objects.get()
    row.details["warnings"] = []
    row.save()
    assert "version 0.1" in blocking_reason()


def set_backlog_quota(source: Source, kind: str, *, size_bytes: int = -1, seconds: int = -1) -> None:
    quota = {"limitSize": size_bytes, "limitTime": seconds, "policy": "producer_exception"}
    source.set_policy(f"backlogQuota?backlogQuotaType={kind}", quota)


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
    wait_until(lambda: "backlog quota" in str(preview().get("warnings")), what="the warning")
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
