"""Mark a subscription's drained key ranges and assign an owner to every readable one.

Reconciliation runs after an acknowledgement or a layout change has committed. Inside those transactions, a
concurrent final acknowledgement and seal would not see each other, and the children would stay blocked.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cached_property, partial

from django.db import transaction

from scalable import events
from scalable.domain.subscriptions.assignment import (
    NOBODY,
    Ownership,
    SubscriptionType,
    Transfer,
    plan_transfers,
)
from scalable.domain.subscriptions.balance import AssignmentPlan
from scalable.domain.subscriptions.key_ranges import (
    KeyRange,
    count_spare_divisions,
    find_readable,
)
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata.subscriptions import Ownerships, SubscriptionRecord, Window, list_groups
from scalable.services.limits import count_free_cursors
from scalable.storage.registry import get_storage
from scalable.storage.types import CursorBacklog, SegmentKey

# Reconciliation

RECONCILE_BATCH_SIZE = 200
"""Subscriptions per transaction. Their consumers cannot join or leave until it commits."""
UNDRAINED_LIMIT = 50
GENERATIONS_PER_SUBSCRIPTION = 2**20
"""Each subscription has its own generation range, so a recreated one rejects old acknowledgements."""


def reconcile_subscriptions(*, topic_id: int) -> None:
    """Reconcile a topic's STREAM and CHECKPOINT subscriptions. A deleted topic is ignored."""
    subscription_ids = subscription_metadata.list_assignable_ids(topic_id)
    for start in range(0, len(subscription_ids), RECONCILE_BATCH_SIZE):
        batch_ids = subscription_ids[start : start + RECONCILE_BATCH_SIZE]
        with transaction.atomic():
            _reconcile_all(subscription_metadata.lock_many(batch_ids))


def reconcile_subscription(*, subscription_id: int) -> bool:
    """Reconcile a subscription, if it exists, and return whether anything changed."""
    with transaction.atomic():
        return _reconcile_all(subscription_metadata.lock_many([subscription_id]))


def sweep(*, above: int = 0) -> int:
    """Reconcile a page of subscriptions that have undrained sealed segments.

    This recovers from a crash between a commit and its reconciliation. Returns the `above` value for the
    next page, or 0 after the last page.
    """
    subscription_ids = subscription_metadata.with_undrained_segments(above=above, limit=UNDRAINED_LIMIT)
    for subscription_id in subscription_ids:
        reconcile_subscription(subscription_id=subscription_id)
    return subscription_ids[-1] if len(subscription_ids) == UNDRAINED_LIMIT else 0


@contextmanager
def change_assignment(
    subscription: SubscriptionRecord, *, named: Collection[int] = (), everything: bool = False
) -> Iterator[AssignmentPlan]:
    """Yield a plan of a locked subscription's assignment for changes. Then reconcile and store the plan.

    The plan covers the subscription's *window*: the segments whose assignment can change now.

    Args:
        subscription: The subscription.
        named: The segments that the caller will drain, or needs even if they are drained.
        everything: Whether to load all retained segments. A caller that undoes a drain must, because any
            descendant can lose its owner.
    """
    state = _TopicState([subscription], named=named, everything=everything)
    yield state.plans[subscription]
    state.reconcile()


def reconcile_locked(
    subscription: SubscriptionRecord, *, ended: Collection[int] = (), replaced: Collection[str] = ()
) -> None:
    """Reconcile a locked subscription.

    `ended` lists sealed segments that a CHECKPOINT group has fully read. `replaced` lists consumers whose
    names were taken over by new sessions.
    """
    with change_assignment(subscription, named=ended) as plan:
        plan.drained.update(map(KeyRange, ended))
        for key, ownership in plan.owned.items():
            if ownership.owner in replaced:
                plan.owned[key] = ownership.restarted()


