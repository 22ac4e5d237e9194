"""Group commit: shared statements, independent outcomes, locked logs and bounds."""

import asyncio
from collections.abc import AsyncIterator, Iterator

import httpx
import psycopg
import pytest
from django.db import OperationalError, connection
from django.db.transaction import atomic

from scalable.domain.access import Subject
from scalable.domain.errors import BatchInvalid, QuotaExceeded, SegmentNotFound, TooManyRequests, Unavailable
from scalable.metadata.timelines import current_timeline
from scalable.node.appender import Appender, Outcome, PendingAppend
from scalable.node.executor import ServiceExecutor
from scalable.services import quotas
from scalable.services.quotas import set_quota
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.types import AppendRequest, AppendResult, NewBatch
from scalable.wire.records.header import check_batch
from tests.support.processes import LiveNode
from tests.support.storage import HIGH, LOW, batch
from tests.support.topology import make_topic
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync

pytestmark = [pytest.mark.core, pytest.mark.django_db(transaction=True)]
LOW_BATCH, HIGH_BATCH = batch(0, 2, within=LOW), batch(0, 3, within=HIGH)
LOCK_FIRST_LOG = "SELECT FROM segment_log WHERE segment_id = 0 FOR UPDATE"


@pytest.fixture
def topic() -> TopicRecord:
    return make_topic(segments=2)


@pytest.fixture
def database(topic: TopicRecord) -> Iterator[psycopg.Connection]:
    with psycopg.connect(**connection.get_connection_params()) as other:
        yield other


@pytest.fixture
async def appender(topic: TopicRecord, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Appender]:
    monkeypatch.setattr(quotas, "admit_from_memory", lambda *_: True)  # Its cache expires with time.
    executor = ServiceExecutor(threads=2)
    appender = Appender(executor.call)
    connected = asyncio.create_task(appender.connect(await executor.call(current_timeline)))
    await eventually(lambda: appender.is_connected)
    yield appender
    appender.stop()
    connected.cancel()
    await asyncio.wait([connected])
    await asyncio.to_thread(executor.close)


def submit(
    appender: Appender, topic: TopicRecord, producer: str, *batches: tuple[int, bytes]
) -> asyncio.Future[Outcome]:
    outcome: asyncio.Future[Outcome] = asyncio.Future()
    checked = [NewBatch(segment_id, data, check_batch(data)) for segment_id, data in batches]
    request = AppendRequest(topic.incarnation, checked, producer)
    appender.submit([PendingAppend(topic.name, request, outcome.set_result)])
    return outcome


async def test_requests_share_a_commit_and_fail_separately(
    appender: Appender, topic: TopicRecord, database: psycopg.Connection
) -> None:
    other_topic = await run_sync(make_topic, "other", segments=1)
    outcomes = await asyncio.gather(
        submit(appender, other_topic, "a", (0, LOW_BATCH)),
        submit(appender, topic, "a", (1, HIGH_BATCH), (0, LOW_BATCH)),
        submit(appender, topic, "b", (0, LOW_BATCH), (1, LOW_BATCH), (1, HIGH_BATCH)),
        submit(appender, topic, "b", (9, LOW_BATCH)),
        submit(appender, topic, "b", (0, LOW_BATCH)),
        submit(appender, topic, "b", (0, LOW_BATCH)),
    )
    assert [type(each) if isinstance(each, Exception) else each for each in outcomes] == [
        [AppendResult(0, False)],
        [AppendResult(0, False), AppendResult(0, False)],
        BatchInvalid,
        SegmentNotFound,
        [AppendResult(2, False)],
        [AppendResult(-1, True)],
    ]
    rows = database.execute("SELECT payload, xmin FROM segment_batch ORDER BY log_id, base_offset").fetchall()
    assert [payload for payload, _ in rows] == [LOW_BATCH, LOW_BATCH, HIGH_BATCH, LOW_BATCH]
    assert len({transaction for _, transaction in rows}) == 1


