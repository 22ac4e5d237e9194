"""Mark a subscription's drained key ranges and assign an owner to every readable one.

Reconciliation runs after an acknowledgement or a layout change has committed. Inside those transactions, a
concurrent final acknowledgement and seal would not see each other, and the children would stay blocked.

Terms (see docs/design/ordered-delivery.md):

* A *key range* is the part of a segment's keys that one consumer, its *owner*, reads. It has a cursor, and
  can be *divided* into *parts*.
* A range's *generation* rises with each new owner, and whenever its delivery starts again. The cursor
  rejects acknowledgements from older generations, which *fences* the former owner.
* In a *handover*, the owner is asked to *release* a range, which then goes to its `next_owner`.
* A range of a sealed segment is *finished* when all its messages are acknowledged or *pending* (passed, and
  tracked one by one). It is then marked as *drained*, after the same keys in its ancestors.
* A range is *readable* when its keys are drained in all ancestors.
* A subscription's *window* has the segments whose assignment can change now. Only those are loaded.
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


def reconcile_subscription(*, subscription_id: int, everything: bool = False) -> bool:
    """Reconcile a subscription, if it exists, and return whether anything changed.

    `everything` loads all retained segments. If most of them will drain, that is faster than to find them.
    """
    with transaction.atomic():
        return _reconcile_all(subscription_metadata.lock_many([subscription_id]), everything=everything)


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
    names were taken over by new sessions. Their ranges start again in a new generation.
    """
    with change_assignment(subscription, named=ended) as plan:
        plan.drained.update(map(KeyRange, ended))
        for key_range, ownership in plan.owned.items():
            if ownership.owner in replaced:
                plan.owned[key_range] = ownership.restarted()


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
        moved_ranges = [key_range for key_range in plan.owned if key_range.segment_id in segment_ids]
        for key_range in moved_ranges:
            plan.owned[key_range] = plan.owned[key_range].after_seek()

        plan.drained.difference_update(moved_ranges)
        plan.drained.update(map(KeyRange, ended))


def reconcile_after_abort(subscription: SubscriptionRecord, *, keys: Collection[KeyRange]) -> None:
    """Restart the delivery of the key ranges `keys` from their cursors, after a transaction has aborted.

    The subscription must be locked.
    """
    with change_assignment(subscription, named={key_range.segment_id for key_range in keys}) as plan:
        for key_range in plan.owned.keys() & keys:
            plan.owned[key_range] = plan.owned[key_range].restarted()


def unowned(subscription: SubscriptionRecord) -> Ownership:
    """Return the initial ownership, at the start of the subscription's generation range."""
    return Ownership(generation=subscription.subscription_id * GENERATIONS_PER_SUBSCRIPTION)


def build_plan(subscription: SubscriptionRecord, window: Window) -> AssignmentPlan:
    """Return a plan with the window's stored assignment. A segment without one gets an unowned range."""
    stored = window.stored
    consumers = window.consumers
    owned = {
        key_range: ownership
        for key_range, ownership in stored.owned.items()
        if key_range.segment_id in window.segment_ids
    }
    unassigned_ids = window.segment_ids - {key_range.segment_id for key_range in owned}
    owned |= dict.fromkeys(map(KeyRange, unassigned_ids), unowned(subscription))

    return AssignmentPlan(
        layout=window.layout,
        consumers=frozenset(consumers),
        connected=[name for name, is_connected in consumers.items() if is_connected],
        owned=owned,
        drained=owned.keys() & stored.drained_ranges,
        shares_segments=subscription.shares_segments,
        multi_topic=subscription.multi_topic,
        # The limit on divisions is for the whole subscription, so those outside the window count too.
        spare_divisions=max(0, count_spare_divisions(owned) - window.other_divisions),
        count_free_cursors=partial(count_free_cursors, subscription.incarnation),
    )


def _reconcile_all(subscriptions: Sequence[SubscriptionRecord], *, everything: bool = False) -> bool:
    if not subscriptions:
        return False
    return _TopicState(subscriptions, everything=everything).reconcile()