def reconcile_after_seek(
    subscription: SubscriptionRecord, *, segment_ids: Collection[int], ended: Collection[int] = ()
) -> None:
    """Update assignments after the caller has moved cursors in the current transaction.

    The caller holds the topic and subscription locks. Owners get a new generation, which invalidates
    earlier deliveries. A segment that is no longer drained is assigned again, and its descendants are
    revoked.

    `ended` lists the segments that a restored checkpoint marks as fully read.
    """
    segment_ids = set(segment_ids)
    with change_assignment(subscription, everything=True) as plan:
        moved_ranges = [key for key in plan.owned if key.segment_id in segment_ids]
        for key in moved_ranges:
            plan.owned[key] = plan.owned[key].after_seek()

        plan.drained.difference_update(moved_ranges)
        plan.drained.update(map(KeyRange, ended))


def reconcile_after_abort(subscription: SubscriptionRecord, *, keys: Collection[KeyRange]) -> None:
    """Restart the delivery of key ranges from their cursors. The subscription must be locked."""
    with change_assignment(subscription, named={key.segment_id for key in keys}) as plan:
        for key in plan.owned.keys() & keys:
            plan.owned[key] = plan.owned[key].restarted()


def unowned(subscription: SubscriptionRecord) -> Ownership:
    """Return the initial ownership, at the start of the subscription's generation range."""
    return Ownership(generation=subscription.subscription_id * GENERATIONS_PER_SUBSCRIPTION)


def build_plan(subscription: SubscriptionRecord, window: Window) -> AssignmentPlan:
    """Return the stored assignment, including the segments that were never assigned."""
    stored = window.stored
    consumers = window.consumers
    owned = {
        key: ownership for key, ownership in stored.owned.items() if key.segment_id in window.segment_ids
    }
    unassigned_ids = window.segment_ids - {key.segment_id for key in owned}
    owned |= dict.fromkeys(map(KeyRange, unassigned_ids), unowned(subscription))

    return AssignmentPlan(
        layout=window.layout,
        consumers=frozenset(consumers),
        connected=[name for name, is_connected in consumers.items() if is_connected],
        owned=owned,
        drained=owned.keys() & stored.drained_ranges,
        shares_segments=subscription.shares_segments,
        multi_topic=subscription.multi_topic,
        spare_divisions=max(0, count_spare_divisions(owned) - window.other_divisions),
        count_free_cursors=partial(count_free_cursors, subscription.incarnation),
    )


def _reconcile_all(subscriptions: Sequence[SubscriptionRecord]) -> bool:
    if not subscriptions:
        return False
    return _TopicState(subscriptions).reconcile()


