"""Queue claims, individual acknowledgements and the statistics that reflect them."""

from functools import partial
from threading import Barrier

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from scalable.domain.errors import (
    CursorReset,
    GenerationSuperseded,
    PositionInvalid,
    SegmentStoreMissing,
    SubscriptionNotFound,
)
from scalable.domain.keyspace import FULL_RANGE
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import ClaimResult, SegmentKey
from scalable.wire.records.batch import decode_batch
from tests.integration.storage.claim_model import HOUR, check_claims
from tests.support.pulsar_storage import example_count
from tests.support.storage import (
    append_batches,
    batch,
    create_store,
    delayed,
    fresh_key,
    get_backlog,
    get_cursor_incarnation,
    in_threads,
    new_store,
)

pytestmark = pytest.mark.core


def claim(
    storage: SegmentStorage,
    key: SegmentKey,
    *,
    session: str = "x",
    messages: int = 1_000,
    max_bytes: int = 10**9,
    lease: float = HOUR,
) -> ClaimResult:
    return storage.claim(
        key,
        subscription="s",
        consumer="c",
        session=session,
        max_messages=messages,
        max_bytes=max_bytes,
        lease_seconds=lease,
    )


def ranges(result: ClaimResult) -> list[tuple[int, int, int]]:
    """Return the claimed ranges as (first, end, deliveries)."""
    return [
        (first, end, deliveries) for claimed in result.batches for first, end, deliveries, _ in claimed.ranges
    ]


def filled_store(storage: SegmentStorage, number: int = 30, each: int = 10) -> SegmentKey:
    """Create a store with the cursor `s` and `number` messages."""
    key = new_store(storage, "s")
    for first in range(0, number, each):
        append_batches(storage, key, [batch(first, first + each)], producer="p")
    return key


@pytest.mark.sweep(rest="nightly")
@pytest.mark.slow
def test_shared_cursor_matches_reference_model(storage: SegmentStorage) -> None:
    @settings(max_examples=example_count(storage, 60), deadline=None, derandomize=True)
    @given(st.data())
    def history(data: st.DataObject) -> None:
        check_claims(storage, data)

    history()


def test_claim_respects_limits_and_returns_complete_batches(storage: SegmentStorage) -> None:
    key = filled_store(storage)
    result = claim(storage, key, messages=14)
    assert ranges(result) == [(0, 10, 1), (10, 14, 1)]
    for claimed in result.batches:
        found = [record.sequence for record in decode_batch(claimed.payload)]
        assert found == list(range(claimed.base_offset, claimed.base_offset + claimed.count))
    assert ranges(claim(storage, key, max_bytes=1)) == [(14, 20, 1)]
    assert ranges(claim(storage, key, messages=0)) == [(20, 21, 1)]


def test_concurrent_sessions_claim_distinct_messages(storage: SegmentStorage) -> None:
    key = filled_store(storage, 240)
    start = Barrier(4)

    def consumer(session: str) -> list[int]:
        start.wait(60)
        claimed: list[int] = []
        while found := ranges(claim(storage, key, session=session, messages=7)):
            claimed += [offset for first, end, _ in found for offset in range(first, end)]
            acknowledged = [(first, end) for first, end, _ in found]
            storage.acknowledge_ranges(key, subscription="s", generation=None, ranges=acknowledged)
        return claimed

    claimed = in_threads([partial(consumer, name) for name in "wxyz"])
    assert sorted(offset for one in claimed for offset in one) == list(range(240))
    assert storage.cursors(key)[0].position == 240


def test_redeliveries_come_before_new_messages(storage: SegmentStorage) -> None:
    key = filled_store(storage)
    assert ranges(claim(storage, key, messages=6, lease=0)) == [(0, 6, 1)]
    assert ranges(claim(storage, key, session="y", messages=8)) == [(0, 6, 2), (6, 8, 1)]
    storage.return_claims(key, subscription="s", session="y", ranges=[(3, 4)], delay_seconds=0)
    storage.return_claims(
        key, subscription="s", session="y", ranges=[(1, 2)], delay_seconds=0, count_delivery=False
    )
    storage.return_claims(key, subscription="s", session="y", ranges=[(5, 6)], delay_seconds=HOUR)
    assert ranges(claim(storage, key, session="z", messages=2)) == [(1, 2, 2), (3, 4, 3)]


def test_rest_of_partly_claimed_range_is_redelivered(storage: SegmentStorage) -> None:
    """A range that became due later must not move `due_floor` past the unclaimed remainder."""
    key = filled_store(storage, 10)
    claim(storage, key, messages=5)
    claim(storage, key, session="y", messages=5)
    storage.return_claims(key, subscription="s", session="x", ranges=None)
    storage.return_claims(key, subscription="s", session="y", ranges=None)
    found: list[int] = []
    while claimed := ranges(claim(storage, key, session="z", messages=1)):
        found += [offset for first, end, _ in claimed for offset in range(first, end)]
    assert found == list(range(10))


