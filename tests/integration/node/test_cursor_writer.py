"""Acknowledgements and claims share commits, but not their waits or failures."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from functools import partial

import psycopg
import pytest
from django.db import connection

from scalable.domain.errors import Unavailable
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import subscriptions
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.timelines import current_timeline
from scalable.node.cursor_writer import CursorWriter, Lane
from scalable.node.executor import ServiceExecutor
from scalable.services.messages import queues, streams
from scalable.storage.types import ClaimAck, Claimant, ClaimRequest, CursorAck
from tests.support.services.aged_topics import split, subscribe
from tests.support.services.transactional_writes import send
from tests.support.topology import make_topic
from tests.support.waiting import eventually

pytestmark = pytest.mark.django_db(transaction=True)
Subscriptions = list[SubscriptionRecord]


@pytest.fixture
def records() -> Subscriptions:
    """The subscriptions `a`, `b` and `locked`. Segment 0 and the sealed segment 1 have four messages each."""
    topic = make_topic(segments=2)
    for name in ("a", "b", "locked"):
        subscribe(topic, name, kind=SubscriptionType.QUEUE)
    send(topic, range(4), segment_id=0)
    send(topic, range(4, 8), segment_id=1)
    split(topic, 1)
    return subscriptions.list_for_topic(topic.incarnation)


@pytest.fixture
def database(records: Subscriptions) -> Iterator[psycopg.Connection]:
    with psycopg.connect(**connection.get_connection_params()) as other:
        other.execute("SELECT FROM segment_cursor WHERE subscription = 'locked' FOR UPDATE")
        yield other


@pytest.fixture
async def writer(records: Subscriptions) -> AsyncIterator[CursorWriter]:
    executor = ServiceExecutor(threads=1)
    writer = CursorWriter(executor.call)
    connected = asyncio.create_task(writer.connect(await executor.call(current_timeline)))
    await eventually(lambda: writer.is_connected)
    yield writer
    connected.cancel()
    await asyncio.wait([connected])
    writer.stop()
    await asyncio.to_thread(executor.close)


def count_commits(database: psycopg.Connection) -> int:
    return len(set(database.execute("SELECT xmin FROM segment_position WHERE frontier > 0")))


async def test_acknowledgements_share_a_commit_without_the_locked_and_rejected_ones(
    writer: CursorWriter, records: Subscriptions, database: psycopg.Connection
) -> None:
    ack = partial(CursorAck, records[0].incarnation)
    write = partial(writer.try_write, Lane.STREAMS, streams.try_acknowledge, rows=1)
    assert list(
        await asyncio.gather(
            write([ack(1, "locked", None, 4)]),
            write([ack(0, "a", None, 4), ack(1, "a", -1, 4)]),
            write([ack(0, "b", None, 1, ranges=[(2, 3)]), ack(1, "b", None, 4)]),
            write([ack(0, "b", None, 2, ranges=[(3, 5)])]),
            write([ack(0, "b", None, 2)]),
        )
    ) == [([None], False), ([4, None], False), ([1, 4], True), ([None], False), ([3], False)]
    assert count_commits(database) == 1

    failing = write([ack(0, "b", None, 2**63)])
    assert list(await asyncio.gather(failing, write([ack(0, "b", None, 4)]))) == [None, None]

    interrupted = asyncio.create_task(write([ack(0, "b", None, 4)]))
    await asyncio.sleep(0)
    writer.stop()
    with pytest.raises(Unavailable):
        await interrupted


async def test_queue_lane_hands_requests_back_while_it_has_no_connection(
    writer: CursorWriter, records: Subscriptions, database: psycopg.Connection
) -> None:
    record, claimants = records[0], [Claimant("x", 1, ["x"], [1], [600])]
    request = record, ClaimRequest(record.incarnation, record.name, [0], claimants, 1, 10**6)
    assert await writer.try_write_queue(queues.try_claim, request, rows=1)
    database.execute(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
        "WHERE datname = current_database() AND pid <> pg_backend_pid() AND query ~ 'segment_claim'"
    )
    await eventually(lambda: not writer.is_connected)
    assert await writer.try_write_queue(queues.try_claim, request, rows=1) is None


async def test_consumers_of_several_queues_claim_and_acknowledge_together(
    writer: CursorWriter, records: Subscriptions, database: psycopg.Connection
) -> None:
    wanted = [("x", 1, [9, 9]), ("y", 2, [0, 9]), ("z", 4, [9, 9])]
    claimants = [Claimant(name, limit, [name, name], permits, [600, 600]) for name, limit, permits in wanted]
    requests = [
        (each, ClaimRequest(each.incarnation, each.name, [0, 1], claimants, 99, 10**6)) for each in records
    ]
    *claimed, locked = await asyncio.gather(
        *(writer.try_write_queue(queues.try_claim, each, rows=1) for each in requests)
    )
    assert (locked, count_commits(database)) == (None, 1)
    acks = []
    for record, results in zip(records, claimed, strict=False):
        assert results is not None
        parts = [[(each.claimant, *each.ranges[0][:2]) for each in results[key].batches] for key in (0, 1)]
        assert parts == [[(0, 0, 1), (2, 1, 4)], [(1, 0, 2), (2, 2, 3)]]
        assert [results[key].has_more for key in (0, 1)] == [False, True]
        ack, stale = partial(ClaimAck, 0, results[0].incarnation), ClaimAck(0, -1, [(1, 2)])
        acks.append((record, [ack([(0, 1)]), stale, ack([(2, 4)])]))
    written = await asyncio.gather(
        *(writer.try_write_queue(queues.try_acknowledge, each, rows=1) for each in acks)
    )
    assert written == [{0, 2}, {0, 2}]
    claims = "SELECT split_part(session, '@', 1), first_offset, end_offset FROM segment_pending"
    assert set(database.execute(claims)) == {("z", 1, 2), ("y", 0, 2), ("z", 2, 3)}
