"""An append at remembered offsets stores what `segment_append` would, however stale the memory is."""

from collections.abc import AsyncIterator, Sequence
from typing import Any

import psycopg
import pytest
from django.db import connection
from msgspec.structs import replace

from scalable.domain.errors import SegmentStoreMissing, SegmentTerminated, TopicLeased
from scalable.domain.exclusive_access import AccessMode, Applicant
from scalable.domain.keyspace import FULL_RANGE
from scalable.metadata.timelines import current_timeline
from scalable.node.database import LoopConnection
from scalable.services import producers
from scalable.storage.postgres.appends import Refusal, validate_batches
from scalable.storage.postgres.optimistic import OptimisticAppends
from scalable.storage.registry import get_storage
from scalable.storage.types import AppendOutcome, AppendRequest, AppendResult, LogLocked, SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tests.support.storage import HIGH, LOW, batch, create_store, delayed, fresh_key, sequences, unnumbered
from tests.support.topology import make_topic
from tests.support.ws.peers import run_sync

pytestmark = [pytest.mark.core, pytest.mark.django_db(transaction=True)]

OPTIMISTIC, CHECKED = "segment_append_optimistic", "segment_append"
ROWS = """
SELECT to_jsonb(b) - '{log_id,producer_id,appended_at}'::text[], p.name, p.role
FROM segment_batch b JOIN segment_log l USING (log_id) LEFT JOIN segment_producer p USING (producer_id)
WHERE l.incarnation = %s ORDER BY l.segment_id, b.base_offset
"""


class Node:
    """Appends to one topic, and records which functions the last group needed."""

    def __init__(self, database: LoopConnection, other: psycopg.Connection[Any]) -> None:
        self.key, self.execute = fresh_key(), other.execute
        self.calls: list[str] = []
        self._database, self._appends = database, OptimisticAppends(self._call)

    async def _call(self, function: str, *arguments: str | bytes | None) -> Any:
        self.calls.append(function)
        return await self._database.call(function, *arguments)

    def request(self, *batches: bytes, segment_id: int = 0, producer: str | None = "p") -> AppendRequest:
        return AppendRequest(
            self.key.incarnation, validate_batches(segment_id, batches), producer, role="shop"
        )

    async def store(self, *requests: AppendRequest) -> Sequence[AppendOutcome]:
        self.calls.clear()
        # The row of a producer must be recent, even if the machine is slow. Tests backdate it by a day.
        self.execute(
            "UPDATE segment_producer SET used_at = now() + '1 h' WHERE used_at > now() - '1 h'::interval"
        )
        return await self._appends.append_group(requests)

    async def append(self, *batches: bytes, segment_id: int = 0) -> AppendOutcome:
        return (await self.store(self.request(*batches, segment_id=segment_id)))[0]

    async def append_elsewhere(self, *batches: bytes) -> None:
        await run_sync(get_storage().append_group, [self.request(*batches)], wait="fully")

    async def trim(self, first: int, end: int) -> None:
        trim = "SELECT segment_trim(%s, '{0}', ARRAY[int8multirange(int8range(%s, %s))], '{}')"
        self.execute(trim, [self.key.incarnation, first, end])


@pytest.fixture
async def node() -> AsyncIterator[Node]:
    """A node that has stored the sequences 0 to 3 at the offsets 0 to 3, the last two optimistically."""
    database = await LoopConnection.open(await run_sync(current_timeline))
    with psycopg.connect(**connection.get_connection_params(), autocommit=True) as other:
        node = Node(database, other)
        await run_sync(create_store, get_storage(), node.key, hash_range=FULL_RANGE, subscriptions=[])
        await node.append(batch(0, 2))
        assert (await node.append(batch(2, 4)), node.calls) == (new(2), [OPTIMISTIC])
        yield node
    database.close()


def new(*offsets: int) -> list[AppendResult]:
    return [AppendResult(offset, False) for offset in offsets]


async def add_segment(key: SegmentKey, segment_id: int, **options: Any) -> None:
    options = {"hash_range": FULL_RANGE, "subscriptions": [], **options}
    await run_sync(create_store, get_storage(), SegmentKey(key.incarnation, segment_id), **options)


