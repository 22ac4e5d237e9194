"""Small batches that decode to a lot end a step early. No step skips a message or fails to advance."""

from collections.abc import Sequence
from functools import partial
from typing import Any

import pytest
from django.db import connection

from scalable.domain.subscriptions import dead_letters
from scalable.services.decoding import Scan
from scalable.services.messages import browse, redrive
from scalable.services.stats import collector, local_measurements
from scalable.services.stats.subscriptions import topic_stats
from scalable.services.subscriptions import peek, seek
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import AppendRequest, NewBatch, SegmentKey
from scalable.wire.records.batch import Codec, Record, check_batch, decode_batch, encode_batch
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.aged_topics import acknowledge
from tests.support.services.subscriptions import QUARTERS, QUEUE, backlog, create
from tests.support.topology import make_topic, read_layout

pytestmark = [pytest.mark.core, pytest.mark.django_db]

ZEROS = [Record("k", bytes(5_000_000))]
SMALL = [Record("k", b"v")]


def store(topic: TopicRecord, records: Sequence[Record], *, batches: int) -> SegmentKey:
    (segment,) = read_layout(topic).active
    payload = encode_batch(records, published_at_ms=1, codec=Codec.ZSTD)
    batch = NewBatch(segment.segment_id, payload, check_batch(payload))
    get_storage().append_group([AppendRequest(topic.incarnation, [batch] * batches)], wait="fully")
    return SegmentKey(topic.incarnation, segment.segment_id)


def lagging_topic(name: str, records: Sequence[Record], *, batches: int) -> TopicRecord:
    """Create a subscription whose key ranges have acknowledged all, except one without messages."""
    topic = make_topic(name, segments=1)
    create(topic, divided=True)
    store(topic, records, batches=batches)
    idle = next(each for each in QUARTERS if not each[0] <= (records[0].key_hash or 0) & 0xFFFF <= each[1])
    for hashes in set(QUARTERS) - {idle}:
        acknowledge(topic, batches * len(records), hashes=hashes)
    return topic


def measured(rest: Rest) -> dict[str, Any]:
    collector.collect_stats(seconds=600)
    found = rest.json("/admin/v2/scalable-subscriptions")["subscriptions"]
    return {each["topic"].rpartition("/")[2]: (each["msgBacklog"], each["backlogExact"]) for each in found}


@pytest.mark.parametrize("records", [ZEROS, SMALL * 60_000], ids=["zeros", "tiny records"])
def test_expensive_backlog_is_an_estimate(records: Sequence[Record]) -> None:
    topic = lagging_topic("bombs", records, batches=6)
    (stats,) = topic_stats(name=topic.name).subscriptions
    assert not stats.backlog.exact
    assert stats.backlog.messages == 1


def test_expensive_topic_leaves_the_others_exact(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_measurements, "TENANT_SCAN_SECONDS", 600)
    lagging_topic("bombs", ZEROS, batches=6)
    lagging_topic("orders", SMALL, batches=6)
    found = measured(rest)
    assert (found["bombs"][1], found["orders"]) == (False, (0, True))


def test_tenant_without_time_gets_estimates(rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_measurements, "TENANT_SCAN_SECONDS", 0)
    lagging_topic("orders", SMALL, batches=6)
    assert measured(rest)["orders"] == (2, False)


def test_bounded_skip_reports_what_it_left(monkeypatch: pytest.MonkeyPatch) -> None:
    topic = lagging_topic("orders", SMALL, batches=6)
    key = store(topic, SMALL, batches=3)
    monkeypatch.setattr(seek, "SKIP_RECORDS", 4)
    for left in (3, 1):  # The first skip only passes acknowledged messages.
        result = seek.skip(name=topic.name, subscription="s", count=2)
        assert sum(each.backlog_after for each in result.segments) == left == backlog(topic)[key.segment_id]


def test_browse_response_is_bounded(rest: Rest) -> None:
    store(make_topic("bombs", segments=1), ZEROS, batches=3)
    url, cursor, offsets = f"{NAMESPACE}/bombs/messages?maxValueBytes=33554432", "", []
    for _ in range(3):
        response = rest.call("GET", url + cursor)
        assert len(response.content) < 7_000_000
        offsets += [each["offset"] for each in response.json()["messages"]]
        cursor = f"&cursor={response.json()['cursor']}"
    assert (offsets, response.json()["hasMore"]) == ([0, 1, 2], False)


@pytest.mark.parametrize(
    "records",
    [ZEROS, [Record("k", b"", properties=dict.fromkeys("abcdefgh", "\0" * 60_000))]],
    ids=["decoded size", "response size"],
)
def test_peek_ends_early(records: Sequence[Record]) -> None:
    topic = make_topic(segments=1)
    create(topic)
    store(topic, records, batches=9)
    found = peek.peek(name=topic.name, subscription="s", count=9)
    assert found.messages
    assert not found.complete
    assert [each.offset for each in found.messages] == list(range(len(found.messages)))


def test_bounded_redrive_continues(monkeypatch: pytest.MonkeyPatch) -> None:
    topic = make_topic("jobs", segments=1)
    create(topic, kind=QUEUE)
    letters = make_topic(dead_letters.default_topic(topic.name, "s").name, segments=1)
    store(letters, SMALL * 2, batches=2)
    monkeypatch.setattr(redrive, "Scan", partial(Scan, cpu_seconds=0))
    for remaining in (2, 0):
        result = redrive.redrive(name=topic.name, subscription="s", dead_letter_topic=letters.name)
        assert (result.redriven, result.remaining) == (2, remaining)
    assert backlog(topic) == {0: 4}


def test_stored_batch_with_too_many_properties_stays_readable(monkeypatch: pytest.MonkeyPatch) -> None:
    topic, properties = make_topic(segments=1), dict.fromkeys(map(str, range(2_000)), "")
    with monkeypatch.context() as patch:
        patch.setattr("scalable.wire.records.batch.MAX_PROPERTIES", len(properties))
        store(topic, [Record("k", b"", properties=properties)], batches=1)
    (message,) = browse.browse(name=topic.name, filters=browse.Filters(), count=1).messages
    assert message.record.properties == properties


@pytest.mark.django_db(transaction=True)
def test_large_batch_is_decoded_without_a_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    topic, connected = make_topic(segments=1), []
    store(topic, SMALL, batches=1)
    store(topic, ZEROS, batches=1)

    def decode(batch: bytes) -> list[Record]:
        connected.append(connection.connection is not None)
        return decode_batch(batch)

    monkeypatch.setattr(browse, "decode_batch", decode)
    assert len(browse.browse(name=topic.name, filters=browse.Filters(), count=2).messages) == 2
    assert connected == [True, False]
