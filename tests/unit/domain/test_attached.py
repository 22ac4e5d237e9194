"""Pure rules for the topics of attached clusters."""

import pytest
from msgspec.structs import replace

from scalable.domain.attached.topics import (
    ZERO_TRUSTED_AFTER_MS,
    Observation,
    RemoteLayout,
    RemoteRates,
    RemoteSegment,
    RemoteStats,
    disable_autoscaler,
    is_same_topic,
    observe,
    restore_autoscaler,
)
from scalable.domain.topics import Layout


def split_and_pruned(created_at_ms: int) -> Layout:
    layout = Layout.initial(1, created_at_ms)
    return layout.apply(layout.plan_split(0), created_at_ms + 1).prune(0)


@pytest.mark.parametrize(
    ("first", "second", "expected"),
    [
        (Layout.initial(1, 10), split_and_pruned(10), True),
        (Layout.initial(1, 10), Layout.initial(1, 20), False),
        (split_and_pruned(10), Layout.initial(1, 20), False),
        (split_and_pruned(10), split_and_pruned(20), False),
    ],
)
def test_recreation_differs_from_an_outdated_layout(first: Layout, second: Layout, expected: bool) -> None:
    assert is_same_topic(first, second) == is_same_topic(second, first) == expected


def test_restoring_keeps_an_operators_edits() -> None:
    saved = {"enabled": True, "maxSegments": 4}
    assert restore_autoscaler(disable_autoscaler({"maxSegments": 9}), saved) == saved | {"maxSegments": 9}
    assert restore_autoscaler(disable_autoscaler({"maxSegments": 9}), None) == {"maxSegments": 9}
    assert restore_autoscaler(None, saved) is None


def test_growing_topic_without_a_rate_has_unknown_rates() -> None:
    stats = RemoteStats(layout=RemoteLayout({0: RemoteSegment(RemoteRates(), "b")}))
    observation, known = Observation(), []
    for step, size_bytes in enumerate((0, 0, 500, 500), start=1):
        stats = replace(stats, storage_size=size_bytes)
        at_ms = step * ZERO_TRUSTED_AFTER_MS
        observation = observe(stats, Layout.initial(1, 0), previous=observation, at_ms=at_ms)
        known.append(observation.rates is not None)
    assert known == [False, True, False, True]


def test_zero_rate_is_unknown_until_it_has_lasted() -> None:
    busy, idle, unowned = (
        RemoteSegment(RemoteRates(5), "b"),
        RemoteSegment(RemoteRates(), "b"),
        RemoteSegment(RemoteRates(5)),
    )
    stats = RemoteStats(layout=RemoteLayout({0: busy, 1: idle, 2: unowned}))
    observation, known = Observation(), []
    for at_ms in (1, ZERO_TRUSTED_AFTER_MS, ZERO_TRUSTED_AFTER_MS + 1):
        observation = observe(stats, Layout.initial(4, 0), previous=observation, at_ms=at_ms)
        known.append(list(observation.loads))
    assert known == [[0], [0], [0, 1]]