class _TopicState:
    """The assignments of locked subscriptions of one topic, from reading them to storing their changes.

    The constructor reads each subscription's window into a plan. The caller may change the `plans`, and then
    calls `reconcile` once.
    """

    def __init__(
        self,
        subscriptions: Sequence[SubscriptionRecord],
        *,
        named: Collection[int] = (),
        everything: bool = False,
    ) -> None:
        self._incarnation = subscriptions[0].incarnation
        # With several subscriptions, the storage calls cover all cursors of a segment.
        self._name_filter = subscriptions[0].name if len(subscriptions) == 1 else None

        subscription_ids = [subscription.subscription_id for subscription in subscriptions]
        windows = subscription_metadata.read_windows(
            self._incarnation, subscription_ids, named=named, everything=everything
        )

        self.plans: dict[SubscriptionRecord, AssignmentPlan] = {}
        self._windows: dict[SubscriptionRecord, Window] = {}
        self._before: dict[SubscriptionRecord, Ownerships] = {}
        for subscription in subscriptions:
            window = windows[subscription.subscription_id]
            plan = build_plan(subscription, window)
            self.plans[subscription] = plan
            self._windows[subscription] = window
            self._before[subscription] = Ownerships(dict(plan.owned), frozenset(plan.drained))

    def reconcile(self) -> bool:
        """Complete each plan, and store what differs from the database. Return whether anything did.

        For example, A has acknowledged the last message of segment 0, which was split into 1 and 2. The plan
        marks segment 0 as drained, and gives owners to 1 and 2. Those three ranges are then stored.
        """
        changes: dict[SubscriptionRecord, Ownerships] = {}
        for subscription, plan in self.plans.items():
            self._complete_plan(subscription, plan)
            changed_ranges = _find_changed_ranges(self._before[subscription], plan)
            if changed_ranges:
                changes[subscription] = Ownerships(changed_ranges, frozenset(plan.drained))

        if changes:
            self._divide_cursors(changes)
            self._fence_former_owners(changes)
            self._write_ownerships(changes)

        self._add_new_segments()
        return bool(changes)

    # Planning

    def _complete_plan(self, subscription: SubscriptionRecord, plan: AssignmentPlan) -> None:
        """Drain the finished ranges, and give an owner to every range that is then readable."""
        if subscription.type is not SubscriptionType.STREAM:
            # The cursors of a checkpoint group follow its commits. Its members report each drain themselves.
            plan.rebalance()
            return

        unreleased_ranges = self._drain_finished_ranges(subscription, plan)
        plan.rebalance()

        # A handover to NOBODY asks the owner to release a range. The rebalance may have divided an unreleased
        # range, so this applies to every range within one.
        for key_range, ownership in plan.owned.items():
            if any(unreleased.contains(key_range) for unreleased in unreleased_ranges):
                plan.owned[key_range] = replace(ownership, next_owner=NOBODY)

    def _drain_finished_ranges(
        self, subscription: SubscriptionRecord, plan: AssignmentPlan
    ) -> list[KeyRange]:
        """Drain the sealed ranges whose messages are all acknowledged or pending, parents before children.

        Returns the ranges that cannot drain until their owners have released them.
        """
        while True:  # A drain can divide a finished range, of which only some parts still wait.
            finished_cursors = self._find_finished_ranges(subscription)
            if not finished_cursors:
                return []

            unreleased_ranges = _find_unreleased_ranges(subscription, plan, finished_cursors)
            released_ranges = finished_cursors.keys() - unreleased_ranges

            # A finished range must still wait for its ancestors, unless those drain in the same step.
            undrained_ranges = plan.owned.keys() - plan.drained
            readable_ranges = find_readable(plan.layout, undrained_ranges, released_ranges)
            draining_ranges = released_ranges.intersection(readable_ranges)
            if not draining_ranges:
                return sorted(unreleased_ranges.intersection(readable_ranges))

            plan.drain(draining_ranges)

    def _find_finished_ranges(self, subscription: SubscriptionRecord) -> dict[KeyRange, CursorBacklog]:
        """Return the drainable ranges whose cursors have reached the segment's end, with those cursors."""
        cursors_by_range = {}
        for key_range in self._list_drainable(subscription):
            for cursor in self._finished_cursors.get((subscription.name, key_range.segment_id), ()):
                # The plan may have divided the range, whereas its cursor is divided only at the end.
                if cursor.key_range.contains(key_range):
                    cursors_by_range[key_range] = cursor
        return cursors_by_range

    def _list_drainable(self, subscription: SubscriptionRecord) -> list[KeyRange]:
        """Return the undrained ranges of sealed segments, except for those of the window's *walls*.

        A wall is a segment whose children were left out of the window, so this plan could not assign them.
        If a wall's cursor has finished since the window was read, another reconciliation follows.
        """
        plan = self.plans[subscription]
        wall_ids = self._windows[subscription].walls
        undrained_ranges = plan.owned.keys() - plan.drained
        return [
            key_range
            for key_range in undrained_ranges
            if plan.is_sealed(key_range) and key_range.segment_id not in wall_ids
        ]

    @cached_property
    def _finished_cursors(self) -> Mapping[tuple[str, int], list[CursorBacklog]]:
        """The cursors at the end of a sealed segment, by subscription name and segment id.

        They are read on first use. Usually no range is drainable, which saves the query.
        """
        segment_ids: set[int] = set()
        for subscription in self.plans:
            segment_ids.update(key_range.segment_id for key_range in self._list_drainable(subscription))

        cursors = get_storage().backlogs(
            incarnation=self._incarnation,
            subscription=self._name_filter,
            segment_ids=segment_ids,
            # This saves counting aborted messages. Only counts become inexact, and this code uses offsets.
            exact=False,
        )

        finished_cursors: dict[tuple[str, int], list[CursorBacklog]] = {}
        for cursor in cursors:
            # `ordered_offset` is the first message that is neither acknowledged nor pending.
            if cursor.terminated and cursor.ordered_offset >= cursor.end_offset:
                finished_cursors.setdefault((cursor.subscription, cursor.segment_id), []).append(cursor)
        return finished_cursors

    # Storing

    def _divide_cursors(self, changes: Mapping[SubscriptionRecord, Ownerships]) -> None:
        """Give each part of a divided range a cursor of its own."""
        divided_ranges: list[tuple[SubscriptionRecord, KeyRange]] = []
        for subscription in changes:
            # A range leaves a plan only when its parts replace it.
            replaced_ranges = self._before[subscription].owned.keys() - self.plans[subscription].owned.keys()
            divided_ranges += [(subscription, key_range) for key_range in replaced_ranges]
        if not divided_ranges:
            return

        # The fences that follow write to other cursors too. Locking all at once keeps the lock order.
        storage = get_storage()
        segment_ids = {key_range.segment_id for changed in changes.values() for key_range in changed.owned}
        storage.lock_cursors(
            incarnation=self._incarnation, segment_ids=list(segment_ids), subscription=self._name_filter
        )

        for subscription, key_range in divided_ranges:
            parts = sorted(part.hashes for part in changes[subscription].owned if key_range.contains(part))
            store = SegmentKey(self._incarnation, key_range.segment_id)
            storage.divide_cursor(store, subscription=subscription.name, parts=parts)

    def _fence_former_owners(self, changes: Mapping[SubscriptionRecord, Ownerships]) -> None:
        """Copy each new generation to the range's cursor, which then rejects older acknowledgements."""
        new_generations = []
        for subscription, changed in changes.items():
            owned_before = self._before[subscription].owned
            for key_range, ownership in changed.owned.items():
                # The parts of a divided range have no earlier entry. They count from 0, so they are written.
                generation_before = owned_before.get(key_range, Ownership()).generation
                if ownership.generation > generation_before:
                    new_generations.append((key_range, subscription.name, ownership.generation))

        if new_generations:
            get_storage().advance_generations(incarnation=self._incarnation, generations=new_generations)

    def _write_ownerships(self, changes: Mapping[SubscriptionRecord, Ownerships]) -> None:
        changes_by_id = {subscription.subscription_id: changed for subscription, changed in changes.items()}
        subscription_metadata.write_ownerships(changes_by_id)
        for subscription_id in changes_by_id:
            events.publish(events.AssignmentChanged(subscription_id, self._incarnation))

    def _add_new_segments(self) -> None:
        """Store an unowned range for each segment that the subscriptions have no range for yet."""
        first_generations = {
            subscription.subscription_id: unowned(subscription).generation
            for subscription, window in self._windows.items()
            if window.has_new_segments
        }
        if first_generations:
            subscription_metadata.add_new_segments(first_generations)


