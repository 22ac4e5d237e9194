"""Storage stays fast while a long-running transaction blocks vacuum.

The tests count buffer pages, which do not depend on machine load.
"""

import json
import re
import time
from collections.abc import Iterator
from typing import Any

import pytest
from django.db import connections, transaction

from scalable.domain.keyspace import FULL_RANGE
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.metadata.db_schema import SQL_FILES
from scalable.services import transactions
from scalable.storage.postgres.appends import APPEND, group_parameters, validate_batches
from scalable.storage.postgres.base import CURSORS, to_json
from scalable.storage.postgres.cursors import ACKNOWLEDGE, ACKNOWLEDGE_RANGES, ADVANCE_GENERATIONS
from scalable.storage.postgres.log import READ
from scalable.storage.postgres.queue import CLAIM
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import AppendRequest, Claimant, ClaimRequest, SegmentKey
from tests.support.services.transactional_writes import commit, send_open
from tests.support.storage import append_batches, batch, create_store, fresh_key
from tests.support.topology import make_topic, read_all

pytestmark = pytest.mark.core

SECONDS = 30
EXPLAIN = "EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) "
# A row's (ctid, xmin) changes whenever the row is updated.
VERSIONS = """
SELECT (SELECT array_agg((c.ctid, c.xmin)::text) FROM segment_cursor c WHERE c.log_id = l.log_id)
    || (SELECT array_agg((b.ctid, b.xmin)::text ORDER BY base_offset) FROM segment_batch b
        WHERE b.log_id = l.log_id AND b.base_offset < %s)
    || (SELECT array_agg((m.ctid, m.xmin)::text) FROM segment_sequence m WHERE m.log_id = l.log_id)
    || (l.ctid, l.xmin)::text
FROM segment_log l WHERE l.incarnation = %s
"""
STABLE_OFFSET = "SELECT segment_stable_offset(l) FROM segment_log l WHERE incarnation = %(incarnation)s"
INDEX_ONLY = re.compile(r"CREATE FUNCTION (\w+)[^$]*SET enable_seqscan = off")
TABLES = ("log", "batch", "producer", "sequence", "cursor", "position", "pending")


@pytest.fixture
def storage(transactional_db: None) -> SegmentStorage:
    """These tests measure the database alone."""
    # The dead rows of earlier tests would decide when an index gains a level, which every insert then pays.
    with connections["default"].cursor() as cursor:
        cursor.execute(f"TRUNCATE {', '.join(f'segment_{name}' for name in TABLES)} CASCADE")
    return SegmentStorage()


@pytest.fixture
def old_snapshot(storage: SegmentStorage) -> Iterator[None]:
    """Block vacuum by holding a snapshot open for the duration of the test."""
    connection = connections.create_connection("default")
    with connection.cursor() as cursor:
        cursor.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        # The connection returns to the pool, so the setting must end with the transaction.
        cursor.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
        cursor.execute("SELECT count(*) FROM segment_log")
        yield
        cursor.execute("ROLLBACK")
    connection.close()


