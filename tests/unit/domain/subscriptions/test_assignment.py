"""Segment readability and consumer assignment."""

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import product
from random import Random

from hypothesis import given
from hypothesis import strategies as st

from scalable.domain.subscriptions.assignment import (
    assign,
    assignable,
    parent_owners,
)
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.topics import Layout
from tests.support.layouts import initial, merge, random_step, split
from tests.unit.domain.subscriptions.oracle import fewest_moves

NAMES = [f"c{number}" for number in range(12)]


def spread(owners: Mapping[int, str], consumers: Sequence[str]) -> int:
    counts = Counter(owners.values())
    held = [counts[name] for name in consumers]
    return max(held) - min(held)


def moves(before: Mapping[int, str], after: Mapping[int, str], consumers: Sequence[str]) -> int:
    live = set(consumers)
    return sum(before.get(key) in live and before[key] != owner for key, owner in after.items())


# Assignable segments.


def test_children_wait_until_their_parent_is_drained() -> None:
    layout = split(initial(4), 0)
    assert set(assignable(layout, [])) == {0, 1, 2, 3}
    assert set(assignable(layout, [0])) == {1, 2, 3, 4, 5}


def test_assignable_segments_are_in_range_order() -> None:
    layout = split(initial(2), 0)
    assert assignable(layout, [0]) == (2, 3, 1)
    assert assignable(split(layout, 1), []) == (0, 1)


def test_no_generation_is_skipped() -> None:
    """A sealed middle segment waits for its own ancestor, and is read before its children."""
    layout = split(split(initial(1), 0), 1)
    for drained, expected in (([], (0,)), ([0], (1, 2)), ([0, 1], (3, 4, 2)), ([0, 1, 2], (3, 4, 2))):
        assert assignable(layout, drained) == expected


def test_undrained_grandparent_blocks_descendants() -> None:
    layout = split(split(initial(1), 0), 1)
    assert assignable(layout, [1]) == (0,)

    layout = merge(initial(2), 0, 1)
    assert assignable(layout, []) == (0, 1)
    assert assignable(layout, [0]) == (1,)
    assert assignable(layout, [0, 1]) == (2,)


def test_earliest_subscription_reads_history_in_order() -> None:
    layout = merge(split(split(initial(1), 0), 2), 1, 3)
    read: list[int] = []
    while sealed := [key for key in assignable(layout, read) if not layout.get(key).is_active]:
        assert layout.ancestors(sealed[0]) <= set(read)
        read.append(sealed[0])
    assert {*read, *assignable(layout, read)} == set(layout.segments)


def test_pruned_ancestors_count_as_drained() -> None:
    layout = split(initial(1), 0).prune(0)
    assert assignable(layout, []) == (1, 2)


def test_an_active_segment_cannot_be_drained() -> None:
    assert assignable(initial(2), [0, 1, 99]) == (0, 1)


def test_seeking_back_blocks_descendants_again() -> None:
    layout = split(split(initial(1), 0), 1)
    assert assignable(layout, [0, 1]) == (3, 4, 2)
    assert assignable(layout, []) == (0,)


@given(st.integers(0, 2**32), st.integers(1, 40), st.data())
def test_segment_is_assignable_only_when_ancestors_are_drained(
    seed: int, steps: int, data: st.DataObject
) -> None:
    random, layout = Random(seed), Layout.initial(2, 0)
    for step in range(1, steps + 1):
        layout = random_step(layout, random, step)
    sealed = sorted(segment.segment_id for segment in layout.segments.values() if not segment.is_active)
    drained = data.draw(st.sets(st.sampled_from(sealed))) if sealed else set()
    open_ids = set(assignable(layout, drained))
    for segment_id in layout.segments:
        opened = segment_id not in drained and layout.ancestors(segment_id) <= drained
        assert (segment_id in open_ids) == opened


# Assignment.


def test_one_consumer_reads_everything() -> None:
    assert assign([0, 1, 2, 3], ["consumer-1"], {}) == dict.fromkeys(range(4), "consumer-1")


def test_two_consumers_take_turns() -> None:
    owners = assign([0, 1, 2, 3], ["consumer-2", "consumer-1"], {})
    assert owners == {0: "consumer-1", 1: "consumer-2", 2: "consumer-1", 3: "consumer-2"}


def test_no_consumers_means_no_assignments() -> None:
    assert assign([0, 1], [], {0: "gone"}) == {}


def test_surplus_consumers_get_no_segment() -> None:
    assert assign([7, 3], ["c", "a", "b"], {}) == {7: "a", 3: "b"}


@given(st.lists(st.integers(0, 500), unique=True), st.sets(st.sampled_from(NAMES), min_size=1))
def test_initial_assignment_is_round_robin(segment_ids: list[int], consumers: set[str]) -> None:
    names = sorted(consumers)
    expected = {key: names[turn % len(names)] for turn, key in enumerate(segment_ids)}
    assert assign(segment_ids, consumers, {}) == expected


