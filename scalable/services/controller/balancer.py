"""Follow the cursors of the subscriptions that a node leads, and adapt their key ranges.

Every second, the balancer takes a *reading* of each range's cursor. The recent readings are the range's
*pace*, which tells whether the range is *behind*: its work has waited for seconds. Two actions can follow:

* It *shares* a backlog. If A is behind and B is not, it samples A's waiting messages by hash, and moves a
  part of them to the *helper* B. A worker is *saturated* if all of its handlers have been running for long.
* It *rejoins* neighbouring ranges that have caught up, because filtering a segment costs CPU. One run hands
  them over to `NOBODY`. A later one joins those that were released, and returns the others to their owners.

Decisions come from readings without locks, so each change first checks that its ranges are as they were. What
the balancer remembers affects only when it acts, so a new leader can start afresh.

Terms (see docs/design/ordered-delivery.md; `scalable.domain.subscriptions.balance` has the arithmetic):

* A *key range* is the part of a segment whose message keys have hashes (`hash16`) in one interval. It has a
  cursor and at most one owner. Its *generation* rises with each new owner and each seek.
* In a *handover*, a range stays with its owner until the owner releases it. Its *target* is the owner after
  any handover.
* A *pending* message, also called *set aside*, is unacknowledged, but its range has passed it. A cursor's
  `ordered_offset` and `ordered_backlog` leave such messages out. A message key is *due* if its owner could
  take its pending messages now.
* A cursor is `terminated` if its segment is sealed. Its range is *drained* once nothing is left to read.
* A segment's *stable offset* is the end of what consumers may read.
* An *exclusive* subscription must have whole segments. It has divided ones only if it became exclusive later.
* The consumers of a *multi-topic* subscription also read other topics, which this balancer does not see.
"""

import logging
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from time import monotonic

from django.db import OperationalError, transaction

from scalable.domain.errors import ScalableError
from scalable.domain.subscriptions.assignment import NOBODY, Owned
from scalable.domain.subscriptions.balance import (
    MAX_RANGES_PER_CONSUMER,
    MIN_HOT_MESSAGES,
    AssignmentPlan,
    Pace,
    Reading,
    Weights,
    match_helpers,
    spread_evenly,
)
from scalable.domain.subscriptions.key_ranges import KeyRange, by_segment, find_overlapping, find_runs
from scalable.domain.topics import Layout
from scalable.metadata import pending, subscriptions
from scalable.metadata.subscriptions import Ownerships, SubscriptionRecord
from scalable.services.decoding import Scan
from scalable.services.subscriptions.due import DueKeys, count_messages, group_by_range
from scalable.services.subscriptions.key_ranges import Sample, apply_joins, plan_joins, sample_hashes
from scalable.services.subscriptions.reconcile import change_assignment
from scalable.storage.pulsar import payloads
from scalable.storage.registry import get_storage
from scalable.storage.types import CursorBacklog, SegmentKey

logger = logging.getLogger(__name__)

INTERVAL_SECONDS = 1.0
REJOIN_POLL_SECONDS = 0.05
"""The time between runs while released ranges wait for their rejoin, and so deliver nothing."""
WORK_SECONDS = 1.0
"""After this long, a run leaves the remaining subscriptions to the next one."""
SAMPLE_CPU_SECONDS = 0.1
"""The budget for the samples of one subscription in one run."""
UNSEEN_FRACTION = 0.1
"""The part of a long backlog that is assumed to have other keys than its sample."""
RETRY_SECONDS = 10.0
"""The pause between samples or rejoins. A range that lags by less gives away only a quarter."""
RELEASE_SECONDS = 3.0
"""How long released ranges wait for their neighbours before the rejoin is given up."""
REJOIN_SECONDS = 5.0
"""How long neighbouring ranges must have caught up before they are joined."""
RESET_SECONDS = 30.0
"""The same for ranges of different owners, whose keys move."""
LOOKAHEAD_GENERATIONS = 4
"""How many levels of descendants of the owned segments the balancer searches for an old backlog."""
MAX_BACKOFF = 128
BUSY_RATE = 1_000
"""From this many messages a second, filtering a segment costs enough to be worth moving keys."""


