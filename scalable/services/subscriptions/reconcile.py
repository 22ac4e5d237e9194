"""Mark a subscription's drained segments and assign an owner to every readable segment.

Reconciliation runs after an acknowledgement or a layout change has committed. Inside those transactions, a
concurrent final acknowledgement and seal would not see each other, and the children would stay blocked.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache

from django.conf import settings
from django.db import transaction

from scalable import events
from scalable.domain.errors import SegmentNotOwned, SegmentStoreMissing
from scalable.domain.keyspace import HashRange
from scalable.domain.segments import Segment
from scalable.domain.subscriptions.assignment import (
    Ownership,
    SubscriptionType,
    Transfer,
    assignable,
    assignment_units,
    bucket_ranges,
    cursor_name,
    cursor_names,
    parent_owners,
    plan_transfers,
    rebalance,
)
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.topics import Layout
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.subscriptions import Ownerships, SubscriptionRecord, list_groups
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey

# Reconciliation

RECONCILE_BATCH_SIZE = 200
"""Subscriptions per transaction. Their consumers cannot join or leave until it commits."""
OVERDUE_LIMIT = 100
UNDRAINED_LIMIT = 50
MAX_BACKLOG_HINTS = 4_096
_BACKLOG_HINTS: dict[tuple[int, int], str] = {}
"""The last cursor seen with a backlog, by (subscription id, segment id). It is only a hint."""
GENERATIONS_PER_SUBSCRIPTION = 2**20
"""Each subscription has its own generation range, so a recreated one rejects old acknowledgements."""


def reconcile_subscriptions(*, topic_id: int) -> None:
    """Reconcile a topic's STREAM and CHECKPOINT subscriptions. A deleted topic is ignored."""
    keys = subscription_metadata.list_assignable_ids(topic_id)
    for start in range(0, len(keys), RECONCILE_BATCH_SIZE):
        with transaction.atomic():
            _reconcile_all(subscription_metadata.lock_many(keys[start : start + RECONCILE_BATCH_SIZE]))


def reconcile_subscription(*, subscription_id: int) -> bool:
    """Reconcile a subscription, if it exists, and return whether anything changed."""
    with transaction.atomic():
        return _reconcile_all(subscription_metadata.lock_many([subscription_id]))


def reconcile_drained(*, subscription: SubscriptionRecord, segment_id: int, position: int) -> bool:
    """Reconcile if a committed acknowledgement up to `position` drained a sealed segment."""
    current = subscription_metadata.find_segment(subscription.incarnation, segment_id)
    if current is None or current.segment.is_active:
        return False
    try:
        end_offset = get_storage().stats(SegmentKey(subscription.incarnation, segment_id)).end_offset
        if position < end_offset or _has_bucket_backlog(subscription, segment_id, end_offset):
            return False
    except SegmentStoreMissing:  # Already drained and pruned.
        return False
    return reconcile_subscription(subscription_id=subscription.subscription_id)


def _has_bucket_backlog(subscription: SubscriptionRecord, segment_id: int, end_offset: int) -> bool:
    """Return whether any entry bucket of the segment still has a backlog.

    Reading all cursors whenever one bucket finishes would take quadratic time. The bucket that had a
    backlog last time usually still has one, so it is checked first.
    """
    if not subscription.key_shared:
        return False
    storage, key = get_storage(), SegmentKey(subscription.incarnation, segment_id)
    hint_key = (subscription.subscription_id, segment_id)
    current = _BACKLOG_HINTS.get(hint_key)
    state = storage.cursor(key, subscription=current) if current else None
    if state is not None and state.position < end_offset:
        return True
    prefix = f"{subscription.name}/"
    last = max(
        (
            cursor
            for cursor in storage.cursors(key)
            if cursor.subscription.startswith(prefix) and cursor.position < end_offset
        ),
        key=lambda cursor: cursor.subscription,
        default=None,
    )
    if last is None:
        _BACKLOG_HINTS.pop(hint_key, None)
        return False
    if len(_BACKLOG_HINTS) >= MAX_BACKLOG_HINTS:
        _BACKLOG_HINTS.clear()
    _BACKLOG_HINTS[hint_key] = last.subscription
    return True