def _find_unreleased_ranges(
    subscription: SubscriptionRecord, plan: AssignmentPlan, finished_cursors: Mapping[KeyRange, CursorBacklog]
) -> set[KeyRange]:
    """Return the finished ranges whose owners may still be processing messages.

    A skip or an eviction moves a cursor, but takes no message out of a client's queue. If the range drained
    at once, later messages of the same keys could overtake those. The owner must therefore release it first.
    """
    unreleased_ranges = set()
    for key_range, cursor in finished_cursors.items():
        ownership = plan.owned[key_range]
        # `skipped` shows an operator's skip. `missed_from` shows that a trim deleted unacknowledged messages.
        was_moved_for_owner = bool(ownership.skipped) or cursor.missed_from is not None
        if was_moved_for_owner and ownership.owner in plan.consumers:
            unreleased_ranges.add(key_range)

    # A sole consumer gets the children too, so no other consumer can overtake it.
    if unreleased_ranges and subscription_metadata.sole_consumer(subscription.subscription_id):
        return set()
    return unreleased_ranges


def _find_changed_ranges(before: Ownerships, plan: AssignmentPlan) -> dict[KeyRange, Ownership]:
    """Return the ranges that are new, have another ownership, or have become drained or undrained."""
    drain_changes = plan.drained.symmetric_difference(before.drained_ranges)
    return {
        key_range: ownership
        for key_range, ownership in plan.owned.items()
        if ownership != before.owned.get(key_range) or key_range in drain_changes
    }