@given(
    st.integers(0, 6),
    st.sets(st.sampled_from("abc"), min_size=1),
    st.dictionaries(st.integers(0, 7), st.sampled_from("abcd")),
)
def test_assignment_minimizes_moves(count: int, consumers: set[str], before: dict[int, str]) -> None:
    """Compare against a brute-force search of all balanced assignments."""
    segment_ids, names = list(range(count)), sorted(consumers)
    even = (
        dict(zip(segment_ids, choice, strict=True))
        for choice in product(names, repeat=count)
        if max(Counter(choice)[name] for name in names) - min(Counter(choice)[name] for name in names) <= 1
    )
    fewest = min(moves(before, after, names) for after in even)
    after = assign(segment_ids, names, before)
    assert moves(before, after, names) == fewest == fewest_moves(segment_ids, names, before)


segment_lists = st.lists(st.integers(0, 60), unique=True, max_size=60)
consumer_sets = st.sets(st.sampled_from(NAMES), min_size=1)
owner_maps = st.dictionaries(st.integers(0, 60), st.sampled_from([*NAMES, "gone"]))


@given(segment_lists, consumer_sets, owner_maps, owner_maps)
def test_assignment_is_complete_balanced_minimal_and_stable(
    segment_ids: list[int], consumers: set[str], before: dict[int, str], preferred: dict[int, str]
) -> None:
    names = sorted(consumers)
    after = assign(segment_ids, names, before, preferred)
    assert set(after) == set(segment_ids)
    assert set(after.values()) <= consumers
    assert spread(after, names) <= 1
    assert moves(before, after, names) == fewest_moves(segment_ids, names, before)
    assert assign(segment_ids, reversed_twice(names), after, preferred) == after
    assert assign(segment_ids, names, before, preferred) == after


def reversed_twice(names: list[str]) -> list[str]:
    """Return the same consumers, reordered and duplicated."""
    return [*reversed(names), *names]


def test_joins_and_leaves_keep_balance_with_minimal_moves() -> None:
    segment_ids, owners = list(range(8)), dict[int, str]()
    for count in (1, 2, 3, 4, 5, 6, 7, 6, 5, 4, 3, 2, 1):
        consumers, before = NAMES[:count], owners
        owners = assign(segment_ids, consumers, before)
        assert spread(owners, consumers) <= 1
        assert moves(before, owners, consumers) == fewest_moves(segment_ids, consumers, before)


def test_returning_consumer_gets_its_share_with_minimal_moves() -> None:
    before = assign(list(range(8)), ["a", "b", "c"], {})
    without = assign(list(range(8)), ["b", "c"], before)
    back = assign(list(range(8)), ["a", "b", "c"], without)
    assert Counter(back.values()) == {"a": 2, "b": 3, "c": 3}
    assert moves(without, back, ["a", "b", "c"]) == 2


def test_drained_parents_do_not_affect_balance() -> None:
    layout = split(split(split(initial(1), 0), 1), 2)
    open_ids = assignable(layout, [0, 1, 2])
    consumers = ["a", "b", "c", "d", "e"]
    owners = assign(open_ids, consumers, {0: "a", 1: "b", 2: "c"})
    assert set(owners) == {3, 4, 5, 6}
    assert sorted(owners.values()) == ["a", "b", "c", "d"]


def test_children_stay_with_parent_owner() -> None:
    layout = split(initial(2), 1)
    before = {0: "a", 1: "b"}
    open_ids = assignable(layout, [1])
    keys = list(map(KeyRange, open_ids))
    held = {KeyRange(segment_id): name for segment_id, name in before.items()}
    preferred = parent_owners(layout, keys, held)
    assert preferred == {KeyRange(2): "b", KeyRange(3): "b"}
    owners = assign(keys, ["a", "b"], held, preferred)
    assert owners == {KeyRange(0): "a", KeyRange(2): "b", KeyRange(3): "b"}


def test_segments_that_prefer_another_owner_move_first() -> None:
    owners = assign([0, 1, 2, 3], ["a", "b"], dict.fromkeys(range(4), "a"), {0: "b", 1: "b"})
    assert owners == {0: "b", 1: "b", 2: "a", 3: "a"}


def test_balance_and_stickiness_override_preferences() -> None:
    before = {0: "a", 1: "b"}
    owners = assign([0, 1, 2, 3], ["a", "b"], before, {0: "b", 2: "b", 3: "b"})
    assert owners == {0: "a", 1: "b", 2: "b", 3: "a"}


def test_merged_child_prefers_first_owned_parent() -> None:
    layout = merge(initial(3), 1, 0, 2)
    held = {KeyRange(0): "a", KeyRange(2): "c"}
    assert parent_owners(layout, [KeyRange(3)], held) == {KeyRange(3): "a"}
    assert parent_owners(layout, [KeyRange(0), KeyRange(3)], {}) == {}


def test_assignment_scales_to_65536_segments_and_10000_consumers() -> None:
    """A quadratic algorithm would exceed the test timeout."""
    consumers = [f"c{number}" for number in range(10_000)]
    owners = assign(range(65_536), consumers, {})
    after = assign(range(65_536), consumers[1:], owners)
    assert moves(owners, after, consumers[1:]) == 0
    assert spread(after, consumers[1:]) <= 1


def test_consumer_that_returns_gets_its_keys_again() -> None:
    keys = list(range(4))
    before = assign(keys, ["alice", "bob"], assign(keys, ["alice"], {}))

    assert assign(keys, ["alice", "bob"], assign(keys, ["bob"], before)) == before