def force_releases() -> None:
    """Reassign segments whose owners missed the release deadline."""
    for subscription_id in subscription_metadata.with_overdue_release(limit=OVERDUE_LIMIT):
        reconcile_subscription(subscription_id=subscription_id)


def sweep(*, above: int = 0) -> int:
    """Reconcile a page of subscriptions that have undrained sealed segments.

    This recovers from a crash between a commit and its reconciliation. Returns the `above` value for the
    next page, or 0 after the last page.
    """
    undrained = subscription_metadata.with_undrained_segments(above=above, limit=UNDRAINED_LIMIT)
    for subscription_id in undrained:
        reconcile_subscription(subscription_id=subscription_id)
    return undrained[-1] if len(undrained) == UNDRAINED_LIMIT else 0


def reconcile_locked(
    subscription: SubscriptionRecord, *, ended: Collection[int] = (), replaced: Collection[str] = ()
) -> bool:
    """Reconcile a locked subscription and return whether anything changed.

    `ended` lists sealed segments that a CHECKPOINT group has fully read. `replaced` lists consumers whose
    names were taken over by new sessions.
    """
    state = _TopicState([subscription])
    current = state.current(subscription)
    owned = {key: ownership.after_takeover(replaced) for key, ownership in current.owned.items()}
    return apply_plans([_plan_assignment(state, subscription, current, owned, current.drained.union(ended))])


def reconcile_after_seek(
    subscription: SubscriptionRecord, *, segment_ids: Collection[int], ended: Collection[int] = ()
) -> None:
    """Update assignments after the caller has moved cursors in the current transaction.

    The caller holds the topic and subscription locks. Owners get a new generation, which invalidates
    earlier deliveries. A segment that is no longer drained is assigned again, and its descendants are
    revoked.

    `ended` lists the segments that a restored checkpoint marks as fully read.
    """
    state = _TopicState([subscription])
    current = state.current(subscription)
    moved = set(segment_ids)
    owned = {
        key: ownership.after_seek() if key.segment_id in moved else ownership
        for key, ownership in current.owned.items()
    }
    apply_plans(
        [_plan_assignment(state, subscription, current, owned, (current.drained - moved).union(ended))]
    )


def reconcile_after_abort(subscription: SubscriptionRecord, *, cursors: Collection[tuple[int, str]]) -> None:
    """Restart delivery from the cursors, given by segment id and name. The subscription must be locked."""
    state = _TopicState([subscription])
    current = state.current(subscription)
    owned = dict(current.owned)
    for segment_id in {segment_id for segment_id, _ in cursors} & state.layout.segments.keys():
        for bucket, name in enumerate(list_cursor_names(subscription, state.layout.get(segment_id))):
            if (segment_id, name) in cursors:
                key = KeyRange(segment_id, bucket)
                owned[key] = owned[key].after_abort()
    apply_plans([_plan_assignment(state, subscription, current, owned, current.drained)])


def unowned(subscription: SubscriptionRecord) -> Ownership:
    """Return the initial ownership, at the start of the subscription's generation range."""
    return Ownership(generation=subscription.subscription_id * GENERATIONS_PER_SUBSCRIPTION)


