"""Follow the cursors of the subscriptions that a node leads, and adapt their key ranges.

Decisions come from readings without locks, so each change first checks that its ranges are as they were. What
the balancer remembers only paces it: a new leader starts afresh. See docs/design/ordered-delivery.md.

Every second, it takes a *reading* of each range's cursor. The recent ones are the range's *pace*. Two actions
can follow:

* It *shares* a backlog. If A is behind and B is not, it samples A's waiting messages by hash, and moves a
  part of them to the *helper* B. A worker is *saturated* if all of its handlers have been running for long.
* It *rejoins* neighbouring ranges that have caught up, because filtering a segment costs CPU. One run hands
  them over to `NOBODY`. A later one joins those that were released, and returns the others to their owners.

`scalable.domain.subscriptions.balance` has the arithmetic. As there, a `key` is usually a `KeyRange`.
"""

import logging
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from math import inf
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
"""How far beyond the owned segments the balancer looks for an old backlog."""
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
        """Return each subscription's owners, its cursors, and the keys whose pending messages are due."""
        found = subscriptions.read_to_balance(
            [each.subscription_id for each in records], generations=LOOKAHEAD_GENERATIONS
        )
        by_name = {(each.incarnation, each.name): found[each.subscription_id] for each in records}
        cursors = get_storage().backlogs_by_subscription({key: ids for key, (ids, _) in by_name.items()})
        due = pending.list_due(found.keys())
        return [
            (stored, cursors[key], group_by_range(record, stored.owned, due[record.subscription_id]))
            for record, (key, (_, stored)) in zip(records, by_name.items(), strict=True)
        ]

    def count_due(self, record: SubscriptionRecord, due: DueKeys) -> Mapping[KeyRange, Counter[int]]:
        return count_messages(record, due)

    def read_layout(self, record: SubscriptionRecord, segment_ids: Collection[int]) -> Layout:
        return subscriptions.read_layout(record.incarnation, segment_ids)

    def read_ends(self, logs: Sequence[SegmentKey]) -> dict[SegmentKey, int]:
        """Return the stable offsets of those segments that are active."""
        found = get_storage().poll_logs([log.incarnation for log in logs], [log.segment_id for log in logs])
        pairs = zip(logs, found, strict=True)
        return {log: bounds.stable_offset for log, bounds in pairs if bounds and not bounds.terminated}

    def sample(self, record: SubscriptionRecord, key: KeyRange, cpu_seconds: float) -> Sample:
        with payloads.optional():
            return sample_hashes(record, key, Scan(cpu_seconds=cpu_seconds))

    @contextmanager
    def change(self, record: SubscriptionRecord, named: Collection[int] = ()) -> Iterator[AssignmentPlan]:
        """Yield the current assignment under the subscription lock, and store the changes to it."""
        with (
            transaction.atomic(),
            change_assignment(subscriptions.lock(record.subscription_id), named=named) as plan,
        ):
            yield plan

    def check_join(self, record: SubscriptionRecord, keys: Collection[KeyRange]) -> None:
        """Raise KeyRangesApart if `join` would."""
        plan_joins(record, keys)

    def join(self, record: SubscriptionRecord, owners: Mapping[KeyRange, str | None]) -> None:
        """Replace the released ranges within each of these by one, with the given owner or else any."""
        with payloads.optional():
            apply_joins(
                record, [each._replace(owner=owners[each.key]) for each in plan_joins(record, owners)]
            )


