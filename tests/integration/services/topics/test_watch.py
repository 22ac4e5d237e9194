"""Incremental reads of a topic's topology match full reads."""

import random

import msgspec
import pytest
from django.db import transaction

from scalable.domain.errors import ScalableError
from scalable.domain.keyspace import MAX_PARTS
from scalable.domain.topics import Layout
from scalable.metadata import topics as topic_metadata
from scalable.services.operations import requests as operation_requests
from scalable.services.topics import lifecycle as topics
from scalable.services.topics import watch
from scalable.services.topics.watch import Topology
from tests.support.topology import make_topic

STEPS = 60


def random_change(layout: Layout, rng: random.Random) -> Layout:
    """Apply a random split, merge or prune. An invalid choice leaves the layout unchanged."""
    kind, active = rng.choice(["split", "merge", "prune"]), layout.active
    index = rng.randrange(len(active))
    try:
        if kind == "prune":
            return layout.prune(rng.choice(sorted(layout.segments)))
        if kind == "split":
            plan = layout.plan_split(active[index].segment_id)
        else:
            plan = layout.plan_merge([segment.segment_id for segment in active[index : index + 2]])
    except ScalableError:
        return layout
    return layout.reserve(plan).apply(plan, now_ms=1_700_000_000_000)


def read(incarnation: int, known: Topology | None = None, *, detail: bool = False) -> Topology:
    state = watch.topology(incarnation=incarnation, known=known, detail=detail)
    assert state is not None
    return state


@pytest.mark.nightly
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("seed", range(4))
def test_incremental_read_matches_full_read(seed: int) -> None:
    rng = random.Random(seed)
    topic = make_topic(segments=4)
    known = read(topic.incarnation)
    for _ in range(STEPS):
        for _ in range(rng.choice([1, 1, 1, 3])):  # a watcher may miss some states
            with transaction.atomic():
                locked = topic_metadata.lock(topic.name)
                topic_metadata.write_layout(locked, random_change(locked.layout, rng))
                topic_metadata.increment_revision(topic.incarnation)
        known = read(topic.incarnation, known)
        fresh = read(topic.incarnation)
        assert known == fresh
        assert list(known.segments) == list(fresh.segments)
    assert known.epoch > STEPS / 3


@pytest.mark.django_db(transaction=True)
def test_a_deleted_topic_has_no_state() -> None:
    topic = make_topic()
    known = read(topic.incarnation)
    topics.delete_topic(name=topic.name, actor="test")
    assert watch.topology(incarnation=topic.incarnation, known=known) is None
    assert watch.topology(incarnation=topic.incarnation, detail=True) is None


@pytest.mark.django_db(transaction=True)
def test_detail_stays_small_for_wide_splits() -> None:
    topic = make_topic(segments=1)
    boundaries = range(1, MAX_PARTS)
    operation_requests.request_split(name=topic.name, segment_id=0, boundaries=boundaries, actor="test")
    detail = read(topic.incarnation, detail=True).detail
    assert detail is not None
    assert len(msgspec.json.encode(detail)) < 10_000