def test_only_the_claiming_session_can_renew_or_return(storage: SegmentStorage) -> None:
    key = filled_store(storage, 10)
    claim(storage, key, messages=4)
    assert storage.renew(key, subscription="s", session="y", lease_seconds=0) == 0
    assert storage.return_claims(key, subscription="s", session="y", ranges=[(0, 4)]) == 0
    assert ranges(claim(storage, key, session="y")) == [(4, 10, 1)]
    assert storage.renew(key, subscription="s", session="x", lease_seconds=0, ranges=[(2, 9)]) == 2
    assert ranges(claim(storage, key, session="y")) == [(2, 4, 2)]


def test_ack_is_accepted_after_lease_expires(storage: SegmentStorage) -> None:
    key = filled_store(storage, 10)
    claim(storage, key, lease=0)
    for _ in range(2):
        storage.acknowledge_ranges(key, subscription="s", generation=None, ranges=[(0, 9)])
    assert ranges(claim(storage, key, session="y")) == [(9, 10, 2)]


def test_delayed_batch_does_not_block_later_batches(storage: SegmentStorage) -> None:
    key = new_store(storage, "s")
    past = batch(4, 6, deliver_at_ms=1)
    append_batches(storage, key, [delayed(0, 2), batch(2, 4), past, delayed(6, 9)], producer="p")
    storage.terminate(key)
    result = claim(storage, key)
    assert ranges(result) == [(2, 4, 1), (4, 6, 1)]
    assert (result.at_end, result.drained) == (True, False)
    state = storage.acknowledge_ranges(key, subscription="s", generation=None, ranges=[(2, 6)])
    assert state.position == 0
    waiting = claim(storage, key)
    assert waiting.batches == ()
    assert waiting.next_due_seconds is not None
    assert waiting.next_due_seconds > HOUR
    assert get_backlog(storage, key, subscription="s") == 5
    storage.acknowledge_ranges(key, subscription="s", generation=None, ranges=[(0, 2), (6, 9)])
    done = claim(storage, key)
    assert (done.drained, done.next_due_seconds) == (True, None)


def test_stale_or_invalid_range_ack_changes_nothing(storage: SegmentStorage) -> None:
    key = filled_store(storage)
    storage.advance_generations(incarnation=key.incarnation, generations=[(KeyRange(key.segment_id), "s", 2)])
    with pytest.raises(GenerationSuperseded):
        storage.acknowledge_ranges(key, subscription="s", generation=1, ranges=[(0, 1)])
    for invalid in ((5, 5), (6, 5), (-1, 2), (29, 31)):
        with pytest.raises(PositionInvalid):
            storage.acknowledge_ranges(key, subscription="s", generation=2, ranges=[(0, 1), invalid])
    with pytest.raises(SubscriptionNotFound):
        storage.acknowledge_ranges(key, subscription="other", generation=None, ranges=[(0, 1)])
    incarnation = get_cursor_incarnation(storage, key)
    storage.seek(key, subscription="s", position=0)
    with pytest.raises(CursorReset):
        storage.acknowledge_ranges(
            key, subscription="s", generation=2, ranges=[(0, 1)], incarnation=incarnation
        )
    assert storage.cursors(key)[0].position == 0
    assert storage.cursors(key)[0].acknowledged == ()


def test_missing_cursor_or_store_raises(storage: SegmentStorage) -> None:
    for key, expected in ((new_store(storage), SubscriptionNotFound), (fresh_key(), SegmentStoreMissing)):
        for call in (
            lambda key=key: claim(storage, key),
            lambda key=key: storage.renew(key, subscription="s", session="x", lease_seconds=1),
            lambda key=key: storage.return_claims(key, subscription="s", session="x", ranges=None),
            lambda key=key: storage.skip_to(key, subscription="s", position=1),
        ):
            with pytest.raises(expected):
                call()
    assert storage.offsets_at(incarnation=fresh_key().incarnation, time_ms=0) == {}


def test_ack_far_past_the_frontier_is_rejected(storage: SegmentStorage) -> None:
    key = new_store(storage, "s")
    for first in (0, 600):
        append_batches(
            storage, key, [batch(number, number + 1) for number in range(first, first + 600)], producer="p"
        )
    with pytest.raises(PositionInvalid):
        storage.acknowledge_ranges(key, subscription="s", generation=None, ranges=[(1_199, 1_200)])
    storage.acknowledge_ranges(key, subscription="s", generation=None, ranges=[(900, 901)])
    assert storage.cursors(key)[0].acknowledged == ((900, 901),)
    assert get_backlog(storage, key, subscription="s") == 1_199


def test_trim_discards_claims_on_deleted_messages(storage: SegmentStorage) -> None:
    key = filled_store(storage)
    claim(storage, key, messages=15)
    storage.acknowledge_ranges(key, subscription="s", generation=None, ranges=[(3, 5), (12, 13)])
    storage.trim(key, before_offset=10, max_batches=5)
    assert get_backlog(storage, key, subscription="s") == 19
    assert ranges(claim(storage, key, session="y")) == [(15, 20, 1), (20, 30, 1)]
    assert storage.cursors(key)[0].position == 10