class Balancer:
    """Balances one node's subscriptions. Only one call may run at a time."""

    def __init__(self, store: Store | None = None) -> None:
        self._store = store or Store()
        self._tracked: dict[int, _Subscription] = {}

    @property
    def rejoining(self) -> set[int]:
        """The subscriptions whose deliveries wait for another run."""
        return {key for key, each in self._tracked.items() if each.is_rejoining}

    def run(
        self,
        connected: Mapping[int, Collection[str]],
        *,
        now_seconds: float,
        saturated: Collection[tuple[int, str]] = (),
        only_rejoining: bool = False,
    ) -> None:
        """Take a reading and act on it. `connected` has the consumers by subscription id."""
        due = self.rejoining if only_rejoining else connected.keys() | self._tracked.keys()
        records = self._store.list_to_balance({key: len(connected[key]) for key in due & connected.keys()})
        by_id = {record.subscription_id: record for record in records}
        self._tracked = {key: each for key, each in self._tracked.items() if key in by_id or key not in due}
        for key in self._find_idle(records, connected):
            self._tracked[key].idle_at = now_seconds
            del by_id[key]
        if not (records := list(by_id.values())):
            return
        for key, (stored, cursors, due_keys) in zip(by_id, self._store.read(records), strict=True):
            tracked = self._tracked.setdefault(key, _Subscription(self._store))
            tracked.observe(by_id[key], stored, cursors, due_keys, connected[key], now_seconds=now_seconds)

        deadline = monotonic() + WORK_SECONDS
        for key in [key for key in self._tracked if key in by_id]:
            self._tracked[key] = tracked = self._tracked.pop(key)  # It goes last in the next run.
            try:
                tracked.act({name for name in connected[key] if (key, name) in saturated})
            except (ScalableError, OperationalError) as error:
                logger.info("Could not balance subscription %s: %s", by_id[key].name, error)
            if monotonic() >= deadline:
                break

    def _find_idle(
        self, records: Sequence[SubscriptionRecord], connected: Mapping[int, Collection[str]]
    ) -> list[int]:
        """Return the settled subscriptions that have no new messages. Their reading would be the same."""
        ends = {
            key: self._tracked[key].log_ends
            for record in records
            if (key := record.subscription_id) in self._tracked
            and self._tracked[key].is_settled(record, connected[key])
        }

        if not (logs := list({log for each in ends.values() for log in each})):
            return []
        current = self._store.read_ends(logs)
        return [key for key, each in ends.items() if each.items() <= current.items()]