class Store:
    """All that the balancer reads and writes."""

    def list_to_balance(self, consumer_counts: Mapping[int, int]) -> Sequence[SubscriptionRecord]:
        return subscriptions.list_to_balance(consumer_counts)

    def read(
        self, records: Sequence[SubscriptionRecord]
    ) -> list[tuple[Ownerships, Sequence[CursorBacklog], DueKeys]]:
        """Return each subscription's owners, its cursors, and its due message keys by key range."""
        subscription_ids = [record.subscription_id for record in records]
        assignments = subscriptions.read_to_balance(subscription_ids, generations=LOOKAHEAD_GENERATIONS)

        segment_ids_by_name = {}
        for record in records:
            segment_ids, _ = assignments[record.subscription_id]
            segment_ids_by_name[record.incarnation, record.name] = segment_ids
        cursors_by_name = get_storage().backlogs_by_subscription(segment_ids_by_name)
        due_keys_by_id = pending.list_due(assignments.keys())

        states: list[tuple[Ownerships, Sequence[CursorBacklog], DueKeys]] = []
        for record in records:
            _, ownerships = assignments[record.subscription_id]
            cursors = cursors_by_name[record.incarnation, record.name]
            due_keys = group_by_range(record, ownerships.owned, due_keys_by_id[record.subscription_id])
            states.append((ownerships, cursors, due_keys))
        return states

    def count_due(self, record: SubscriptionRecord, due: DueKeys) -> Mapping[KeyRange, Counter[int]]:
        return count_messages(record, due)

    def read_layout(self, record: SubscriptionRecord, segment_ids: Collection[int]) -> Layout:
        return subscriptions.read_layout(record.incarnation, segment_ids)

    def read_ends(self, logs: Sequence[SegmentKey]) -> dict[SegmentKey, int]:
        """Return the stable offsets of those segments that are active."""
        all_bounds = get_storage().poll_logs(
            [log.incarnation for log in logs], [log.segment_id for log in logs]
        )
        pairs = zip(logs, all_bounds, strict=True)
        return {log: bounds.stable_offset for log, bounds in pairs if bounds and not bounds.terminated}

    def sample(self, record: SubscriptionRecord, key: KeyRange, cpu_seconds: float) -> Sample:
        """Count the first waiting messages of a range by hash. A read from Pulsar storage gives up early."""
        with payloads.optional():
            return sample_hashes(record, key, Scan(cpu_seconds=cpu_seconds))

    @contextmanager
    def change(self, record: SubscriptionRecord, named: Collection[int] = ()) -> Iterator[AssignmentPlan]:
        """Yield the current assignment under the subscription lock, and store the changes to it.

        The plan leaves out drained segments, unless their ids are `named`.
        """
        with (
            transaction.atomic(),
            change_assignment(subscriptions.lock(record.subscription_id), named=named) as plan,
        ):
            yield plan

    def check_join(self, record: SubscriptionRecord, keys: Collection[KeyRange]) -> None:
        """Raise KeyRangesApart if `join` would."""
        plan_joins(record, keys)

    def join(self, record: SubscriptionRecord, owners: Mapping[KeyRange, str | None]) -> None:
        """Create each range in `owners` from its released parts. Anybody may get one whose owner is None."""
        with payloads.optional():
            joins = [join._replace(owner=owners[join.key]) for join in plan_joins(record, owners)]
            apply_joins(record, joins)


class Balancer:
    """Balances one node's subscriptions. Only one call may run at a time."""

    def __init__(self, store: Store | None = None) -> None:
        self._store = store or Store()
        self._tracked: dict[int, _Subscription] = {}

    @property
    def rejoining(self) -> set[int]:
        """The subscriptions whose deliveries wait for another run."""
        return {subscription_id for subscription_id, tracked in self._tracked.items() if tracked.is_rejoining}

    def run(
        self,
        connected: Mapping[int, Collection[str]],
        *,
        now_seconds: float,
        saturated: Collection[tuple[int, str]] = (),
        only_rejoining: bool = False,
    ) -> None:
        """Take a reading of each subscription, and act on it.

        Args:
            connected: The names of the connected consumers, by subscription id.
            now_seconds: The time of the reading.
            saturated: The subscription id and the name of each saturated worker.
            only_rejoining: Whether to look only at the subscriptions that are `rejoining`.
        """
        candidate_ids = self.rejoining if only_rejoining else connected.keys() | self._tracked.keys()
        consumer_counts = {
            subscription_id: len(connected[subscription_id])
            for subscription_id in candidate_ids & connected.keys()
        }
        records = {record.subscription_id: record for record in self._store.list_to_balance(consumer_counts)}

        # Forget the subscriptions that have nothing left to balance, or that this node no longer serves.
        for subscription_id in candidate_ids - records.keys():
            self._tracked.pop(subscription_id, None)

        # Reading the cursors is expensive, so leave out the subscriptions where nothing has happened.
        for subscription_id in self._find_idle(records.values(), connected):
            self._tracked[subscription_id].idle_at = now_seconds
            del records[subscription_id]
        if not records:
            return

        states = self._store.read(list(records.values()))
        for record, (ownerships, cursors, due_keys) in zip(records.values(), states, strict=True):
            consumers = connected[record.subscription_id]
            tracked = self._tracked.setdefault(record.subscription_id, _Subscription(self._store))
            tracked.observe(record, ownerships, cursors, due_keys, consumers, now_seconds=now_seconds)

        self._act_in_turn(records, connected, saturated)

    def _act_in_turn(
        self,
        records: Mapping[int, SubscriptionRecord],
        connected: Mapping[int, Collection[str]],
        saturated: Collection[tuple[int, str]],
    ) -> None:
        """Act on these subscriptions until `WORK_SECONDS` are spent, beginning with the longest waiting."""
        deadline = monotonic() + WORK_SECONDS
        waiting_ids = [subscription_id for subscription_id in self._tracked if subscription_id in records]

        for subscription_id in waiting_ids:
            # Inserting it again makes it go last in the next run.
            tracked = self._tracked.pop(subscription_id)
            self._tracked[subscription_id] = tracked

            try:
                tracked.act(
                    {name for name in connected[subscription_id] if (subscription_id, name) in saturated}
                )
            except (ScalableError, OperationalError) as error:
                logger.info("Could not balance subscription %s: %s", records[subscription_id].name, error)
            if monotonic() >= deadline:
                break

    def _find_idle(
        self, records: Collection[SubscriptionRecord], connected: Mapping[int, Collection[str]]
    ) -> list[int]:
        """Return the ids of the subscriptions that need no reading, because it would equal the last one.

        Such a subscription had nothing left to do at its last reading, and its logs have not grown since.
        """
        known_ends: dict[int, dict[SegmentKey, int]] = {}
        for record in records:
            tracked = self._tracked.get(record.subscription_id)
            if tracked is not None and tracked.is_settled(record, connected[record.subscription_id]):
                known_ends[record.subscription_id] = tracked.log_ends

        logs = {log for ends in known_ends.values() for log in ends}
        if not logs:
            return []

        current_ends = self._store.read_ends(list(logs))
        return [
            subscription_id
            for subscription_id, ends in known_ends.items()
            if all(current_ends.get(log) == end for log, end in ends.items())
        ]