def test_large_backlog_is_fully_dispatched(storage: SegmentStorage) -> None:
    key = new_store(storage, "s")
    for first in range(0, 100_000, 5_000):
        append_batches(storage, key, [batch(first, first + 5_000)], producer="p")
    total = 0
    while found := ranges(claim(storage, key, messages=3_000)):
        total += sum(end - first for first, end, _ in found)
        odd = [(first + 1, end) for first, end, _ in found if end - first > 1]
        storage.acknowledge_ranges(key, subscription="s", generation=None, ranges=odd)
    assert total == 100_000
    assert 0 < get_backlog(storage, key, subscription="s") < 100


def test_offsets_by_time_are_monotonic(storage: SegmentStorage) -> None:
    key = filled_store(storage, 200)
    created = storage.stats(key).created_at_ms

    def offset_at(time_ms: int) -> int:
        return storage.offsets_at(incarnation=key.incarnation, time_ms=time_ms)[key.segment_id]

    assert offset_at(0) == offset_at(created) == 0
    assert offset_at(10**14) == 200
    found = [offset_at(created + step) for step in range(0, 5_000, 100)]
    assert found == sorted(found)
    assert set(found) <= set(range(0, 201, 10))
    assert storage.offsets_at(incarnation=key.incarnation, time_ms=10**14) == {0: 200}


def test_backlogs_include_every_cursor(storage: SegmentStorage) -> None:
    key = new_store(storage, "s", "s/t", "other")
    append_batches(storage, key, [batch(0, 10)], producer="p")
    storage.acknowledge(key, subscription="other", generation=0, position=4)
    storage.acknowledge_ranges(key, subscription="s", generation=None, ranges=[(1, 3)])
    found = {
        entry.subscription: (entry.position, entry.acknowledged, entry.backlog)
        for entry in storage.backlogs(incarnation=key.incarnation)
    }
    assert found == {"other": (4, 0, 6), "s": (0, 2, 8), "s/t": (0, 0, 10)}
    own = storage.backlogs(incarnation=key.incarnation, subscription="s")
    assert [(entry.segment_id, entry.subscription) for entry in own] == [(0, "s")]
    assert storage.backlogs(incarnation=fresh_key().incarnation) == []


def test_usage_reports_backlog_bytes_and_claims(storage: SegmentStorage) -> None:
    key = new_store(storage, "s", "s/t", "other")
    batches = [batch(first, first + 10) for first in (0, 10, 20)]
    append_batches(storage, key, batches, producer="p")
    sizes = [len(each) for each in batches]
    storage.acknowledge(key, subscription="other", generation=0, position=14)
    storage.acknowledge(key, subscription="s/t", generation=0, position=30)
    claim(storage, key, messages=7)
    claim(storage, key, messages=5, session="y", lease=-HOUR)  # Already expired.
    found = {each.subscription: each[2:6] for each in storage.usage(incarnation=key.incarnation)}
    assert found == {
        "s": (10, sum(sizes[1:]), 7, 12),
        "other": (10, sum(sizes[1:]), 0, 0),
        "s/t": (20, sizes[2], 0, 0),
    }
    own = storage.usage(incarnation=key.incarnation, subscription="s")
    assert [(each.segment_id, each.subscription) for each in own] == [(0, "s")]
    assert storage.sizes(incarnation=key.incarnation) == {0: sum(sizes)}
    storage.trim(key, before_offset=10, max_batches=10)
    (kept,) = {each[2:4] for each in storage.usage(incarnation=key.incarnation) if each.subscription == "s"}
    assert kept == (10, sum(sizes[1:]))
    assert storage.sizes(incarnation=key.incarnation) == {0: sum(sizes[1:])}


def test_empty_store_has_no_usage(storage: SegmentStorage) -> None:
    key = new_store(storage, "s")
    assert [each[2:7] for each in storage.usage(incarnation=key.incarnation)] == [(0, 0, 0, 0, 0)]
    assert storage.sizes(incarnation=key.incarnation) == {0: 0}
    assert {
        each.name: each.last_sequence for each in storage.producers(incarnation=key.incarnation, limit=10)
    } == {}


def test_last_sequences_include_inherited_producers(storage: SegmentStorage) -> None:
    key = new_store(storage)
    append_batches(storage, key, [batch(0, 10)], producer="a")
    append_batches(storage, key, [batch(0, 5)], producer="b")
    append_batches(storage, key, [batch(0, 3)], producer=None)
    child = SegmentKey(key.incarnation, 1)
    create_store(storage, child, hash_range=FULL_RANGE, subscriptions=())
    storage.terminate(key)
    append_batches(storage, child, [batch(5, 25)], producer="b")
    assert {
        each.name: each.last_sequence for each in storage.producers(incarnation=key.incarnation, limit=10)
    } == {"a": 9, "b": 24}
    assert {
        each.name: each.last_sequence for each in storage.producers(incarnation=key.incarnation, limit=1)
    } == {"a": 9}