async def test_plain_batches_call_no_check_of_schemas(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    async def call_in_transaction(_: LoopConnection, function: str, *arguments: str | bytes | None) -> Any:
        return node.execute(f"SELECT {function}(%s, %s, %s, %s)", arguments).fetchone()[0]

    monkeypatch.setattr(LoopConnection, "call", call_in_transaction)
    node.execute("BEGIN")
    node.execute("SET LOCAL track_functions = 'pl'")

    assert await node.append(batch(4, 5), batch(5, 6)) == new(4, 5)
    assert node.execute("SELECT funcname FROM pg_stat_xact_user_functions").fetchall() == [(OPTIMISTIC,)]


async def test_both_functions_store_the_same_rows(node: Node) -> None:
    twin, keyless = fresh_key(), encode_batch([Record(None, b"keyless")], published_at_ms=0)
    await add_segment(twin, 0)
    for key in (node.key, twin):
        await add_segment(key, 1, hash_range=LOW)
    first = [node.request(batch(0, 1), producer="q"), node.request(batch(4, 5, within=LOW), segment_id=1)]
    second = [
        node.request(batch(5, 7), delayed(7, 8)),
        node.request(batch(8, 11, within=LOW), keyless, segment_id=1),
        node.request(batch(1, 2), unnumbered(2), producer="q"),
        node.request(batch(0, 3), producer=None),
    ]
    await node.store(*first)
    assert (await node.store(*second), node.calls) == (
        [new(5, 7), new(1, 4), new(8, 9), new(11)],
        [OPTIMISTIC],
    )
    for request in (node.request(batch(0, 2), batch(2, 4)), *first, *second):
        copy = replace(request, incarnation=twin.incarnation)
        await run_sync(get_storage().append_group, [copy], wait="fully")
    rows, expected = (node.execute(ROWS, [key.incarnation]).fetchall() for key in (node.key, twin))
    assert rows == expected


@pytest.mark.parametrize(
    "trimmed",
    [None, (0, 4), (0, 8), (4, 6), (6, 8)],
    ids=["no", "own", "all", "first_foreign", "last_foreign"],
)
@pytest.mark.parametrize("is_repeat", [False, True])
async def test_foreign_append_is_noticed_whatever_is_trimmed(
    node: Node, trimmed: tuple[int, int] | None, is_repeat: bool
) -> None:
    """A trim that starts after offset 0 keeps the earlier batches below the start offset."""
    await node.append_elsewhere(delayed(4, 6), batch(6, 8))
    if trimmed:
        await node.trim(*trimmed)
    if is_repeat:
        outcome = await node.append(batch(6, 8))
        assert isinstance(outcome, list)
        assert outcome[0].duplicate
    assert (await node.append(batch(8, 9), batch(9, 10)), node.calls) == (new(8, 9), [OPTIMISTIC, CHECKED])


@pytest.mark.parametrize("first_trimmed", [0, 2])
async def test_trim_alone_does_not_invalidate_the_memory(node: Node, first_trimmed: int) -> None:
    await node.trim(first_trimmed, 4)
    assert (await node.append(batch(4, 6)), node.calls) == (new(4), [OPTIMISTIC])
    await node.append_elsewhere(batch(6, 7))
    assert await run_sync(sequences, get_storage(), node.key) == [4, 5, 6]
    sizes = await run_sync(get_storage().sizes, incarnation=node.key.incarnation)
    assert sizes == {0: node.execute("SELECT sum(length(payload)) FROM segment_batch").fetchall()[0][0]}


async def test_sequences_are_forgotten_when_another_producer_finds_a_foreign_append(node: Node) -> None:
    await node.append_elsewhere(batch(4, 6))
    for sequence in range(3):
        await node.store(node.request(batch(sequence, sequence + 1), producer="q"))
    assert node.calls == [OPTIMISTIC]
    assert await node.append(batch(4, 6)) == [AppendResult(4, True)]


async def test_contended_log_is_not_tried_until_it_is_quiet(node: Node) -> None:
    calls = []
    for sequence in range(4, 14, 2):
        if sequence < 10:
            await node.append_elsewhere(batch(sequence, sequence + 1))
        await node.append(batch(sequence + 1, sequence + 2))
        calls.append(node.calls.copy())
    assert calls == [[OPTIMISTIC, CHECKED], [CHECKED], [CHECKED], [CHECKED], [OPTIMISTIC]]


async def test_one_stale_log_refuses_the_whole_group(node: Node) -> None:
    await add_segment(node.key, 1)
    await node.append(batch(4, 5), segment_id=1)
    await node.append_elsewhere(batch(5, 6))
    outcomes = await node.store(node.request(batch(6, 7), segment_id=1), node.request(batch(7, 8)))
    assert (outcomes, node.calls) == ([new(1), new(5)], [OPTIMISTIC, CHECKED])


async def test_repeats_within_and_after_a_group_are_dropped(node: Node) -> None:
    assert await node.append(batch(2, 4)) == [AppendResult(2, True)]
    outcomes = await node.store(node.request(batch(4, 6)), node.request(batch(4, 6)))
    assert outcomes == [new(4), [AppendResult(-1, True)]]


async def test_repeat_of_a_parents_batch_is_dropped(node: Node) -> None:
    await add_segment(node.key, 1, hash_range=LOW)
    await add_segment(node.key, 2, hash_range=HIGH)
    await node.append(batch(20, 21, within=LOW), segment_id=1)
    node.execute("SELECT segment_terminate(%s, id) FROM generate_series(0, 2) id", [node.key.incarnation])
    await add_segment(node.key, 3)
    assert await node.append(batch(10, 11, within=HIGH), segment_id=3) == new(0)
    assert await node.append(batch(20, 21, within=LOW), segment_id=3) == [AppendResult(-1, True)]


async def test_keys_outside_the_segment_are_refused(node: Node) -> None:
    await add_segment(node.key, 1, hash_range=LOW)
    await node.append(batch(4, 5, within=LOW), segment_id=1)
    assert isinstance(await node.append(batch(5, 6, within=HIGH), segment_id=1), Refusal)


@pytest.mark.parametrize(
    ("statement", "error"),
    [
        ("SELECT segment_terminate(%s, 0)", SegmentTerminated),
        ("SELECT segment_delete(%s, '{0}')", SegmentStoreMissing),
        ("BEGIN; SELECT segment_lock(%s, 0)", LogLocked),
    ],
)
async def test_unavailable_log_is_reported(node: Node, statement: str, error: type[Exception]) -> None:
    node.execute(statement, [node.key.incarnation])
    assert isinstance(await node.append(batch(4, 6)), error)
    assert node.execute("SELECT FROM segment_batch WHERE base_offset = 4").fetchall() == []


@pytest.mark.parametrize(
    "statement",
    [
        "DELETE FROM segment_producer",
        "UPDATE segment_producer SET role = 'renamed'",
        "UPDATE segment_producer SET expiry = 'close'",
        "UPDATE segment_producer SET used_at = now() - '1 day'::interval",
    ],
)
async def test_changed_producer_gets_current_state(node: Node, statement: str) -> None:
    node.execute(statement)
    assert (await node.append(batch(4, 6)), node.calls) == (new(4), [OPTIMISTIC, CHECKED])
    state = "SELECT expiry, used_at > now() - '1 h'::interval FROM segment_producer WHERE role = 'shop'"
    assert node.execute(state).fetchall() == [("idle", True)]
    assert await node.append(batch(4, 6)) == [AppendResult(4, True)]


async def test_remembered_offsets_do_not_bypass_a_lease(node: Node) -> None:
    topic = await run_sync(make_topic, segments=1)
    node.key = SegmentKey(topic.incarnation, 0)
    await node.append(batch(0, 1))
    assert (await node.append(batch(1, 2)), node.calls) == (new(1), [OPTIMISTIC])

    applicant = Applicant(AccessMode.EXCLUSIVE, None, "role", "exclusive", "exclusive", None)
    await run_sync(producers.acquire, incarnation=topic.incarnation, applicant=applicant)

    assert isinstance(await node.append(batch(2, 3)), TopicLeased)
    assert await run_sync(sequences, get_storage(), node.key) == [0, 1]


async def test_time_never_decreases_after_the_clock_is_set_back(node: Node) -> None:
    node.execute("UPDATE segment_batch SET appended_at = appended_at + '1 day'")
    large = encode_batch([Record("key", bytes(10_000), 4)], published_at_ms=0)
    assert (await node.append(large), node.calls) == (new(4), [CHECKED])
    assert await node.append(batch(5, 6)) == new(5)
    times = node.execute("SELECT appended_at FROM segment_batch ORDER BY base_offset").fetchall()
    assert times == sorted(times)


async def test_memory_is_bounded(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scalable.storage.postgres.optimistic.MAX_REMEMBERED", 1)
    await node.store(node.request(batch(0, 1), producer="q"))
    assert (await node.append(batch(4, 5)), node.calls) == (new(5), [CHECKED])


async def test_remembered_log_gets_timestamps_once_they_start(node: Node) -> None:
    async def store(*batches: bytes) -> tuple[list[int], list[str]]:
        results = await node.append(*batches)
        assert isinstance(results, list)
        return [result.timestamp_us for result in results], node.calls

    topic = [node.key.incarnation]
    node.execute("SELECT segment_start_stamps(%s, '{}')", topic)
    (first,), calls = await store(batch(4, 5))
    assert calls == [OPTIMISTIC, CHECKED]
    (second, third), calls = await store(batch(5, 6), batch(6, 7))
    assert (0 < first < second == third - 1, calls) == (True, [OPTIMISTIC])
    newest = "SELECT segment_microseconds(stamp) FROM segment_stamp WHERE incarnation = %s"
    assert node.execute(newest, topic).fetchall() == [(third,)]

    node.execute("BEGIN; SELECT segment_await_stamps(%s)", topic)
    assert isinstance(await node.append(batch(7, 8)), LogLocked)
    node.execute("COMMIT")
    await store(batch(7, 8))
    node.execute("SELECT segment_save_stamp(%s, now() + '1 h')", topic)  # The clock is then set back.
    ((ahead,),) = node.execute(newest, topic)
    assert await store(batch(8, 9)) == ([ahead + 1], [OPTIMISTIC, CHECKED])
