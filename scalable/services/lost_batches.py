"""List and skip the batches of a topic whose payloads Pulsar has lost.

Each call asks Pulsar itself instead of trusting the sweep's last result, and stops after `PAGE_SECONDS`.
"""

from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic
from typing import NamedTuple

from django.db import transaction

from scalable.domain.names import TopicName
from scalable.metadata import subscriptions
from scalable.services import audit, segments, storage
from scalable.services.subscriptions.reconcile import reconcile_subscriptions
from scalable.storage.pulsar import catalog, losses
from scalable.storage.pulsar.ledgers import NO_LEDGERS, START, Gap
from scalable.storage.pulsar.losses import Loss, LostBatch
from scalable.storage.pulsar.namespace import StorageNamespace
from scalable.storage.types import SegmentKey
from scalable.utils.threads import release_before_waiting

PAGE_SECONDS = 5.0
MAX_PAGE_SEGMENTS = 1_000
BATCHES_PER_TRANSACTION = 100
"""Few enough that the segment's appends and acknowledgements hardly wait."""
PROBLEM = "Pulsar has lost the payloads."


class Page(NamedTuple):
    """The losses by segment id. Unless `next_segment_id` is None, another call must continue there."""

    losses: dict[int, Loss]
    next_segment_id: int | None


class _Segment(NamedTuple):
    key: SegmentKey
    pulsar_topic: str
    gaps: Sequence[Gap]


class _Result(NamedTuple):
    loss: Loss | None
    is_finished: bool = True


def list_lost_batches(*, name: TopicName, from_segment_id: int = 0) -> Page:
    """Return what `skip_lost_batches` would drop. Raises TopicNotFound or Pulsar's errors."""
    return _visit_segments(subscriptions.get_incarnation(name), from_segment_id, _measure)


def skip_lost_batches(*, name: TopicName, from_segment_id: int = 0) -> Page:
    """Hide the lost batches, and return what this call has dropped. Raises as `list_lost_batches` does."""
    return _visit_segments(subscriptions.get_incarnation(name), from_segment_id, partial(_skip, name))


def _visit_segments(
    incarnation: int, from_segment_id: int, visit: Callable[[_Segment, float], _Result]
) -> Page:
    pulsar_topics = catalog.list_segment_topics(incarnation, from_segment_id, limit=MAX_PAGE_SEGMENTS + 1)
    segment_losses: dict[int, Loss] = {}
    if not pulsar_topics:
        return Page(segment_losses, None)

    deadline = monotonic() + PAGE_SECONDS
    with storage.open_namespace() as namespace:
        for index, (segment_id, pulsar_topic) in enumerate(pulsar_topics.items()):
            if index == MAX_PAGE_SEGMENTS or (index and monotonic() >= deadline):
                return Page(segment_losses, segment_id)

            gaps = _find_gaps(namespace, pulsar_topic)
            result = visit(_Segment(SegmentKey(incarnation, segment_id), pulsar_topic, gaps), deadline)
            if result.loss:
                segment_losses[segment_id] = result.loss
            if not result.is_finished:
                return Page(segment_losses, segment_id)
    return Page(segment_losses, None)


def _find_gaps(namespace: StorageNamespace, pulsar_topic: str) -> list[Gap]:
    referenced_end = losses.read_referenced_end(pulsar_topic)
    if referenced_end is None:
        return []

    release_before_waiting()
    ledgers = namespace.read_ledgers(pulsar_topic) or NO_LEDGERS
    return ledgers.find_gaps(referenced_end)


def _measure(segment: _Segment, deadline: float) -> _Result:
    return _Result(losses.measure(segment.pulsar_topic, segment.gaps))


def _skip(name: TopicName, segment: _Segment, deadline: float) -> _Result:
    list_from = partial(
        losses.list_batches, segment.pulsar_topic, segment.gaps, limit=BATCHES_PER_TRANSACTION
    )
    skipped: list[LostBatch] = []

    remaining = list_from(start=START)
    while remaining:
        skipped += _hide(name, segment.key, remaining)
        ledger_id, entry_id = remaining[-1].position
        remaining = list_from(start=(ledger_id, entry_id + 1))
        if monotonic() >= deadline:
            break

    if not remaining:
        losses.record(segment.pulsar_topic, None)
    if skipped:
        reconcile_subscriptions(topic_id=segment.key.incarnation)  # A sealed segment may now be drained.
    return _Result(_sum_up(skipped) if skipped else None, is_finished=not remaining)


@transaction.atomic
def _hide(name: TopicName, key: SegmentKey, batches: Sequence[LostBatch]) -> list[LostBatch]:
    unreadable = [segments.Unreadable(batch.base_offset, batch.messages, batch.origin) for batch in batches]
    hidden_offsets = segments.hide_batches(key, unreadable, problem=PROBLEM)
    hidden = [batch for batch in batches if batch.base_offset in hidden_offsets]

    if hidden:
        loss = _sum_up(hidden)
        details = {
            "segmentId": key.segment_id,
            "firstOffset": loss.first_offset,
            "endOffset": loss.end_offset,
            "messages": loss.messages,
        }
        audit.record("topic.skip_lost_batches", name, before=details)
    return hidden


def _sum_up(batches: Sequence[LostBatch]) -> Loss:
    return Loss(
        batches=len(batches),
        messages=sum(batch.messages for batch in batches),
        first_offset=min(batch.base_offset for batch in batches),
        end_offset=max(batch.base_offset + batch.messages for batch in batches),
    )