class Load:
    """A produce and consume workload on one segment that can measure the pages each query touches."""

    def __init__(self, storage: SegmentStorage) -> None:
        self.storage = storage
        self.key = fresh_key()
        self.sequence = 0
        create_store(storage, self.key, hash_range=FULL_RANGE, subscriptions=["s", "shared"])

    def step(self) -> None:
        append_batches(self.storage, self.key, [batch(self.sequence, self.sequence + 2)], producer="p")
        self.sequence += 2
        self.storage.acknowledge(self.key, subscription="s", generation=0, position=self.sequence)

    def share(self) -> None:
        """Claim and acknowledge messages, but leave the one at offset 0 pending."""
        claimed = self.storage.claim(
            self.key,
            subscription="shared",
            consumer="c",
            session="x",
            max_messages=10,
            max_bytes=10_000,
            lease_seconds=60,
        )
        found = [(first, end) for each in claimed.batches for first, end, *_ in each.ranges]
        for first, end in found:
            if first == 0:
                self.storage.return_claims(
                    self.key, subscription="shared", session="x", ranges=[(0, 1)], delay_seconds=3_600
                )
            self.storage.acknowledge_ranges(
                self.key, subscription="shared", generation=None, ranges=[(max(1, first), end)]
            )

    def _next(self) -> dict[str, Any]:
        sequence, self.sequence = self.sequence, self.sequence + 1
        batches = validate_batches(self.key.segment_id, [batch(sequence, sequence + 1)])
        request = AppendRequest(self.key.incarnation, batches, "p")
        return {**group_parameters([request], awaited=request), "wait": "never"}

    def pages_without_planning(self) -> dict[str, int]:
        """Measure twice, because autovacuum can invalidate a plan at any time, and planning reads pages."""
        first, second = self.pages(), self.pages()
        return {name: min(pages, second[name]) for name, pages in first.items()}

    def pages(self) -> dict[str, int]:
        names = {
            "incarnation": self.key.incarnation,
            "segment_id": self.key.segment_id,
            "hashes": [0, 65_535],
            "low": 0,
        }
        acknowledge = {
            "subscription": "s",
            "generation": 0,
            "cursor_incarnation": None,
            "position": self.sequence,
        }
        read = {
            "segment_ids": [names["segment_id"]],
            "offsets": [self.sequence - 1],
            "max_messages": [1],
            "max_bytes": 1,
            "max_batches": 1,
        }
        ranges = {"firsts": [1], "ends": [2], "max_ahead": 1_000}
        claimants = [Claimant("c", 10, ["x"], [10], [60])]
        request = ClaimRequest(self.key.incarnation, "shared", [self.key.segment_id], claimants, 10, 10_000)
        claim = {"requests": to_json([request]), "max_ranges": 1_000, "max_ahead": 1_000, "wait": True}
        return {
            "claim": _pages(CLAIM, {**names, **claim}),
            "acknowledge ranges": _pages(
                ACKNOWLEDGE_RANGES,
                {**names, **ranges, **acknowledge, "subscription": "shared", "generation": None},
            ),
            # Take the minimum, because a single append may extend the table or split an index page.
            "append": min(_pages(APPEND, {**names, **self._next()}) for _ in range(3)),
            "acknowledge": _pages(ACKNOWLEDGE, {**names, **acknowledge}),
            "cursor": _pages(CURSORS, {**names, "subscription": "s", "max_ranges": 9, "for_owner": False}),
            "read": _pages(READ, {**names, **read}),
        }


def _pages(statement: str, values: dict[str, Any]) -> int:
    with connections["default"].cursor() as cursor:
        cursor.execute(EXPLAIN + statement.replace(")b", ")s"), values)
        (explained,) = cursor.fetchone()
    plan = (json.loads(explained) if isinstance(explained, str) else explained)[0]["Plan"]
    return int(plan["Shared Hit Blocks"] + plan["Shared Read Blocks"])


def _versions(load: Load) -> list[str]:
    """Return the row versions of the log, its cursors, its sequences and its first batch."""
    with connections["default"].cursor() as cursor:
        cursor.execute(VERSIONS, [2, load.key.incarnation])
        (found,) = cursor.fetchone()
    return list(found)


def _analyze() -> None:
    """Update the planner statistics, as autovacuum would."""
    with connections["default"].cursor() as cursor:
        cursor.execute("ANALYZE " + ", ".join(f"segment_{name}" for name in TABLES))


@pytest.mark.nightly
@pytest.mark.slow
def test_query_cost_does_not_grow_with_dead_rows(storage: SegmentStorage, old_snapshot: None) -> None:
    load = Load(storage)
    for _ in range(100):
        load.step()
    baseline = load.pages_without_planning()
    until = time.perf_counter() + SECONDS
    while time.perf_counter() < until:
        load.step()
    final = load.pages_without_planning()
    assert {name: pages for name, pages in final.items() if pages > baseline[name] + 12} == {}