class _Subscription:
    """What the balancer remembers of one subscription. Each run calls `observe`, and then `act`."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.log_ends: dict[SegmentKey, int] = {}
        """The stable offsets of the active segments, once time alone can cause no further action."""
        self.idle_at = -inf
        """When the last reading was last confirmed."""
        self._paces: dict[KeyRange, Pace] = {}
        self._stored = Ownerships({}, frozenset())
        self._connected: frozenset[str] = frozenset()
        self._was_exclusive = False
        self._joining: Mapping[KeyRange, Mapping[KeyRange, str | None]] = {}
        """The ranges that a rejoin will create, with their parts and who owned those."""
        self._now = self._requested_at = self._retry_at = -inf
        self._backoff = 1
        """Stretches the waits for a rejoin. It doubles when one fails, or moves keys that may move back."""

    @property
    def is_rejoining(self) -> bool:
        return bool(self._joining) and self._now < self._requested_at + RELEASE_SECONDS

    def observe(
        self,
        record: SubscriptionRecord,
        stored: Ownerships,
        cursors: Sequence[CursorBacklog],
        due: DueKeys,
        connected: Collection[str],
        *,
        now_seconds: float,
    ) -> None:
        """Add a reading to each range's pace, and keep the state on which `act` will decide.

        A new generation starts a new pace, because the speed of an earlier owner says nothing about this one.
        A paused subscription keeps none, so no backlog moves its keys.
        """
        self.log_ends, self._due = {}, due
        if self.idle_at > self._now:  # Readings were left out, because nothing had changed.
            for pace in self._paces.values():
                pace.repeat(self.idle_at)
        self._cursors = {each.key_range: each for each in cursors if each.key_range in stored.owned}
        paces = {}
        for key, cursor in self._cursors.items():
            # Retries alone are no backlog, because they may fail again. Beside recovered keys, they count.
            has_due_keys = any(each.attempt is None for each in due.get(key, ()))
            reading = Reading(now_seconds, cursor.ordered_backlog, cursor.stable_offset, has_due_keys)
            has_pace = key in self._paces and not record.pause
            if has_pace and self._stored.owned[key].generation == stored.owned[key].generation:
                paces[key] = self._paces[key]
                paces[key].add(reading)
                if self._stored.owned[key].in_hand_over or not self._connected.issuperset(connected):
                    paces[key].sampled_at = -inf  # A cancelled handover or a joiner need not wait.
            else:
                paces[key] = Pace(reading)

        if self._connected != frozenset(connected):
            self._connected, self._backoff = frozenset(connected), 1
        if record.exclusive != self._was_exclusive:
            self._was_exclusive, self._joining, self._backoff, self._retry_at = record.exclusive, {}, 1, -inf
        self._previously_owned = sorted(key for key, each in self._stored.owned.items() if each.owner)
        self._segment_ids = {each.segment_id for each in cursors}
        self._unfinished = [each for each in cursors if each.terminated and each.ordered_backlog]
        self._record, self._stored, self._paces, self._now = record, stored, paces, now_seconds

        self._ranges_by_consumer: dict[str, list[KeyRange]] = {name: [] for name in sorted(connected)}
        for key in paces:
            if (target := stored.owned[key].target) in self._ranges_by_consumer:
                self._ranges_by_consumer[target].append(key)

    def act(self, saturated: Collection[str]) -> None:
        """Finish a rejoin, or else share backlogs and start one. If all is quiet, note the `log_ends`."""
        if self._joining or self._list_awaiting_rejoin(self._stored.owned):
            self._finish_rejoin()
            return

        if self._record.shares_segments:
            self._share_backlog(saturated)
        if self._now >= self._retry_at:
            self._start_rejoin()

        if self._now >= self._retry_at and all(map(self._is_quiet, self._cursors)):
            self.log_ends = {
                SegmentKey(self._record.incarnation, key.segment_id): cursor.stable_offset
                for key, cursor in self._cursors.items()
                if not cursor.terminated
            }

    def is_settled(self, record: SubscriptionRecord, connected: Collection[str]) -> bool:
        """Return whether only a new message could give the balancer something to do."""
        return bool(self.log_ends) and record == self._record and self._connected == set(connected)

    def _is_quiet(self, key: KeyRange) -> bool:
        """Return whether a range is empty, and has kept up for so long that no rejoin is still to come."""
        return not self._cursors[key].backlog and self._has_caught_up(key, RESET_SECONDS * self._backoff)

    def _has_caught_up(self, key: KeyRange, seconds: float) -> bool:
        return self._paces[key].caught_up_seconds >= seconds and not self._stored.owned[key].in_hand_over

    def _is_unchanged(self, plan: AssignmentPlan, keys: Collection[KeyRange]) -> bool:
        """Return whether these ranges are still owned as in the reading, which took no lock."""
        return all(plan.owned.get(key) == self._stored.owned[key] for key in keys)

    # Backlogs

    def _share_backlog(self, saturated: Collection[str]) -> None:
        """Choose the consumers that get help, at most one for each idle consumer.

        Those that are certainly overloaded go first. Among them, the owners of sealed segments do, whose
        children wait, and then those that would take longest to finish.
        """
        busy = {name: list(filter(self._keeps_busy, keys)) for name, keys in self._ranges_by_consumer.items()}
        idle = sorted(
            (name for name in busy if not busy[name] and name not in saturated),
            key=lambda name: sum(key.size for key in self._ranges_by_consumer[name]),
        )

        if not idle or self._share_old_backlog(idle):
            return

        behind = {name: shareable for name, keys in busy.items() if (shareable := self._list_shareable(keys))}
        if overloaded := {
            name: keys
            for name, keys in behind.items()
            if name in saturated or any(self._paces[key].needs_help for key in keys)
        }:
            behind = overloaded
        else:  # The work may only seem to wait, so only a consumer without any keys gets some.
            idle = [
                name for name in idle if not self._ranges_by_consumer[name] and not self._record.multi_topic
            ]

        sealed = {
            name: keys for name, keys in behind.items() if any(self._cursors[key].terminated for key in keys)
        }
        behind = sealed or behind
        ranked = sorted(
            behind, key=lambda name: -max(self._paces[key].windows_to_finish for key in behind[name])
        )
        if chosen := {name: behind[name] for name in ranked[: len(idle)]}:
            self._share_samples(chosen, idle, saturated)

    def _share_samples(
        self, behind: Mapping[str, Sequence[KeyRange]], idle: Sequence[str], saturated: Collection[str]
    ) -> None:
        """Sample the ranges of the consumers that are `behind`, and move shares of them to `idle` ones.

        The shares are normally equal. A saturated worker keeps the one that it is working on. An owner that
        lags only a little gives a quarter to a helper that already has ranges.
        """

        cpu_seconds = SAMPLE_CPU_SECONDS / sum(map(len, behind.values()))
        samples = {key: self._sample(key, cpu_seconds) for keys in behind.values() for key in keys}
        due = self._store.count_due(self._record, {key: self._due.get(key, ()) for key in samples})
        work = {
            name: {key: self._weigh(key, samples[key], due[key]) for key in keys}
            for name, keys in behind.items()
        }

        with self._store.change(self._record) as plan:
            if plan.consumers.difference(plan.connected).intersection([*behind, *idle]):
                for key in samples:  # A consumer has just reconnected, and the next sweep stores that.
                    self._paces[key].sampled_at = -inf
                return
            loads = {
                name: sum(sum(weights.values()) for weights in ranges.values())
                for name, ranges in work.items()
                if self._is_unchanged(plan, ranges) and plan.shares_segments
            }
            for name, helpers in match_helpers(loads, filter(plan.connected.__contains__, idle)).items():
                if name in saturated:
                    running = _find_oldest(behind[name], samples)
                    if any(each.set_aside for each in self._cursors.values()):
                        # The running message may be pending, and so in no sample. Another hash stands for it.
                        key = behind[name][0]
                        edge = min(key.hashes, key=samples[key].counts.__getitem__)
                        running = KeyRange(key.segment_id, (edge, edge))
                        work[name][key] = {edge: 1, **work[name][key]}
                    plan.share(work[name], name, helpers, running=running)
                elif not self._ranges_by_consumer[helpers[0]]:
                    plan.share(work[name], name, helpers)
                elif loads[name] < MIN_HOT_MESSAGES:  # A few slow messages meet in one consumer by chance.
                    continue
                elif all(self._lags_little(key, due[key].total()) for key in behind[name]):
                    # Half would overload a helper that has traffic of its own, and the keys would come back.
                    plan.share(work[name], name, helpers[:1], kept=3)
                else:
                    plan.share(work[name], name, helpers)

    def _share_old_backlog(self, idle: Sequence[str]) -> bool:
        """Share the ranges that have just become readable, if sealed descendants wait for them.

        Each segment of such a backlog may end before its pace is known. Returns whether any was shared.
        """
        unread = {
            each.key_range: each.ordered_backlog
            for each in self._unfinished
            if not find_overlapping(self._previously_owned, each.key_range)
        }

        opened = [key for keys in self._ranges_by_consumer.values() for key in keys if key in unread]
        if not opened or len(opened) == len(unread):
            return False

        with self._store.change(self._record) as plan:
            layout = self._store.read_layout(self._record, self._segment_ids)
            groups = plan.group_by_target(key for key in opened if self._is_unchanged(plan, [key]))
            loads = dict.fromkeys(groups, 0)
            for name, keys in groups.items():
                for key in keys:
                    later = layout.descendants(key.segment_id)
                    waiting = (
                        each for each in unread if each.segment_id in later and each.has_hash(key.hashes[0])
                    )
                    loads[name] += key.size * sum(unread[each] for each in waiting)

            matches = match_helpers(loads, filter(groups.__contains__, idle))
            for name, helpers in matches.items():
                for key in groups[name]:  # With the same cuts in siblings, all can go on after a merge.
                    plan.share_evenly([key], name, helpers)
        return bool(matches)

    def _keeps_busy(self, key: KeyRange) -> bool:
        """Return whether a range is behind or too new to tell, so that its owner cannot help others."""
        return self._paces[key].is_behind or not self._paces[key].is_known

    def _lags_little(self, key: KeyRange, due_messages: int) -> bool:
        """Return whether a range's waiting work is less than `RETRY_SECONDS` of traffic."""
        return (
            self._cursors[key].ordered_backlog + due_messages < self._paces[key].arrival_rate * RETRY_SECONDS
        )

    def _list_shareable(self, busy: Sequence[KeyRange]) -> list[KeyRange]:
        """Return a consumer's ranges to sample: none if all were sampled lately, or they have one hash."""
        keys = [key for key in busy if self._paces[key].is_known and not self._stored.owned[key].in_hand_over]
        is_due = any(self._now - self._paces[key].sampled_at >= RETRY_SECONDS for key in keys)
        return keys if is_due and sum(key.size for key in keys) > 1 else []

    def _sample(self, key: KeyRange, cpu_seconds: float) -> Sample:
        self._paces[key].sampled_at = self._now
        return self._store.sample(self._record, key, cpu_seconds)

    def _weigh(self, key: KeyRange, sample: Sample, due: Counter[int]) -> Weights:
        """Estimate a range's waiting messages by hash, including the `due` pending ones.

        The sample covers only the start of the backlog, so its counts are scaled up. Hashes that it lacks may
        come later, and get a small even weight.
        """
        scale = max(1.0, self._cursors[key].ordered_backlog / max(1, sample.offsets))
        unseen = UNSEEN_FRACTION * (scale - 1) * max(1, sample.counts.total())
        weights = spread_evenly(key, unseen) if unseen else {}

        return weights | {each: sample.counts[each] * scale + due[each] for each in sample.counts + due}

    # Rejoining

    def _start_rejoin(self) -> None:
        """Ask the owners to release the ranges that should be joined. `_finish_rejoin` does the rest."""
        runs = find_runs(self._stored.owned) if self._record.exclusive else self._find_needless_divisions()
        if not runs:
            return

        self._retry_at = self._now + RETRY_SECONDS
        if self._record.exclusive:
            self._store.check_join(self._record, runs)  # Interrupt nobody while it cannot succeed.

        with self._store.change(self._record, {key.segment_id for key in runs}) as plan:
            self._joining = {
                key: {part: self._stored.owned[part].owner for part in parts}
                for key, parts in runs.items()
                if self._record.exclusive or self._is_unchanged(plan, parts)
            }
            self._requested_at = self._now
            self._request_releases(plan)

    def _request_releases(self, plan: AssignmentPlan) -> None:
        for key in plan.list_readable():
            if not key.is_whole and any(joined.contains(key) for joined in self._joining):
                plan.move(key, NOBODY)

    def _find_needless_divisions(self) -> dict[KeyRange, list[KeyRange]]:
        """Return the runs of neighbours that have caught up, by the range that should replace each.

        Joining drained ranges, or those of one owner, moves no key. A *reset* joins those of different
        owners. It waits longer, and needs a costly range whose owner has other work.
        """
        quiet = {key for key in self._paces if self._has_caught_up(key, REJOIN_SECONDS)}
        runs = find_runs(quiet & self._stored.drained_ranges)

        active_by_consumer = [
            {key for key in keys if not self._cursors[key].terminated}
            for keys in self._ranges_by_consumer.values()
        ]
        active = {key for keys in active_by_consumer for key in keys}
        spare = {
            key for keys in active_by_consumer if len(keys) > 1 or self._record.multi_topic for key in keys
        }
        costly = spare.intersection(self._list_costly(active))
        resets = {
            key: parts for key, parts in find_runs(active & quiet).items() if costly.intersection(parts)
        }

        seconds = RESET_SECONDS * self._backoff
        if any(all(self._has_caught_up(key, seconds) for key in parts) for parts in resets.values()):
            self._back_off()
            return runs | resets

        for keys in active_by_consumer:
            runs |= find_runs(keys & quiet)
        return runs

    def _list_costly(self, active: Collection[KeyRange]) -> Collection[KeyRange]:
        """Return the ranges that are worth joining even if their keys move."""
        segments, consumers = by_segment(active), len(self._ranges_by_consumer)
        if self._record.multi_topic or len(active) > MAX_RANGES_PER_CONSUMER * max(consumers, len(segments)):
            return active

        crowded = (MAX_RANGES_PER_CONSUMER - 1) * consumers
        return [
            key
            for key in active
            if len(segments[key.segment_id]) > crowded or self._paces[key].arrival_rate >= BUSY_RATE
        ]

    def _list_awaiting_rejoin(self, owned: Owned) -> list[KeyRange]:
        """Return the ranges that wait for a rejoin. A finished one is released so that it can drain."""
        finished = {
            key
            for key, each in self._cursors.items()
            if each.terminated and each.ordered_offset >= each.end_offset
        }
        return [key for key, each in owned.items() if each.target == NOBODY and key not in finished]

    def _finish_rejoin(self) -> None:
        """Join the released ranges once all are released or the time is up. Return the others."""
        owned = sorted(key for key, each in self._stored.owned.items() if each.owner is not None)
        released = [key for key in self._joining if not find_overlapping(owned, key)]

        if len(released) < len(self._joining):
            # The owners of an exclusive subscription wait for acknowledgements, and it must become whole.
            wait_seconds = RELEASE_SECONDS * (self._backoff if self._record.exclusive else 1)
            if self._now < self._requested_at + wait_seconds:
                if self._record.exclusive:  # More ranges may have become readable.
                    with self._store.change(self._record) as plan:
                        self._request_releases(plan)
                return
            self._back_off()
            self._retry_at = self._now + REJOIN_SECONDS * self._backoff
            # Joining drained ranges with others blocks descendants, so an exclusive one joins all or none.
            if self._record.exclusive:
                released = []

        joining, self._joining = self._joining, {}
        try:
            self._store.join(self._record, {key: self._find_sole_owner(joining[key]) for key in released})
        finally:
            self._return_to_owners({key: name for parts in joining.values() for key, name in parts.items()})

    def _find_sole_owner(self, parts: Mapping[KeyRange, str | None]) -> str | None:
        """Return the connected consumer that owned all parts, if any. It keeps the joined range."""
        name, *others = set(parts.values())
        return name if name in self._connected and not others else None

    def _return_to_owners(self, owners: Mapping[KeyRange, str | None]) -> None:
        """Return the ranges that were not joined to their owners."""
        with self._store.change(self._record) as plan:
            for key in self._list_awaiting_rejoin(plan.owned):
                plan.owned[key] = replace(plan.owned[key], next_owner=None)
                if (name := owners.get(key)) and name in plan.connected:
                    plan.move(key, name)

    def _back_off(self) -> None:
        self._backoff = min(2 * self._backoff, MAX_BACKOFF)


def _find_oldest(keys: Sequence[KeyRange], samples: Mapping[KeyRange, Sample]) -> KeyRange | None:
    """Return the hash of the first unacknowledged message, which its owner is probably handling."""
    firsts = [
        (key.segment_id, at, hash16) for key in keys for hash16, at in samples[key].first_offsets.items()
    ]
    return next((KeyRange(segment_id, (hash16, hash16)) for segment_id, _, hash16 in sorted(firsts)), None)