class _TopicState:
    """The layout, owners and consumers for locked subscriptions of one topic. Cursors load lazily."""

    def __init__(self, subscriptions: Sequence[SubscriptionRecord]) -> None:
        keys = [subscription.subscription_id for subscription in subscriptions]
        self.incarnation = subscriptions[0].incarnation
        self.layout = subscription_metadata.read_layout(self.incarnation)
        self.consumers = subscription_metadata.consumers_by_subscription(keys)
        self.now_ms = milliseconds(database_now())
        self._only = subscriptions[0].name if len(keys) == 1 else None
        self._rows = subscription_metadata.ownerships_by_subscription(keys)

    def current(self, subscription: SubscriptionRecord) -> Ownerships:
        """Return the ownership of every segment or bucket, including those never assigned."""
        rows = self._rows[subscription.subscription_id]
        initial = unowned(subscription)
        keys = assignment_units(self.layout, self.layout.segments, key_shared=subscription.key_shared)
        owned = {key: rows.owned.get(key, initial) for key in keys}
        # Using & here would return a mutable set, which a later |= would modify in place.
        return Ownerships(owned, rows.drained.intersection(self.layout.segments))

    def acknowledged(self, subscription: SubscriptionRecord) -> frozenset[int]:
        """Return the sealed segments that are fully acknowledged."""
        return frozenset(
            key
            for key, segment in self.layout.segments.items()
            if not segment.is_active
            and self._finished.issuperset(
                (key, name)
                for name in cursor_names(
                    subscription.name, subscription.key_shared, segment.entry_bucket_splits
                )
            )
        )

    @cached_property
    def _finished(self) -> frozenset[tuple[int, str]]:
        """The (segment id, cursor name) pairs that are at the end of a sealed segment."""
        rows = get_storage().backlogs(incarnation=self.incarnation, subscription=self._only)
        return frozenset(
            (cursor.segment_id, cursor.cursor)
            for cursor in rows
            if cursor.terminated and cursor.next_offset >= cursor.end_offset
        )


@dataclass(frozen=True, slots=True)
class AssignmentPlan:
    """The new owners and drained segments of a subscription. `current` is the stored state."""

    subscription: SubscriptionRecord
    layout: Layout
    current: Ownerships
    after: Mapping[KeyRange, Ownership]
    drained: frozenset[int]

    @property
    def changed(self) -> dict[KeyRange, Ownership]:
        """The ownerships that differ from the stored state."""
        marked, current = self.drained ^ self.current.drained, self.current.owned
        return {
            key: owned
            for key, owned in self.after.items()
            if owned != current[key] or key.segment_id in marked
        }

    def fences(self, changed: Mapping[KeyRange, Ownership]) -> list[tuple[int, str, int]]:
        """Return (segment id, cursor name, generation) for each cursor whose generation increased."""
        current = self.current.owned
        raised = sorted(key for key in changed if changed[key].generation > current[key].generation)
        cursors = {
            segment_id: list_cursor_names(self.subscription, self.layout.get(segment_id))
            for segment_id in {key.segment_id for key in raised}
        }
        return [
            (key.segment_id, cursors[key.segment_id][key.bucket], changed[key].generation) for key in raised
        ]


def _reconcile_all(subscriptions: Sequence[SubscriptionRecord]) -> bool:
    if not subscriptions:
        return False
    state = _TopicState(subscriptions)
    plans = []
    for subscription in subscriptions:
        current = state.current(subscription)
        plans.append(_plan_assignment(state, subscription, current, current.owned, current.drained))
    return apply_plans(plans)


def _plan_assignment(
    state: _TopicState,
    subscription: SubscriptionRecord,
    current: Ownerships,
    owned: Mapping[KeyRange, Ownership],
    drained: frozenset[int],
) -> AssignmentPlan:
    layout = state.layout
    drained = _with_newly_drained(state, subscription, drained)
    keys = assignment_units(layout, assignable(layout, drained), key_shared=subscription.key_shared)
    owners = {key: ownership.owner for key, ownership in current.owned.items() if ownership.owner is not None}
    after = rebalance(
        owned,
        keys,
        state.consumers.get(subscription.subscription_id, []),
        blocked={key for key in owned if key.segment_id not in drained} - set(keys),
        preferred=parent_owners(layout, keys, owners, key_shared=subscription.key_shared),
        keep_handovers=subscription.multi_topic,
        now_ms=state.now_ms,
        hand_over_ms=round(settings.SCALABLE_HANDOVER_SECONDS * 1000),
    )
    return AssignmentPlan(subscription, layout, current, after, drained)


def apply_plans(plans: Sequence[AssignmentPlan]) -> bool:
    """Store changed assignments, fence the previous owners and return whether anything changed.

    The subscriptions must be locked and belong to one topic.
    """
    changes = [(plan, changed) for plan in plans if (changed := plan.changed)]
    if not changes:
        return False
    incarnation = changes[0][0].subscription.incarnation
    fences = [fence for plan, changed in changes for fence in plan.fences(changed)]
    if fences:
        get_storage().advance_generations(incarnation=incarnation, generations=fences)
    subscription_metadata.write_ownerships(
        {plan.subscription.subscription_id: (changed, plan.drained) for plan, changed in changes}
    )
    keys = [plan.subscription.subscription_id for plan, _ in changes]
    subscription_metadata.increment_generations(keys)
    for key in keys:
        events.publish(events.AssignmentChanged(key, incarnation))
    return True