# Balance across topics

MAX_TRANSFERS = 200
"""The most handovers that one call starts for a group of subscriptions with the same name."""


def balance_groups() -> None:
    """Even out the segments of consumers that read several topics, by starting the next handovers.

    A *group* has the subscriptions with one name in a namespace. Several nodes may call this concurrently.
    """
    for group in list_groups():
        for transfer in plan_transfers(group.counts)[:MAX_TRANSFERS]:
            if not _start_handover(transfer, group.generations[transfer.subscription_id]):
                break


@transaction.atomic
def _start_handover(transfer: Transfer, generation: int) -> bool:
    """Ask the transfer's source consumer to hand one range over to its target. Return whether that happened.

    It does not if the subscription has changed since the transfer was planned, at its `generation`.
    """
    locked = subscription_metadata.lock_many([transfer.subscription_id])
    consumers = subscription_metadata.consumers(transfer.subscription_id)
    if not locked or locked[0].generation != generation or transfer.target not in consumers:
        return False

    with change_assignment(locked[0]) as plan:
        source_ranges = plan.group_by_target(plan.owned).get(transfer.source)
        if source_ranges:  # Unless retention has pruned the segment.
            # Take the range with the lowest generation, and among equals the last. A range that has moved
            # more often may have come to this consumer because of its backlog.
            least_moved_range = max(
                source_ranges, key=lambda key_range: (-plan.owned[key_range].generation, key_range)
            )
            plan.move(least_moved_range, transfer.target)
    return bool(source_ranges)