class _TopicState:
    """The assignments of locked subscriptions of one topic."""

    def __init__(
        self,
        subscriptions: Sequence[SubscriptionRecord],
        *,
        named: Collection[int] = (),
        everything: bool = False,
    ) -> None:
        keys = [subscription.subscription_id for subscription in subscriptions]
        self._incarnation = subscriptions[0].incarnation
        self._only = subscriptions[0].name if len(keys) == 1 else None
        windows = subscription_metadata.read_windows(
            self._incarnation, keys, named=named, everything=everything
        )
        self._windows = {each: windows[each.subscription_id] for each in subscriptions}
        self.plans = {each: build_plan(each, window) for each, window in self._windows.items()}
        self._before = {
            each: Ownerships(dict(plan.owned), frozenset(plan.drained)) for each, plan in self.plans.items()
        }

    def reconcile(self) -> bool:
        """Complete and store the plans. Return whether anything changed."""
        changes = {}
        for subscription, plan in self.plans.items():
            # The cursors of a checkpoint group follow commits.
            is_stream = subscription.type is SubscriptionType.STREAM
            unreleased = self._mark_drained(subscription, plan) if is_stream else []
            plan.rebalance()
            for key in [key for key in plan.owned if any(each.contains(key) for each in unreleased)]:
                plan.owned[key] = replace(plan.owned[key], next_owner=NOBODY)
            before = self._before[subscription]
            marked = plan.drained ^ before.drained_ranges
            if changed := {
                key: each
                for key, each in plan.owned.items()
                if each != before.owned.get(key) or key in marked
            }:
                changes[subscription] = Ownerships(changed, frozenset(plan.drained))
        if changes:
            self._divide_cursors(changes)
            self._store(changes)
        if behind := [each for each, window in self._windows.items() if window.has_new_segments]:
            subscription_metadata.add_new_segments(
                {each.subscription_id: unowned(each).generation for each in behind}
            )
        return bool(changes)

    def _mark_drained(self, subscription: SubscriptionRecord, plan: AssignmentPlan) -> list[KeyRange]:
        """Mark the sealed ranges whose messages are acknowledged or pending, parents before children.

        An eviction or a skip takes no message out of a client's queue. A range that has had one drains only
        after its owner has released it. Return the ranges that wait for that.
        """
        while True:  # A drain can divide a finished range, of which only some parts still wait.
            finished = {
                key: cursor
                for key in self._list_drainable(subscription)
                for cursor in self._finished.get((subscription.name, key.segment_id), ())
                if cursor.key_range.contains(key)
            }
            if not finished:
                return []
            unreleased = {
                key
                for key, cursor in finished.items()
                if plan.owned[key].owner in plan.consumers
                and (plan.owned[key].skipped or cursor.missed_from is not None)
            }
            if unreleased and subscription_metadata.sole_consumer(subscription.subscription_id):
                unreleased = set()
            released = finished.keys() - unreleased
            reached = find_readable(plan.layout, plan.owned.keys() - plan.drained, released)
            if released.isdisjoint(reached):
                return sorted(unreleased.intersection(reached))
            plan.drain(released.intersection(reached))

    def _list_drainable(self, subscription: SubscriptionRecord) -> list[KeyRange]:
        """If a wall's cursor has finished since the window was read, another reconciliation follows."""
        plan, walls = self.plans[subscription], self._windows[subscription].walls
        undrained = plan.owned.keys() - plan.drained
        return [key for key in undrained if plan.is_sealed(key) and key.segment_id not in walls]

    @cached_property
    def _finished(self) -> Mapping[tuple[str, int], list[CursorBacklog]]:
        """The cursors at the end of each sealed segment. Usually none can drain, which saves the query."""
        found: dict[tuple[str, int], list[CursorBacklog]] = {}
        segment_ids = {key.segment_id for each in self.plans for key in self._list_drainable(each)}
        for cursor in get_storage().backlogs(
            incarnation=self._incarnation, subscription=self._only, segment_ids=segment_ids, exact=False
        ):
            if cursor.terminated and cursor.ordered_offset >= cursor.end_offset:
                found.setdefault((cursor.subscription, cursor.segment_id), []).append(cursor)
        return found

    def _divide_cursors(self, changes: Mapping[SubscriptionRecord, Ownerships]) -> None:
        storage = get_storage()
        divided = [
            (each, key)
            for each in changes
            for key in self._before[each].owned.keys() - self.plans[each].owned.keys()
        ]
        if divided:
            segment_ids = list({key.segment_id for each in changes.values() for key in each.owned})
            storage.lock_cursors(
                incarnation=self._incarnation, segment_ids=segment_ids, subscription=self._only
            )
        for each, key in divided:
            parts = sorted(part.hashes for part in changes[each].owned if key.contains(part))
            storage.divide_cursor(
                SegmentKey(self._incarnation, key.segment_id), subscription=each.name, parts=parts
            )

    def _store(self, changes: Mapping[SubscriptionRecord, Ownerships]) -> None:
        if fences := [
            (key, subscription.name, each.generation)
            for subscription, changed in changes.items()
            for key, each in changed.owned.items()
            if each.generation > self._before[subscription].owned.get(key, Ownership()).generation
        ]:
            get_storage().advance_generations(incarnation=self._incarnation, generations=fences)
        by_id = {subscription.subscription_id: changed for subscription, changed in changes.items()}
        subscription_metadata.write_ownerships(by_id)
        for key in by_id:
            events.publish(events.AssignmentChanged(key, self._incarnation))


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

    with change_assignment(locked[0]) as plan:
        source_ranges = plan.group_by_target(plan.owned).get(transfer.source)
        if source_ranges:  # Unless retention has pruned the segment.
            # A segment that has moved more often may have come here because of its backlog.
            least_moved_range = max(source_ranges, key=lambda key: (-plan.owned[key].generation, key))
            plan.move(least_moved_range, transfer.target)
    return bool(source_ranges)
