"""A link ships its backlog oldest first, so that no segment runs ahead of another on the peer."""

from collections.abc import Iterable

import httpx
import msgspec
import pytest
from django.db import connection
from django.test import override_settings

from scalable.services.replication import outbound
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from scalable.wire.replication import Shipment
from tests.support.growth import count_work
from tests.support.replication import Link, Site
from tests.support.services.transactional_writes import abort, send_open
from tests.support.storage import append_batches

pytestmark = pytest.mark.slow


def make_batch(value: bytes) -> bytes:
    return encode_batch([Record(None, value)], published_at_ms=0)


class Backlog:
    """Numbered messages in four segments. The peer has one segment, which shows the order of arrival."""

    def __init__(self, east: Site, west: Site) -> None:
        self._east, self._west = east, west
        self._incarnation = east.create_topic(4).incarnation
        west.create_topic()
        self.link: Link = east.replicate_to(west)
        self.sent: list[bytes] = []

    def append(self, segment_id: int, *values: bytes) -> None:
        with self._east:
            key = SegmentKey(self._incarnation, segment_id)
            append_batches(get_storage(), key, list(map(make_batch, values)), producer=None)

    def add(self, segment_ids: Iterable[int]) -> None:
        for segment_id in segment_ids:
            self.sent.append(b"%03d" % len(self.sent))
            self.append(segment_id, self.sent[-1])

    @property
    def received(self) -> list[bytes]:
        return [message.value or b"" for message in self._west.messages()]


@pytest.fixture
def backlog(east: Site, west: Site, monkeypatch: pytest.MonkeyPatch) -> Backlog:
    monkeypatch.setattr("scalable.replicator.SHIPMENT_SECONDS", 0)  # Shipments do not grow.
    return Backlog(east, west)


@pytest.mark.nightly
def test_each_limit_fills_a_shipment_with_the_oldest_messages(
    backlog: Backlog, monkeypatch: pytest.MonkeyPatch
) -> None:
    backlog.add([3, 3, 0, 3, 3, 2, 3, 1] * 3)
    limits = {"READ_BATCHES": 7, "READ_BYTES": 7 * len(make_batch(b"000")), "RECORDS": 7}
    for shipments, (name, limit) in enumerate(limits.items(), 1):
        with monkeypatch.context() as limited:
            limited.setattr(outbound, name, limit)
            backlog.link.step()
        assert backlog.received == backlog.sent[: 7 * shipments]


def test_no_segment_overtakes_the_children_of_another(east: Site, backlog: Backlog) -> None:
    backlog.add([0, 3])
    east.split(0)
    backlog.add([3, 4, 5, 3])
    east.merge(4, 5)
    east.split(6)  # It is empty.
    backlog.add([7, 3, 8, 3])
    backlog.link.drain()
    assert backlog.received == backlog.sent


@pytest.mark.nightly
def test_sealed_segment_with_a_rejected_message_delays_no_other(east: Site, backlog: Backlog) -> None:
    backlog.add([0, 1])
    backlog.append(0, b"x" * 5_000)
    east.split(0)
    backlog.add([1, 2, 1])
    with override_settings(SCALABLE_MAX_MESSAGE_BYTES=4_000):
        backlog.link.drain()
    assert (backlog.link.row.state, backlog.received) == ("stopped", backlog.sent)


@pytest.mark.nightly
def test_open_and_aborted_transactions_delay_no_other_segment(east: Site, backlog: Backlog) -> None:
    with east:
        backlog.add([0, 1])
        abort(send_open(east.topic, range(2)))
        backlog.add([1, 0])
        send_open(east.topic, range(2, 4))
    east.split(0)
    backlog.add([1, 2, 1])
    backlog.link.drain()
    assert backlog.received == backlog.sent


def test_skipped_batch_is_a_gap_while_its_segment_waits_its_turn(
    east: Site, west: Site, backlog: Backlog, monkeypatch: pytest.MonkeyPatch
) -> None:
    def record(request: httpx.Request) -> httpx.Response:
        if request.url.path.endswith("/messages"):
            starts.append(msgspec.msgpack.decode(request.read(), type=Shipment).starts.get(0))
        return west.serve(request)

    starts: list[int | None] = []
    west.handle = record
    monkeypatch.setattr(outbound, "READ_BATCHES", 1)
    backlog.add([0, 1, 0, 0])
    with east:
        get_storage().hide_batch(SegmentKey(east.topic.incarnation, 0), base_offset=1)
    backlog.link.drain()
    assert set(starts) == {None, 0, 2}


@pytest.mark.nightly
@pytest.mark.parametrize("hours_per_log", [0, -1])
def test_backlog_drains_if_the_clock_stood_still_or_went_back(
    east: Site, backlog: Backlog, monkeypatch: pytest.MonkeyPatch, hours_per_log: int
) -> None:
    monkeypatch.setattr(outbound, "READ_BATCHES", 2)
    backlog.add([0, 0, 0, 1, 1, 1])
    east.split(0)
    backlog.add([4, 5, 1])
    with east, connection.cursor() as cursor:
        time = f"'2100-01-01'::timestamptz + log_id * interval '{hours_per_log} hours'"
        cursor.execute(f"UPDATE segment_batch SET appended_at = {time}")
        cursor.execute(f"UPDATE segment_log SET terminated_at = {time} WHERE end_offset IS NOT NULL")
    backlog.link.drain()
    assert sorted(backlog.received) == backlog.sent


@pytest.mark.nightly
@pytest.mark.usefixtures("without_autovacuum")
def test_work_of_a_shipment_does_not_grow_with_the_backlog(
    east: Site, backlog: Backlog, monkeypatch: pytest.MonkeyPatch
) -> None:
    def count_rows_after_adding(batches: int) -> int:
        for segment_id in range(4):
            backlog.append(segment_id, *[b"v"] * batches)
        with east:
            return min(count_work(backlog.link.step)["examined_rows"] for _ in range(3))

    monkeypatch.setattr(outbound, "READ_BATCHES", 5)
    small = count_rows_after_adding(10)
    assert count_rows_after_adding(500) < small + 500