class _Subscription:
    """What the balancer remembers of one subscription. Each run calls `observe`, and then `act`."""

    _record: SubscriptionRecord

    def __init__(self, store: Store) -> None:
        self._store = store

        # The last reading, which `observe` replaces.
        self._read_at = 0.0
        """The time of the reading. `act` follows it at once, and so uses this as the current time."""
        self._ownerships = Ownerships({}, frozenset())
        self._connected: frozenset[str] = frozenset()
        self._was_exclusive = False
        self._due_keys: DueKeys = {}
        self._cursors: dict[KeyRange, CursorBacklog] = {}
        self._paces: dict[KeyRange, Pace] = {}
        self._ranges_by_consumer: dict[str, list[KeyRange]] = {}
        """Each connected consumer's ranges, after the current handovers."""
        self._previously_owned: list[KeyRange] = []
        """The ranges that had owners in the reading before the last."""
        self._segment_ids: set[int] = set()
        self._unfinished_cursors: list[CursorBacklog] = []
        """The cursors with a backlog in sealed segments, including those that still wait for ancestors."""

        # Leaving out readings while nothing happens.
        self.log_ends: dict[SegmentKey, int] = {}
        """The stable offsets of the active segments, once time alone can cause no further action."""
        self.idle_at: float | None = None
        """When a run last left out the reading, because the `log_ends` had not moved."""

        # Rejoining.
        self._joining: Mapping[KeyRange, Mapping[KeyRange, str | None]] = {}
        """The ranges that a rejoin will create, with their parts and who owned those."""
        self._release_requested_at = 0.0
        """When the owners were asked to release the parts in `_joining`."""
        self._next_rejoin_at: float | None = None
        """The earliest time for the next rejoin, or None if it need not wait."""
        self._backoff = 1
        """Stretches the waits for a rejoin. It doubles when one fails, or moves keys that may move back."""

    @property
    def is_rejoining(self) -> bool:
        return bool(self._joining) and self._read_at < self._release_requested_at + RELEASE_SECONDS

    @property
    def _may_start_rejoin(self) -> bool:
        return self._next_rejoin_at is None or self._read_at >= self._next_rejoin_at

    def observe(
        self,
        record: SubscriptionRecord,
        ownerships: Ownerships,
        cursors: Sequence[CursorBacklog],
        due: DueKeys,
        connected: Collection[str],
        *,
        now_seconds: float,
    ) -> None:
        """Add a reading to each range's pace, and keep the state on which `act` will decide.

        `due` has the due message keys of each range.
        """
        self.log_ends = {}
        self._due_keys = due
        self._cursors = {
            cursor.key_range: cursor for cursor in cursors if cursor.key_range in ownerships.owned
        }

        # These steps compare with the previous reading, so they come before it is replaced.
        self._update_paces(record, self._ownerships, ownerships, connected, now_seconds)
        self._previously_owned = sorted(
            key_range for key_range, ownership in self._ownerships.owned.items() if ownership.owner
        )

        # Earlier attempts to rejoin say nothing about other consumers, or about another kind of subscription.
        if self._connected != frozenset(connected):
            self._connected = frozenset(connected)
            self._backoff = 1
        if record.exclusive != self._was_exclusive:
            self._was_exclusive = record.exclusive
            self._joining = {}
            self._backoff = 1
            self._next_rejoin_at = None

        self._read_at = now_seconds
        self._record = record
        self._ownerships = ownerships
        self._segment_ids = {cursor.segment_id for cursor in cursors}
        self._unfinished_cursors = [
            cursor for cursor in cursors if cursor.terminated and cursor.ordered_backlog
        ]

        self._ranges_by_consumer = {name: [] for name in sorted(connected)}
        for key_range in self._paces:
            if (target := ownerships.owned[key_range].target) in self._ranges_by_consumer:
                self._ranges_by_consumer[target].append(key_range)

    def _update_paces(
        self,
        record: SubscriptionRecord,
        previous: Ownerships,
        current: Ownerships,
        connected: Collection[str],
        now_seconds: float,
    ) -> None:
        """Add a reading of each range's cursor to the range's pace.

        `previous` and `current` are the ranges' owners at the previous reading and at this one. The fields
        `_read_at` and `_connected` must still be those of the previous reading.

        A range starts a new pace in a new generation, because the speed of an earlier owner says nothing
        about the current one. While an operator has paused the subscription, each reading starts a new pace.
        A single reading is too little to judge a range by, so the growing backlog moves no keys.
        """
        # Since the previous reading, runs have left this subscription out because nothing had changed.
        # Record that, or the paces would average the new traffic over all that time.
        if self.idle_at is not None and self.idle_at > self._read_at:
            for pace in self._paces.values():
                pace.repeat(self.idle_at)

        has_new_consumer = not self._connected.issuperset(connected)
        new_paces = {}
        for key_range, cursor in self._cursors.items():
            # A due key with an `attempt` waits for a retry. That may fail again, so more consumers would not
            # help. Only the other due keys can make the range count as behind.
            has_due_keys = any(due_key.attempt is None for due_key in self._due_keys.get(key_range, ()))
            reading = Reading(now_seconds, cursor.ordered_backlog, cursor.stable_offset, has_due_keys)

            keeps_pace = (
                key_range in self._paces
                and not record.pause
                and previous.owned[key_range].generation == current.owned[key_range].generation
            )
            if not keeps_pace:
                new_paces[key_range] = Pace(reading)
                continue

            pace = self._paces[key_range]
            pace.add(reading)
            new_paces[key_range] = pace

            # Samples are normally `RETRY_SECONDS` apart. Allow the next one at once if there is a new helper,
            # or if a handover has not changed the generation, and so may have been cancelled.
            if previous.owned[key_range].in_hand_over or has_new_consumer:
                pace.sampled_at = None

        self._paces = new_paces

    def act(self, saturated: Collection[str]) -> None:
        """Finish a rejoin, or else share backlogs and start one. If all is quiet, note the `log_ends`."""
        # Ranges can await a rejoin that this balancer does not know of, because an earlier leader began it.
        if self._joining or self._list_awaiting_rejoin(self._ownerships.owned):
            self._finish_rejoin()
            return

        if self._record.shares_segments:
            self._share_backlog(saturated)
        if self._may_start_rejoin:
            self._start_rejoin()

        # Time alone will cause no further action, so runs can leave out the reading until a log grows.
        if self._may_start_rejoin and all(map(self._is_quiet, self._cursors)):
            self.log_ends = {
                SegmentKey(self._record.incarnation, key_range.segment_id): cursor.stable_offset
                for key_range, cursor in self._cursors.items()
                if not cursor.terminated
            }

    def is_settled(self, record: SubscriptionRecord, connected: Collection[str]) -> bool:
        """Return whether only a new message could give the balancer something to do."""
        return bool(self.log_ends) and record == self._record and self._connected == set(connected)

    def _is_quiet(self, key_range: KeyRange) -> bool:
        """Return whether a range is empty, and has kept up for so long that no rejoin is still to come."""
        is_empty = not self._cursors[key_range].backlog
        return is_empty and self._has_caught_up(key_range, RESET_SECONDS * self._backoff)

    def _has_caught_up(self, key_range: KeyRange, seconds: float) -> bool:
        return (
            self._paces[key_range].caught_up_seconds >= seconds
            and not self._ownerships.owned[key_range].in_hand_over
        )

    def _is_unchanged(self, plan: AssignmentPlan, ranges: Collection[KeyRange]) -> bool:
        """Return whether these ranges are still owned as in the reading, which took no lock."""
        return all(plan.owned.get(key_range) == self._ownerships.owned[key_range] for key_range in ranges)

    # Backlogs

    def _share_backlog(self, saturated: Collection[str]) -> None:
        """Move work from the consumers that are behind to idle ones. Each idle consumer helps at most one.

        A consumer is idle if it is not saturated, and none of its ranges is behind or too new to tell.
        """
        busy_ranges = {
            consumer: [key_range for key_range in ranges if self._keeps_busy(key_range)]
            for consumer, ranges in self._ranges_by_consumer.items()
        }
        idle = [
            consumer for consumer, ranges in busy_ranges.items() if not ranges and consumer not in saturated
        ]
        # The consumers with the fewest hashes help first.
        idle.sort(
            key=lambda consumer: sum(key_range.size for key_range in self._ranges_by_consumer[consumer])
        )
        if not idle:
            return

        if self._share_old_backlog(idle):
            return

        behind: dict[str, list[KeyRange]] = {}
        for consumer, ranges in busy_ranges.items():
            if shareable_ranges := self._list_shareable(ranges):
                behind[consumer] = shareable_ranges

        # A consumer that pauses, or that acknowledges on a timer, also looks behind. It is certainly
        # overloaded only if it is saturated, or was behind even just after an acknowledgement (`needs_help`).
        overloaded = {
            consumer: ranges
            for consumer, ranges in behind.items()
            if consumer in saturated or any(self._paces[key_range].needs_help for key_range in ranges)
        }
        if overloaded:
            behind = overloaded
        elif self._record.multi_topic:
            return  # Nobody is overloaded, and the idle consumers may have work in other topics.
        else:
            # Nobody is overloaded, so move keys only to consumers that have none at all.
            idle = [consumer for consumer in idle if not self._ranges_by_consumer[consumer]]

        if most_urgent := self._choose_most_urgent(behind, count=len(idle)):
            self._share_samples(most_urgent, idle, saturated)

    def _choose_most_urgent(
        self, behind: Mapping[str, list[KeyRange]], *, count: int
    ) -> dict[str, list[KeyRange]]:
        """Return at most `count` of the consumers that are behind, those that would take longest first.

        If any of them is behind in a sealed segment, whose children wait, the others get no help.
        """
        behind_in_sealed = [
            consumer
            for consumer, ranges in behind.items()
            if any(self._cursors[key_range].terminated for key_range in ranges)
        ]
        consumers = behind_in_sealed or list(behind)

        def time_to_finish(consumer: str) -> float:
            return max(self._paces[key_range].windows_to_finish for key_range in behind[consumer])

        consumers.sort(key=time_to_finish, reverse=True)
        return {consumer: behind[consumer] for consumer in consumers[:count]}

    def _share_samples(
        self, behind: Mapping[str, Sequence[KeyRange]], idle: Sequence[str], saturated: Collection[str]
    ) -> None:
        """Sample the ranges of the consumers that are `behind`, and move shares of them to `idle` ones."""
        sampled_ranges = [key_range for ranges in behind.values() for key_range in ranges]
        cpu_seconds = SAMPLE_CPU_SECONDS / len(sampled_ranges)
        samples = {key_range: self._sample(key_range, cpu_seconds) for key_range in sampled_ranges}
        due_keys = {key_range: self._due_keys.get(key_range, ()) for key_range in samples}
        due_counts = self._store.count_due(self._record, due_keys)

        work_by_owner: dict[str, dict[KeyRange, Weights]] = {}
        for name, ranges in behind.items():
            work_by_owner[name] = {
                key_range: self._weigh(key_range, samples[key_range], due_counts[key_range])
                for key_range in ranges
            }

        with self._store.change(self._record) as plan:
            # A consumer that has just reconnected is stored as disconnected for up to a second, and can
            # neither give nor get a range until then. Try again in the next run, with new samples.
            disconnected = plan.consumers.difference(plan.connected)
            if not disconnected.isdisjoint([*behind, *idle]):
                for key_range in samples:
                    self._paces[key_range].sampled_at = None
                return

            # Under the lock, leave out the owners whose ranges have changed since the reading.
            loads = {
                name: sum(sum(weights.values()) for weights in work.values())
                for name, work in work_by_owner.items()
                if self._is_unchanged(plan, work) and plan.shares_segments
            }
            available_helpers = [name for name in idle if name in plan.connected]

            for name, helpers in match_helpers(loads, available_helpers).items():
                work = work_by_owner[name]
                if name in saturated:
                    self._share_saturated(plan, work, name, helpers, samples)
                elif not self._ranges_by_consumer[helpers[0]]:  # The helper has no keys, so any share helps.
                    plan.share(work, name, helpers)
                elif loads[name] < MIN_HOT_MESSAGES:  # A few slow messages meet in one consumer by chance.
                    continue
                elif all(self._lags_little(key_range, due_counts[key_range].total()) for key_range in work):
                    # A helper with traffic of its own gets a quarter. Half would overload it, and the keys
                    # would come back.
                    plan.share(work, name, helpers[:1], kept=3)
                else:
                    plan.share(work, name, helpers)

    def _share_saturated(
        self,
        plan: AssignmentPlan,
        work: dict[KeyRange, Weights],
        owner: str,
        helpers: Sequence[str],
        samples: Mapping[KeyRange, Sample],
    ) -> None:
        """Share the work of a saturated worker, which keeps the share that it is working on."""
        ranges = list(work)
        running = _find_oldest(ranges, samples)

        if any(cursor.set_aside for cursor in self._cursors.values()):
            # The subscription has pending messages, which no sample shows, and the worker may be running one.
            # Let the worker keep one hash at an end of a range instead: the end with fewer sampled messages.
            # That hash needs a weight, so that it is part of a share.
            key_range = ranges[0]
            edge_hash = min(key_range.hashes, key=lambda hash16: samples[key_range].counts[hash16])
            running = KeyRange(key_range.segment_id, (edge_hash, edge_hash))
            work[key_range] = {edge_hash: 1, **work[key_range]}

        plan.share(work, owner, helpers, running=running)

    def _share_old_backlog(self, idle: Sequence[str]) -> bool:
        """Share sealed ranges as soon as they get an owner, if their descendants have a backlog too.

        A subscription that is far behind passes through many sealed segments. Each may end before its pace is
        known, so waiting for the pace would leave the idle consumers idle. Returns whether any was shared.
        """
        # These sealed ranges had no owner at the previous reading. Those that have one now have just opened.
        # The others still wait for an ancestor.
        unread_backlogs = {
            cursor.key_range: cursor.ordered_backlog
            for cursor in self._unfinished_cursors
            if not find_overlapping(self._previously_owned, cursor.key_range)
        }

        opened_ranges: list[KeyRange] = []
        for ranges in self._ranges_by_consumer.values():
            opened_ranges += [key_range for key_range in ranges if key_range in unread_backlogs]
        has_waiting_ranges = len(opened_ranges) < len(unread_backlogs)
        if not opened_ranges or not has_waiting_ranges:
            return False

        with self._store.change(self._record) as plan:
            layout = self._store.read_layout(self._record, self._segment_ids)
            groups = plan.group_by_target(
                key_range for key_range in opened_ranges if self._is_unchanged(plan, [key_range])
            )
            # An owner needs help in proportion to the backlog that waits for its ranges.
            loads = {
                name: sum(
                    key_range.size * _count_waiting_behind(key_range, layout, unread_backlogs)
                    for key_range in ranges
                )
                for name, ranges in groups.items()
            }

            matches = match_helpers(loads, [name for name in idle if name in groups])
            for name, helpers in matches.items():
                # Share each range by itself, so that the parents of a merge are cut at the same hashes. Each
                # consumer can then go on in the child without waiting for another.
                for key_range in groups[name]:
                    plan.share_evenly([key_range], name, helpers)
        return bool(matches)

    def _keeps_busy(self, key_range: KeyRange) -> bool:
        """Return whether a range is behind or too new to tell, so that its owner cannot help others."""
        return self._paces[key_range].is_behind or not self._paces[key_range].is_known

    def _lags_little(self, key_range: KeyRange, due_messages: int) -> bool:
        """Return whether a range's waiting work is less than `RETRY_SECONDS` of traffic."""
        waiting_messages = self._cursors[key_range].ordered_backlog + due_messages
        return waiting_messages < self._paces[key_range].arrival_rate * RETRY_SECONDS

    def _list_shareable(self, busy: Sequence[KeyRange]) -> list[KeyRange]:
        """Return those of a consumer's `busy` ranges that have a known pace and are not in a handover.

        Return none if they were all sampled lately, or if they are a single hash, which cannot be shared.
        """
        ranges = [
            key_range
            for key_range in busy
            if self._paces[key_range].is_known and not self._ownerships.owned[key_range].in_hand_over
        ]
        if not any(map(self._is_sample_due, ranges)):
            return []
        hash_count = sum(key_range.size for key_range in ranges)
        return ranges if hash_count > 1 else []

    def _is_sample_due(self, key_range: KeyRange) -> bool:
        sampled_at = self._paces[key_range].sampled_at
        return sampled_at is None or self._read_at - sampled_at >= RETRY_SECONDS

    def _sample(self, key_range: KeyRange, cpu_seconds: float) -> Sample:
        self._paces[key_range].sampled_at = self._read_at
        return self._store.sample(self._record, key_range, cpu_seconds)

    def _weigh(self, key_range: KeyRange, sample: Sample, due: Counter[int]) -> Weights:
        """Estimate a range's waiting messages by hash, including the `due` pending ones.

        The sample covers only the start of the backlog, so its counts are scaled up. Hashes that it lacks may
        come later, and get a small even weight.
        """
        scale = max(1.0, self._cursors[key_range].ordered_backlog / max(1, sample.offsets))
        unseen_weight = UNSEEN_FRACTION * (scale - 1) * max(1, sample.counts.total())
        weights = spread_evenly(key_range, unseen_weight) if unseen_weight else {}

        # Adding the two counters gives the hashes that occur in either.
        return weights | {
            hash16: sample.counts[hash16] * scale + due[hash16] for hash16 in sample.counts + due
        }

    # Rejoining

    def _start_rejoin(self) -> None:
        """Ask the owners to release the ranges that should be joined. `_finish_rejoin` does the rest."""
        # A *run* is a sequence of neighbouring ranges. An exclusive subscription must join all of its runs.
        all_ranges = self._ownerships.owned
        runs = find_runs(all_ranges) if self._record.exclusive else self._find_needless_divisions()
        if not runs:
            return

        self._next_rejoin_at = self._read_at + RETRY_SECONDS
        if self._record.exclusive:
            self._store.check_join(self._record, runs)  # Interrupt nobody while it cannot succeed.

        with self._store.change(self._record, {key_range.segment_id for key_range in runs}) as plan:
            # Leave out the runs that have changed since the reading, unless the segments must become whole.
            self._joining = {}
            for joined, parts in runs.items():
                if self._record.exclusive or self._is_unchanged(plan, parts):
                    self._joining[joined] = {part: self._ownerships.owned[part].owner for part in parts}

            self._release_requested_at = self._read_at
            self._request_releases(plan)

    def _request_releases(self, plan: AssignmentPlan) -> None:
        """Hand the parts of the ranges in `_joining` over to `NOBODY`. Only readable parts have owners."""
        for key_range in plan.list_readable():
            if not key_range.is_whole and any(joined.contains(key_range) for joined in self._joining):
                plan.move(key_range, NOBODY)

    def _find_needless_divisions(self) -> dict[KeyRange, list[KeyRange]]:
        """Return the runs of neighbours that have caught up, by the range that should replace each.

        Joining drained ranges, or those of one owner, moves no key. A *reset* joins the ranges of different
        owners, which does move keys. It therefore waits longer, and needs a reason: see `_find_resets`.
        """
        quiet_ranges = {
            key_range for key_range in self._paces if self._has_caught_up(key_range, REJOIN_SECONDS)
        }
        runs = find_runs(quiet_ranges & self._ownerships.drained_ranges)

        active_by_consumer = [
            {key_range for key_range in ranges if not self._cursors[key_range].terminated}
            for ranges in self._ranges_by_consumer.values()
        ]
        resets = self._find_resets(active_by_consumer, quiet_ranges)

        reset_seconds = RESET_SECONDS * self._backoff
        for parts in resets.values():
            # Once any reset is due, the others go along with it. The load may divide these ranges again, so
            # the next reset must wait longer.
            if all(self._has_caught_up(part, reset_seconds) for part in parts):
                self._back_off()
                return runs | resets

        for ranges in active_by_consumer:
            runs |= find_runs(ranges & quiet_ranges)
        return runs

    def _find_resets(
        self, active_by_consumer: Sequence[set[KeyRange]], quiet_ranges: set[KeyRange]
    ) -> dict[KeyRange, list[KeyRange]]:
        """Return the runs of neighbours that are worth joining even if keys move, by the joined range.

        All parts of such a run are among the `quiet_ranges`, which have caught up. At least one part is both
        costly (see `_list_costly`) and spare. `active_by_consumer` has each consumer's ranges in active
        segments.
        """
        active_ranges = {key_range for ranges in active_by_consumer for key_range in ranges}

        # The joined range has only one owner, so the others lose their parts. A range is *spare* if its owner
        # would still have work without it: another range here, or presumably one in another topic.
        spare_ranges: set[KeyRange] = set()
        for ranges in active_by_consumer:
            if len(ranges) > 1 or self._record.multi_topic:
                spare_ranges |= ranges
        costly_spare_ranges = spare_ranges.intersection(self._list_costly(active_ranges))

        runs = find_runs(active_ranges & quiet_ranges)
        return {joined: parts for joined, parts in runs.items() if costly_spare_ranges.intersection(parts)}

    def _list_costly(self, active: Collection[KeyRange]) -> Collection[KeyRange]:
        """Return the `active` ranges that are worth joining even if their keys move.

        These are the ranges whose segment is near the limit on ranges, or has enough traffic to make
        filtering expensive. If the whole subscription has too many ranges, all of them are costly. The same
        holds for a multi-topic subscription, which is balanced by whole segments.
        """
        ranges_by_segment = by_segment(active)
        consumer_count = len(self._ranges_by_consumer)
        max_ranges = MAX_RANGES_PER_CONSUMER * max(consumer_count, len(ranges_by_segment))
        if self._record.multi_topic or len(active) > max_ranges:
            return active

        max_ranges_per_segment = (MAX_RANGES_PER_CONSUMER - 1) * consumer_count
        costly_ranges = []
        for key_range in active:
            is_crowded = len(ranges_by_segment[key_range.segment_id]) > max_ranges_per_segment
            if is_crowded or self._paces[key_range].arrival_rate >= BUSY_RATE:
                costly_ranges.append(key_range)
        return costly_ranges

    def _list_awaiting_rejoin(self, owned: Owned) -> list[KeyRange]:
        """Return the ranges that were handed over to `NOBODY` for a rejoin.

        A sealed range is also handed over to `NOBODY` if a skip or an eviction has moved its cursor to the
        end, because its owner must release it before it can drain. Such ranges are left out.
        """
        finished_ranges = {
            key_range
            for key_range, cursor in self._cursors.items()
            if cursor.terminated and cursor.ordered_offset >= cursor.end_offset
        }
        return [
            key_range
            for key_range, ownership in owned.items()
            if ownership.target == NOBODY and key_range not in finished_ranges
        ]

    def _finish_rejoin(self) -> None:
        """Join the ranges in `_joining` once their owners have released all parts.

        If the owners take too long, join only the ranges that are ready, and give the other parts back.
        """
        owned_ranges = sorted(
            key_range
            for key_range, ownership in self._ownerships.owned.items()
            if ownership.owner is not None
        )
        released = [joined for joined in self._joining if not find_overlapping(owned_ranges, joined)]

        if len(released) < len(self._joining):
            # The owners in an exclusive subscription release a range only after acknowledging its messages.
            # Its segments must become whole in the end, so each attempt gives them more time.
            wait_seconds = RELEASE_SECONDS * (self._backoff if self._record.exclusive else 1)
            if self._read_at < self._release_requested_at + wait_seconds:
                if self._record.exclusive:  # More ranges may have become readable.
                    with self._store.change(self._record) as plan:
                        self._request_releases(plan)
                return

            self._back_off()
            self._next_rejoin_at = self._read_at + REJOIN_SECONDS * self._backoff
            # A drained part that is joined with an undrained one blocks its descendants again. Only an
            # exclusive subscription joins such parts, so it joins all of its ranges or none.
            if self._record.exclusive:
                released = []

        joining = self._joining
        self._joining = {}
        former_owners = {part: name for parts in joining.values() for part, name in parts.items()}
        try:
            new_owners = {joined: self._find_sole_owner(joining[joined]) for joined in released}
            self._store.join(self._record, new_owners)
        finally:
            # Even if the join fails, no range may stay without an owner.
            self._return_to_owners(former_owners)

    def _find_sole_owner(self, parts: Mapping[KeyRange, str | None]) -> str | None:
        """Return the connected consumer that owned all parts, if any. It keeps the joined range."""
        name, *others = set(parts.values())
        return name if name in self._connected and not others else None

    def _return_to_owners(self, owners: Mapping[KeyRange, str | None]) -> None:
        """Cancel the handovers to `NOBODY` that remain, and give those ranges to their former `owners`.

        If a former owner is no longer connected, storing the plan finds another.
        """
        with self._store.change(self._record) as plan:
            for key_range in self._list_awaiting_rejoin(plan.owned):
                plan.owned[key_range] = replace(plan.owned[key_range], next_owner=None)
                name = owners.get(key_range)
                if name and name in plan.connected:
                    plan.move(key_range, name)

    def _back_off(self) -> None:
        self._backoff = min(2 * self._backoff, MAX_BACKOFF)


def _find_oldest(ranges: Sequence[KeyRange], samples: Mapping[KeyRange, Sample]) -> KeyRange | None:
    """Return the hash of the oldest sampled message, as a range. Its owner is probably handling it now."""
    first_messages: list[tuple[int, int, int]] = []
    for key_range in ranges:
        for hash16, offset in samples[key_range].first_offsets.items():
            first_messages.append((key_range.segment_id, offset, hash16))
    if not first_messages:
        return None

    segment_id, _, hash16 = min(first_messages)
    return KeyRange(segment_id, (hash16, hash16))


def _count_waiting_behind(key_range: KeyRange, layout: Layout, backlogs: Mapping[KeyRange, int]) -> int:
    """Return the backlog that waits for a range in its descendants. The range's first hash stands for all."""
    descendant_ids = layout.descendants(key_range.segment_id)
    first_hash, _ = key_range.hashes
    return sum(
        backlog
        for later_range, backlog in backlogs.items()
        if later_range.segment_id in descendant_ids and later_range.has_hash(first_hash)
    )
