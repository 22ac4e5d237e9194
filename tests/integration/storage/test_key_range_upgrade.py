"""Subscriptions of version 0.1 keep exactly their unacknowledged messages."""

from importlib import import_module

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.test import override_settings

from scalable.domain.subscriptions.key_ranges import message_hash
from scalable.metadata import subscriptions
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.models import Assignment
from scalable.services.subscriptions.peek import peek
from scalable.storage.pulsar import payloads
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tests.support.pulsar_storage import WAIT_SECONDS, UploadingStorage
from tests.support.services.aged_topics import acknowledge, split
from tests.support.services.consumer_group import Group
from tests.support.services.subscriptions import QUARTERS, QUEUE, backlog, create
from tests.support.storage import append_batches
from tests.support.topology import make_topic

pytestmark = pytest.mark.slow

POSITIONS = (240, 0, 95, 177)
ADD_BUCKET = """
WITH added AS (
    INSERT INTO segment_cursor (log_id, subscription)
    SELECT log_id, %(name)s FROM segment_log WHERE incarnation = %(topic)s AND segment_id = %(segment)s
    RETURNING cursor_id, incarnation)
INSERT INTO segment_position (cursor_id, incarnation, position, frontier) SELECT *, %(at)s, %(at)s FROM added
"""


def fill(storage: SegmentStorage, topic: TopicRecord) -> list[int]:
    """Return the offsets that the buckets have not acknowledged."""
    expected = []
    create(topic, "plain")
    create(topic, "jobs", kind=QUEUE)
    for number, base in enumerate(range(0, 240, 10)):
        keys = [(None, None, f"key-{base + n}", f"same-{base}")[number % 4] for n in range(10)]
        records = [
            Record(key, bytes(2_000 if number % 3 else 1)) for key in keys
        ]  # Some go to a payload table.
        batch = encode_batch(
            records, published_at_ms=0, keyless_hash=number % 2 or None, deliver_at_ms=number % 5
        )
        append_batches(storage, SegmentKey(topic.incarnation, 0), [batch], producer=None)
        expected += [
            at for at, key in enumerate(keys, base) if at >= POSITIONS[message_hash(key, base) >> 14]
        ]
    split(topic, 0)
    acknowledge(topic, 33, cursor="plain")
    return expected


def downgrade(topic: TopicRecord, shared: SubscriptionRecord) -> None:
    connection.check_constraints()
    Assignment.objects.all().delete()
    connection.check_constraints()
    call_command("migrate", "scalable", "0046", verbosity=0)
    with connection.cursor() as cursor:
        cursor.execute("UPDATE scalable_subscription SET key_shared = true WHERE name = 's'")
        cursor.execute("DELETE FROM segment_cursor WHERE subscription = 's'")
        buckets = [(0, *each) for each in zip(QUARTERS, POSITIONS, strict=True)]
        for segment, (low, high), at in [*buckets, (1, (0, 0xFFFF), 0), (2, (0, 0xFFFF), 0)]:
            cursor.execute(
                ADD_BUCKET,
                {"name": f"s/{low:04x}-{high:04x}", "topic": topic.incarnation, "segment": segment, "at": at},
            )
        cursor.execute(
            "INSERT INTO scalable_assignment (subscription_id, segment_id, bucket, generation, drained)"
            " VALUES (%s, 0, 0, 7, true)",
            [shared.subscription_id],
        )
    connection.check_constraints()


def test_upgrade_keeps_the_unacknowledged_messages(
    storage: SegmentStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(import_module("scalable.migrations.0048_keyless_hashes"), "PAGE_BATCHES", 7)
    topic = make_topic(segments=1)
    shared, expected = create(topic), fill(storage, topic)
    with payloads.retain():
        peek(name=topic.name, subscription="s", count=240)  # In the transaction, it cannot wait for Pulsar.
        payloads.close_transfers(WAIT_SECONDS)
        with transaction.atomic():
            downgrade(topic, shared)
            if isinstance(storage, UploadingStorage):
                with override_settings(PULSAR_URL=""), pytest.raises(CommandError, match="Pulsar settings"):
                    call_command("migrate", verbosity=0)
            call_command("migrate", verbosity=0)
            check(topic, expected)
            transaction.set_rollback(True)


def check(topic: TopicRecord, expected: list[int]) -> None:
    found = {each.name: each.exclusive for each in subscriptions.list_for_topic(topic.incarnation)}
    assert found == {"s": False, "plain": True, "jobs": False}
    assert [backlog(topic, name)[0] for name in ("s", "plain", "jobs")] == [len(expected), 207, 240]
    assert [each.offset for each in peek(name=topic.name, subscription="s", count=240).messages] == expected
    group = Group(topic, exclusive=False)
    group.join("a")
    assert list(group.range_owners()) == [(0, hashes) for hashes in QUARTERS]
    for hashes in QUARTERS:
        group.drain(0, hashes=hashes)
    assert list(group.owners()) == [1, 2]
