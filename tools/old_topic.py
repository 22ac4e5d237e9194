"""Give a topic the history of months of splits and merges in seconds, for tests, benchmarks and soaks."""

import random
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import islice, pairwise
from typing import NamedTuple, TypeVar

from django.db import connection, transaction

from scalable.domain.keyspace import key_hash, segment_hash
from scalable.domain.names import TopicName
from scalable.domain.topics import Layout, LayoutChange, Segment
from scalable.metadata import topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.topics import TopicRecord
from scalable.services.subscriptions.reconcile import reconcile_subscriptions
from scalable.storage.registry import get_storage
from scalable.storage.types import AppendRequest, NewBatch, NewStore
from scalable.wire.records.batch import Record, encode_batch
from scalable.wire.records.header import check_batch

T = TypeVar("T")
KEYS = tuple(f"old-{number}" for number in range(500))
BATCHES_PER_APPEND = 32


class OldTopic(NamedTuple):
    """A topic, and the messages of its sealed segments in the order in which they were stored."""

    topic: TopicRecord
    records: list[Record]

    @property
    def name(self) -> TopicName:
        return self.topic.name


def add_history(
    name: TopicName,
    *,
    segments: int,
    messages_per_segment: int = 2,
    make_value: Callable[[str, int], bytes] = lambda _, number: b"%d" % number,
) -> OldTopic:
    """Split and merge an idle topic in turn, until it retains at least `segments` segments.

    The number of active segments stays the same, and they stay empty. The changes are pseudo-random, so a
    larger topic begins with the history of a smaller one. Watchers are not notified.

    Args:
        name: An existing topic. Its subscriptions get the whole history as their backlog.
        segments: The number of active and sealed segments to reach.
        messages_per_segment: The size of each sealed segment's only batch.
        make_value: Returns the value of a key's nth message, counted from 0. By default, it is that number.
    """
    with transaction.atomic():
        topic = topics.lock_incarnation(topics.read(name).incarnation)
        layout = grow_layout(topic.layout, segments=segments, now_ms=milliseconds(database_now()))
        topics.write_layout(topic, layout)
        cursors = topics.list_subscription_names(topic.incarnation)
        stores = [NewStore(key, each.hash_range, cursors) for key, each in layout.segments.items()]
        get_storage().create(incarnation=topic.incarnation, stores=stores)
        sealed = [each for each in layout.segments.values() if each.sealed_epoch > topic.epoch]
        batches = list(_make_batches(sealed, messages_per_segment, make_value))
        _append(topic, batches)
        _terminate(topic, [each.segment_id for each in sealed])
    reconcile_subscriptions(topic_id=topic.incarnation)
    return OldTopic(topics.read(name), [record for _, records in batches for record in records])


def grow_layout(layout: Layout, *, segments: int, now_ms: int = 0) -> Layout:
    """Return the layout of `add_history`, without a database."""
    rng, retained = random.Random(0), dict(layout.segments)
    while len(retained) < segments:
        for plan in _plan_split, _plan_merge:
            # `apply` copies the segments, so give it only the active ones.
            layout = replace(layout, segments={each.segment_id: each for each in layout.active})
            layout = layout.apply(plan(layout, rng), now_ms)
            retained.update(layout.segments)
    layout = replace(layout, segments=retained)
    layout.check()
    return layout


def _plan_split(layout: Layout, rng: random.Random) -> LayoutChange:
    widest = sorted(layout.active, key=lambda each: -each.hash_range.size)
    parent = _choose_early(widest, rng)
    boundary = parent.hash_range.start + int(parent.hash_range.size * rng.uniform(0.3, 0.7))
    return layout.plan_split(parent.segment_id, [boundary])


def _plan_merge(layout: Layout, rng: random.Random) -> LayoutChange:
    narrowest = sorted(pairwise(layout.active), key=lambda pair: sum(each.hash_range.size for each in pair))
    return layout.plan_merge([each.segment_id for each in _choose_early(narrowest, rng)])


def _choose_early(ranked: Sequence[T], rng: random.Random) -> T:
    """Choose from the first quarter, so that the ranges vary but stay wide enough to have keys."""
    return rng.choice(ranked[: len(ranked) // 4 + 1])


def _make_batches(
    segments: Sequence[Segment], size: int, make_value: Callable[[str, int], bytes]
) -> Iterator[tuple[Segment, list[Record]]]:
    hashes, keys = zip(*sorted((segment_hash(key_hash(key)), key) for key in KEYS), strict=True)
    rng, counts = random.Random(0), Counter[str]()
    for segment in segments:
        routed = keys[
            bisect_left(hashes, segment.hash_range.start) : bisect_right(hashes, segment.hash_range.end)
        ]
        records = []
        for key in rng.choices(routed, k=size if routed else 0):
            records.append(Record(key=key, value=make_value(key, counts[key])))
            counts[key] += 1
        if records:
            yield segment, records


def _append(topic: TopicRecord, batches: Sequence[tuple[Segment, list[Record]]]) -> None:
    encoded = (_encode(segment, records) for segment, records in batches)
    while group := list(islice(encoded, BATCHES_PER_APPEND)):
        (outcome,) = get_storage().append_group([AppendRequest(topic.incarnation, group)], wait="fully")
        if isinstance(outcome, Exception):
            raise outcome
        # As in a real history, a segment is sealed before the much later messages arrive.
        _terminate(topic, [each.segment_id for each in group])


def _terminate(topic: TopicRecord, segment_ids: list[int]) -> None:
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT count(segment_terminate(%s, id)) FROM unnest(%s::bigint[]) AS id",
            [topic.incarnation, segment_ids],
        )


def _encode(segment: Segment, records: Sequence[Record]) -> NewBatch:
    payload = encode_batch(records, published_at_ms=segment.sealed_at_ms)
    return NewBatch(segment.segment_id, payload, check_batch(payload))