def test_query_cost_does_not_grow_with_deleted_cursors(storage: SegmentStorage, old_snapshot: None) -> None:
    """ANALYZE sees two live cursors, which makes a scan of the whole table look cheaper than its index."""
    with transaction.atomic():
        names = [f"s{number}" for number in range(12_000)]
        create_store(storage, fresh_key(), hash_range=FULL_RANGE, subscriptions=names)
        transaction.set_rollback(True)
    load = Load(storage)
    for _ in range(100):
        load.step()
    baseline = load.pages_without_planning()
    _analyze()
    final = load.pages_without_planning()
    assert {name: pages for name, pages in final.items() if pages > baseline[name] + 25} == {}


@pytest.mark.nightly
@pytest.mark.django_db(transaction=True)
def test_stable_offset_lookup_skips_ended_transactions(old_snapshot: None) -> None:
    topic = make_topic("ledger", segments=1)
    values = {"incarnation": topic.incarnation}
    for number in range(400):
        commit(send_open(topic, range(number, number + 1)))
    running = send_open(topic, range(400, 401))
    before = min(_pages(STABLE_OFFSET, values) for _ in range(2))
    transactions.delete_expired()
    assert min(_pages(STABLE_OFFSET, values) for _ in range(2)) < before
    assert len(read_all(topic)) == 400
    commit(running)
    assert len(read_all(topic)) == 401


def test_fencing_cost_is_linear_although_statistics_show_no_cursors(storage: SegmentStorage) -> None:
    names, key = [f"s{number}" for number in range(500)], fresh_key()
    with transaction.atomic():
        create_store(storage, key, hash_range=FULL_RANGE, subscriptions=names)
        transaction.set_rollback(True)
    _analyze()
    create_store(storage, key, hash_range=FULL_RANGE, subscriptions=names)
    values = {
        "incarnation": key.incarnation,
        "segment_ids": [key.segment_id] * 500,
        "names": names,
        "hash_starts": [0] * 500,
        "generations": [1] * 500,
    }
    assert _pages(ADVANCE_GENERATIONS, values) < 50 * len(names)
    assert {cursor.generation for cursor in storage.cursors(key)} == {1}


def test_hot_functions_disable_sequential_scans(storage: SegmentStorage) -> None:
    expected = {name for path in SQL_FILES for name in INDEX_ONLY.findall(path.read_text())}
    with connections["default"].cursor() as cursor:
        cursor.execute(
            "SELECT proname FROM pg_proc WHERE proname = ANY(%s) AND 'enable_seqscan=off' = ANY(proconfig)",
            [list(expected)],
        )
        assert {name for (name,) in cursor.fetchall()} == expected
    assert "segment_claim" in expected


def test_appends_and_acks_update_no_rows(storage: SegmentStorage) -> None:
    load = Load(storage)
    load.step()
    before = _versions(load)
    for _ in range(20):
        load.step()
    assert _versions(load) == before
    storage.advance_generations(
        incarnation=load.key.incarnation, generations=[(KeyRange(load.key.segment_id), "s", 1)]
    )
    assert _versions(load) != before


@pytest.mark.nightly
@pytest.mark.slow
def test_queries_use_indexes_despite_misleading_statistics(
    storage: SegmentStorage, old_snapshot: None
) -> None:
    """ANALYZE sees only a few live rows, although the tables hold many pages of dead ones."""
    load = Load(storage)
    for _ in range(100):
        load.step()
        load.share()
    baseline = load.pages_without_planning()
    for _ in range(1_200):
        load.step()
        load.share()
    storage.trim(load.key, before_offset=load.sequence - 2, max_batches=10_000)
    _analyze()
    load.pages()  # Replan and discard the trimmed ranges.
    load.step()
    final = load.pages_without_planning()
    # A full scan adds at least 40 pages. Passing a few dead rows adds about 12.
    assert {name: pages for name, pages in final.items() if pages > baseline[name] + 25} == {}


def test_queries_on_long_log_touch_few_pages(storage: SegmentStorage) -> None:
    load = Load(storage)
    key: SegmentKey = load.key
    for first in range(0, 2_000, 100):
        append_batches(
            storage, key, [batch(number, number + 1) for number in range(first, first + 100)], producer="p"
        )
    load.sequence = 2_000
    pages = load.pages_without_planning()
    assert max(pages[name] for name in ("append", "acknowledge", "cursor", "read")) < 60
