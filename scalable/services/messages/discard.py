"""Give up dead letters: no redrive publishes them, and retention may delete them.

The subscription `DISCARDED` acknowledges them, so a repeated or concurrent request discards each only once.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping
from typing import NamedTuple

from django.db import transaction

from scalable.domain.access import SYSTEM_ROLE, Subject
from scalable.domain.errors import InvalidParameter, PositionInvalid
from scalable.domain.names import TopicName
from scalable.domain.ranges import Ranges, intersect_ranges, merge_ranges, subtract_ranges
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.dead_letters import DISCARDED, REDRIVE_PREFIX, records_redrives
from scalable.metadata import subscriptions, topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.dead_letters import find_sources, read_handlers
from scalable.metadata.stats_schedule import schedule_measurement_on_commit
from scalable.services import audit
from scalable.services.messages.browse import Filters, browse
from scalable.services.messages.search import Search
from scalable.services.subscriptions.dead_letters import count_unhandled, read_unhandled
from scalable.services.subscriptions.failed_messages import recognize_topic
from scalable.services.subscriptions.lifecycle import create_subscription
from scalable.storage.registry import get_storage
from scalable.storage.types import MAX_UNACKNOWLEDGED_RANGES, SegmentKey

MAX_MESSAGES = 1_000
"""The most dead letters that one request selects or searches for."""
RECOGNIZE_SECONDS = 10

LetterIds = Collection[tuple[int, int]]
"""Segment ids with offsets."""


class DiscardResult(NamedTuple):
    """`remaining` counts the dead letters that a discard by reason has yet to search, from `cursor` on."""

    discarded: int
    before_ms: int
    remaining: int = 0
    cursor: str | None = None


def discard(
    *,
    name: TopicName,
    reason: str | None = None,
    before_ms: int | None = None,
    cursor: str | None = None,
    preview: bool = False,
    subject: Subject | None = None,
) -> DiscardResult:
    """Discard the dead letters that were stored before `before_ms` (default: now). A `preview` only counts.

    With a `reason`, this searches one page. Raises TopicNotFound, InvalidParameter or an error of `browse`.
    """
    incarnation = _find_topic(name)
    if before_ms is None:
        before_ms = milliseconds(database_now()) + 1

    if reason is None:
        ends = get_storage().offsets_at(incarnation=incarnation, time_ms=before_ms, kept=True)
        offsets = {segment_id: ((0, end),) for segment_id, end in ends.items() if end}
        return DiscardResult(_discard(name, incarnation, offsets, {}, preview=preview), before_ms)

    page = browse(
        name=name,
        filters=Filters(until_ms=before_ms),
        search=Search(reason=reason),
        count=MAX_MESSAGES,
        cursor=cursor,
        subject=subject,
    )
    found = _to_offsets([(letter.segment_id, letter.offset) for letter in page.messages])
    count = _discard(name, incarnation, found, {"reason": reason}, preview=preview)
    return DiscardResult(count, before_ms, page.remaining, page.cursor)


def discard_selected(*, name: TopicName, letter_ids: LetterIds) -> int:
    """Discard these dead letters. Return how many had not been redriven, discarded or deleted before.

    Raises TopicNotFound or InvalidParameter.
    """
    incarnation = _find_topic(name)
    stores = get_storage().segment_stats(incarnation=incarnation)
    for segment_id, offset in letter_ids:
        if segment_id not in stores or offset >= stores[segment_id].stable_offset:
            problem = f"{name} has no such message"
            raise InvalidParameter(parameter="messages", value=f"{segment_id}:{offset}", problem=problem)

    selected = [f"{segment_id}:{offset}" for segment_id, offset in sorted(letter_ids)]
    return _discard(name, incarnation, _to_offsets(letter_ids), {"selected": selected}, preview=False)


def _find_topic(name: TopicName) -> int:
    """Return the incarnation of a dead-letter topic."""
    incarnation = subscriptions.get_incarnation(name)
    if read_handlers([incarnation]):
        return incarnation

    stores = get_storage().segment_stats(incarnation=incarnation)
    offsets = {
        segment_id: range(store.first_offset, store.stable_offset) for segment_id, store in stores.items()
    }
    unchecked = recognize_topic(incarnation, offsets, seconds=RECOGNIZE_SECONDS)
    if read_handlers([incarnation]):
        return incarnation

    problem = "it is no dead-letter topic"
    if unchecked:
        problem = "no dead letter was found so far; repeat the request to search the rest"
    raise InvalidParameter(parameter="topic", value=str(name), problem=problem)


def _to_offsets(letter_ids: LetterIds) -> dict[int, Ranges]:
    runs = defaultdict(list)
    for segment_id, offset in letter_ids:
        runs[segment_id].append((offset, offset + 1))
    return {segment_id: merge_ranges(segment_runs) for segment_id, segment_runs in runs.items()}


def _discard(
    name: TopicName,
    incarnation: int,
    offsets: Mapping[int, Ranges],
    details: Mapping[str, object],
    *,
    preview: bool,
) -> int:
    """Discard the dead letters at these offsets that still wait for a redrive, and return their number."""
    if preview:
        return count_unhandled(_find_waiting(incarnation, offsets))

    with transaction.atomic():
        topics.lock_row(incarnation)  # A redrive takes the same lock.
        waiting = _find_waiting(incarnation, offsets)
        if not waiting:
            return 0

        _subscribe(name, incarnation)
        for segment_id in sorted(waiting):
            _acknowledge(SegmentKey(incarnation, segment_id), offsets[segment_id])

        count = count_unhandled(waiting)
        audit.record("topic.discard_dead_letters", name, after={"discarded": count, **details})
        schedule_measurement_on_commit(incarnation)
    return count


def _find_waiting(incarnation: int, offsets: Mapping[int, Ranges]) -> dict[int, Ranges]:
    """Leave out what was redriven or discarded. A dead letter that a consumer has seen can be redriven."""
    handlers = read_handlers([incarnation]).get(incarnation, {})
    own_handlers = {name: starts for name, starts in handlers.items() if name.startswith(REDRIVE_PREFIX)}

    waiting = {}
    for segment_id, unhandled in read_unhandled(incarnation, own_handlers).items():
        if chosen := intersect_ranges(unhandled, offsets.get(segment_id, ())):
            aborted = get_storage().invisible_ranges(
                SegmentKey(incarnation, segment_id),
                subscription=DISCARDED,
                first=chosen[0][0],
                end=chosen[-1][1],
            )
            waiting[segment_id] = subtract_ranges(chosen, merge_ranges(aborted))
    return waiting


def _subscribe(name: TopicName, incarnation: int) -> None:
    # After a failover, the peer must not redrive what was discarded here. So discards are replicated if the
    # redrives are, or the subscription whose default dead-letter topic this is.
    redrives = [
        record for record in subscriptions.list_for_topic(incarnation) if records_redrives(record.name)
    ]
    origins = [
        subscriptions.find_by_name(TopicName.resolve(path), subscription)
        for path, subscription in find_sources([name]).values()
    ]
    is_replicated = any(record and record.replicated for record in (*redrives, *origins))

    create_subscription(
        name=name,
        subscription=DISCARDED,
        kind=SubscriptionType.QUEUE,
        holds_pruning=False,
        replicated=is_replicated,
        incarnation=incarnation,
        limited=False,  # A topic that is at its limits needs a discard most.
        roles=[SYSTEM_ROLE],
    )


def _acknowledge(store: SegmentKey, offsets: Ranges) -> None:
    first, end = offsets[0]
    if first == 0 and len(offsets) == 1:  # Unlike an acknowledgement, a skip can be of any length.
        get_storage().skip_to(store, subscription=DISCARDED, position=end)
        return

    try:
        get_storage().acknowledge_ranges(
            store,
            subscription=DISCARDED,
            generation=None,
            ranges=offsets,
            max_ahead=MAX_UNACKNOWLEDGED_RANGES,
        )
    except PositionInvalid as error:
        problem = f"over {MAX_UNACKNOWLEDGED_RANGES} batches are older. Discard all up to a time first"
        raise InvalidParameter(
            parameter="messages", value=f"{store.segment_id}:{first}", problem=problem
        ) from error