def list_cursor_names(subscription: SubscriptionRecord, segment: Segment) -> list[str]:
    """Return a subscription's cursor names in a segment, in bucket order."""
    return cursor_names(subscription.name, subscription.key_shared, segment.entry_bucket_splits)


def find_cursor_name(subscription: SubscriptionRecord, segment_id: int, bucket: int) -> str:
    """Return the cursor name for a segment or bucket. Raises SegmentNotOwned."""
    return cursor_name(subscription.name, find_bucket(subscription, segment_id, bucket))


def find_bucket(subscription: SubscriptionRecord, segment_id: int, bucket: int) -> HashRange | None:
    """Return a bucket's hash range, or None if the subscription is not key-shared.

    Raises SegmentNotOwned.
    """
    if not subscription.key_shared:
        return None
    ranges = _bucket_ranges(subscription.incarnation, segment_id)
    if bucket >= len(ranges):
        raise SegmentNotOwned(consumer="", segment_id=segment_id)
    return ranges[bucket]


def clear_bucket_cache() -> None:
    """Discard the cached bucket ranges. A restored database can reuse segment ids."""
    _bucket_ranges.cache_clear()


@lru_cache(maxsize=1_024)
def _bucket_ranges(incarnation: int, segment_id: int) -> tuple[HashRange, ...]:
    """Return a segment's bucket ranges. They never change, and every acknowledgement needs them."""
    found = subscription_metadata.find_segment(incarnation, segment_id)
    if found is None:
        raise SegmentNotOwned(consumer="", segment_id=segment_id)
    return bucket_ranges(found.segment.entry_bucket_splits)


def _with_newly_drained(
    state: _TopicState, subscription: SubscriptionRecord, drained: frozenset[int]
) -> frozenset[int]:
    """Add fully acknowledged sealed segments to `drained`, parents before children.

    CHECKPOINT groups are excluded, because their cursors do not track reading.
    """
    acknowledged: frozenset[int] | None = None
    while subscription.type is SubscriptionType.STREAM:
        sealed = {
            key for key in assignable(state.layout, drained) if not state.layout.segments[key].is_active
        }
        if sealed and acknowledged is None:  # Usually nothing is sealed, which saves the query.
            acknowledged = state.acknowledged(subscription)
        if not sealed or not acknowledged or not sealed & acknowledged:
            break
        drained |= sealed & acknowledged
    return drained


# Balance across topics

MAX_TRANSFERS = 200
"""The most handovers that one call starts for a group of subscriptions with the same name."""


def balance_groups() -> None:
    """Start the next handovers. Several nodes may call this concurrently."""
    for group in list_groups():
        for transfer in plan_transfers(group.counts)[:MAX_TRANSFERS]:
            if not _start_handover(transfer, group.generations[transfer.subscription_id]):
                break


@transaction.atomic
def _start_handover(transfer: Transfer, generation: int) -> bool:
    """Start a transfer. Return False if the subscription has changed since it was planned."""
    locked = subscription_metadata.lock_many([transfer.subscription_id])
    consumers = subscription_metadata.consumers(transfer.subscription_id)
    if not locked or locked[0].generation != generation or transfer.target not in consumers:
        return False
    known = subscription_metadata.ownerships(transfer.subscription_id)
    keys = [key for key, owned in known.owned.items() if (owned.next_owner or owned.owner) == transfer.source]
    if not keys:  # Retention pruned the segment.
        return False
    key = max(keys)
    moved = known.owned[key].reassigned_to(
        transfer.target,
        consumers,
        now_ms=milliseconds(database_now()),
        hand_over_ms=round(settings.SCALABLE_HANDOVER_SECONDS * 1000),
    )
    layout = subscription_metadata.read_layout(locked[0].incarnation)
    return apply_plans([AssignmentPlan(locked[0], layout, known, {key: moved}, known.drained)])