async def test_locked_log_delays_only_its_own_requests(
    appender: Appender, topic: TopicRecord, database: psycopg.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.node.appender.monotonic", lambda: 0.0)
    database.execute(LOCK_FIRST_LOG)
    waiting = submit(appender, topic, "a", (1, HIGH_BATCH), (0, LOW_BATCH))
    assert await submit(appender, topic, "b", (1, HIGH_BATCH)) == [AppendResult(0, False)]
    assert await submit(appender, topic, "c", (1, HIGH_BATCH)) == [AppendResult(3, False)]
    assert not waiting.done()
    database.rollback()
    assert await waiting == [AppendResult(6, False), AppendResult(0, False)]


async def test_locked_producer_delays_only_its_own_requests(
    appender: Appender,
    topic: TopicRecord,
    database: psycopg.Connection,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("scalable.node.appender.monotonic", lambda: 0.0)
    other_topic = await run_sync(make_topic, "other", segments=1)
    await submit(appender, topic, "a", (1, HIGH_BATCH))
    database.execute("SELECT FROM segment_producer WHERE name = 'a' FOR UPDATE")
    database.execute("SELECT segment_use_producer(l, 'new', '', 'idle', true) FROM segment_log l")
    waiting = [submit(appender, topic, name, (0, batch(5, 6, within=LOW))) for name in ("a", "new")]
    for offset in (0, 2):
        stored = await submit(appender, other_topic, f"b{offset}", (0, LOW_BATCH))
        assert stored == [AppendResult(offset, False)]
    assert not any(each.done() for each in waiting)
    database.rollback()
    assert {repr(await each) for each in waiting} == {repr([AppendResult(n, False)]) for n in (0, 1)}


async def test_lookup_for_a_rejection_affects_no_other_request(
    appender: Appender, topic: TopicRecord, database: psycopg.Connection
) -> None:
    database.execute("LOCK TABLE scalable_segment")
    rejected = submit(appender, topic, "a", (9, LOW_BATCH))
    assert await submit(appender, topic, "b", (0, LOW_BATCH)) == [AppendResult(0, False)]
    assert await submit(appender, topic, "c", (0, LOW_BATCH)) == [AppendResult(2, False)]
    assert not rejected.done()
    cancel = (
        "SELECT pg_cancel_backend(pid) FROM pg_locks WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))"
    )
    while not rejected.done():
        database.execute(cancel)
        await asyncio.sleep(0.01)
    assert isinstance(rejected.result(), OperationalError)


async def test_failed_lookup_in_storage_fails_only_its_request(
    appender: Appender, topic: TopicRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "scalable.storage.postgres.appends._LOG", "SELECT pg_cancel_backend(pg_backend_pid())"
    )
    outside, stored = await asyncio.gather(
        submit(appender, topic, "a", (1, LOW_BATCH)), submit(appender, topic, "b", (0, LOW_BATCH))
    )
    assert (type(outside), stored) == (OperationalError, [AppendResult(0, False)])


async def test_only_one_request_of_a_group_crosses_a_quota(
    appender: Appender, topic: TopicRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quotas, "admit_from_memory", lambda *_: None)
    limit = {"storage_bytes": 2 * len(LOW_BATCH) + 1}
    await run_sync(atomic(set_quota), scope=topic.name, changes=limit, subject=Subject("admin"))
    outcomes = await asyncio.gather(*(submit(appender, topic, name, (0, LOW_BATCH)) for name in "abcde"))
    assert [type(each) for each in outcomes] == [list] * 3 + [QuotaExceeded] * 2


async def test_wait_for_a_lock_is_bounded(
    appender: Appender, topic: TopicRecord, database: psycopg.Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.node.appender.monotonic", iter(range(10_000)).__next__)
    database.execute(LOCK_FIRST_LOG)
    assert isinstance(await submit(appender, topic, "a", (0, LOW_BATCH)), OperationalError)


async def test_full_lane_rejects_and_stop_fails_the_rest(
    appender: Appender, topic: TopicRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("scalable.node.appender.MAX_LANE_BYTES", 1)
    outcomes = [submit(appender, topic, producer, (0, LOW_BATCH)) for producer in "ab"]
    appender.stop()
    assert [type(each.result()) for each in outcomes] == [Unavailable, TooManyRequests]


async def test_main_lane_continues_without_its_connection(
    appender: Appender, topic: TopicRecord, database: psycopg.Connection
) -> None:
    assert await submit(appender, topic, "a", (0, LOW_BATCH)) == [AppendResult(0, False)]
    database.execute(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
        " WHERE datname = current_database() AND query LIKE 'SELECT segment_append(%'"
    )
    await eventually(lambda: not appender.is_connected)
    assert await submit(appender, topic, "b", (0, LOW_BATCH)) == [AppendResult(2, False)]
    await appender.connect(timeline=-1)  # It refuses a connection to another timeline.
    assert await submit(appender, topic, "c", (0, LOW_BATCH)) == [AppendResult(4, False)]


def test_rest_publish_joins_a_group(live_node: LiveNode, topic: TopicRecord) -> None:
    headers = {"Authorization": f"Bearer {live_node.admin_token}"}
    with httpx.Client(base_url=live_node.url, headers=headers, timeout=60, trust_env=False) as client:

        def count_batches() -> float:
            return float(
                client.get("/metrics").text.split("scalable_append_group_batches_sum ")[1].split()[0]
            )

        before = count_batches()
        messages = [{"key": f"key-{number}", "value": ""} for number in range(20)]
        response = client.post(f"/admin/v2/scalable/{topic.name.path}/messages", json=messages)
        assert {each["segmentId"] for each in response.json()["messageIds"]} == {0, 1}
        assert count_batches() >= before + 2
