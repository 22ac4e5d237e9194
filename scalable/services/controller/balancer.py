"""Follow the cursors of the subscriptions that a node leads, and adapt their key ranges.

Decisions come from readings without locks, so each change first checks that its ranges are as they were. What
the balancer remembers only paces it: a new leader starts afresh. See docs/design/key-ranges.md.
"""

import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from math import inf
from time import monotonic

from django.db import OperationalError, transaction

from scalable.domain.errors import ScalableError
from scalable.domain.subscriptions.assignment import NOBODY
from scalable.domain.subscriptions.balance import (
    AssignmentPlan,
    Pace,
    Reading,
    Weights,
    match_helpers,
    spread_evenly,
)
from scalable.domain.subscriptions.key_ranges import KeyRange, find_runs
from scalable.metadata import subscriptions
from scalable.metadata.subscriptions import Ownerships, SubscriptionRecord
from scalable.services.decoding import Scan
from scalable.services.subscriptions.key_ranges import apply_joins, plan_joins, sample_hashes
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
"""The pause after a sample or a rejoin that changed nothing."""
RELEASE_SECONDS = 2.0
"""How long released ranges wait for their neighbours before the rejoin is given up."""
MAX_RELEASE_SECONDS = 600.0
"""A subscription that has become exclusive doubles that wait for slow owners, up to this."""
REJOIN_SECONDS = 5.0
"""How long the neighbouring ranges of one owner must have caught up before they are joined."""
FIRST_RESET_SECONDS = 30.0
MAX_RESET_SECONDS = 3_600.0
"""The same for different owners. It doubles each time, because the load may need the uneven ranges."""
MAX_REJOINED_DEFERRALS = 1_000
MISSED_REJOIN_FACTOR = 4
"""Extends both for a range that was not released. Its owner may hold a message that has expired."""


class Balancer:
    """Balances one node's subscriptions. Only one call may run at a time."""

    def __init__(self) -> None:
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
        records = subscriptions.list_to_balance({key: len(connected[key]) for key in due & connected.keys()})
        by_id = {record.subscription_id: record for record in records}
        self._tracked = {key: each for key, each in self._tracked.items() if key in by_id or key not in due}
        for key in self._find_idle(records, connected):
            self._tracked[key].idle_at = now_seconds
            del by_id[key]
        if not (records := list(by_id.values())):
            return
        stored = subscriptions.ownerships_by_subscription(by_id)
        cursors = get_storage().backlogs_by_subscription([(each.incarnation, each.name) for each in records])
        for key, record in by_id.items():
            tracked = self._tracked.setdefault(key, _Subscription())
            tracked.observe(
                record, stored[key], cursors[record.incarnation, record.name], connected[key], now_seconds
            )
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
        found = get_storage().poll_logs([log.incarnation for log in logs], [log.segment_id for log in logs])
        current = {
            log: bounds.stable_offset
            for log, bounds in zip(logs, found, strict=True)
            if bounds and not bounds.terminated
        }
        return [key for key, each in ends.items() if each.items() <= current.items()]


class _Subscription:
    def __init__(self) -> None:
        self.log_ends: dict[SegmentKey, int] = {}
        """The stable offsets of the active segments, once time alone can cause no further action."""
        self.idle_at = -inf
        """When the last reading was last confirmed."""
        self._paces: dict[KeyRange, Pace] = {}
        self._stored = Ownerships({}, frozenset())
        self._connected: frozenset[str] = frozenset()
        self._was_exclusive = False
        self._joining: Collection[KeyRange] = ()
        self._now = self._requested_at = self._retry_at = -inf
        self._release_seconds = self._backoff_seconds = RELEASE_SECONDS
        self._unreleased: set[tuple[int, int]] = set()
        self._reset_seconds = FIRST_RESET_SECONDS

    @property
    def is_rejoining(self) -> bool:
        return bool(self._joining) and self._now < self._requested_at + RELEASE_SECONDS

    def observe(
        self,
        record: SubscriptionRecord,
        stored: Ownerships,
        cursors: Sequence[CursorBacklog],
        connected: Collection[str],
        now_seconds: float,
    ) -> None:
        self.log_ends = {}
        if self.idle_at > self._now:
            for pace in self._paces.values():
                pace.repeat(self.idle_at)
        self._cursors = {each.key_range: each for each in cursors if each.key_range in stored.owned}
        paces = {}
        for key, cursor in self._cursors.items():
            reading = Reading(now_seconds, cursor.due_offset, cursor.due_backlog, cursor.stable_offset)
            if key in self._paces and self._stored.owned[key].generation == stored.owned[key].generation:
                paces[key] = self._paces[key]
                paces[key].add(reading)
            else:
                paces[key] = Pace(reading)
        if self._connected != frozenset(connected):
            self._connected, self._reset_seconds = frozenset(connected), FIRST_RESET_SECONDS
        if record.exclusive != self._was_exclusive:
            self._was_exclusive, self._joining = record.exclusive, ()
            self._release_seconds = self._backoff_seconds = RELEASE_SECONDS
            self._retry_at = -inf
        self._record, self._stored, self._paces, self._now = record, stored, paces, now_seconds
        self._held: dict[str, list[KeyRange]] = {name: [] for name in sorted(connected)}
        for key in paces:
            if (target := stored.owned[key].target) in self._held:
                self._held[target].append(key)

    def act(self, saturated: Collection[str]) -> None:
        if self._joining or any(each.target == NOBODY for each in self._stored.owned.values()):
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
        return bool(self.log_ends) and record == self._record and self._connected == set(connected)

    def _is_quiet(self, key: KeyRange) -> bool:
        return not self._cursors[key].backlog and self._has_caught_up(key, self._reset_seconds)

    def _has_caught_up(self, key: KeyRange, seconds: float) -> bool:
        pace = self._paces[key]
        needed_seconds: float = seconds * MISSED_REJOIN_FACTOR**pace.missed_rejoins
        return pace.caught_up_seconds >= needed_seconds and not self._stored.owned[key].in_hand_over

    @contextmanager
    def _change(self) -> Iterator[AssignmentPlan]:
        with (
            transaction.atomic(),
            change_assignment(subscriptions.lock(self._record.subscription_id)) as plan,
        ):
            yield plan

    def _is_unchanged(self, plan: AssignmentPlan, keys: Collection[KeyRange]) -> bool:
        return all(plan.owned.get(key) == self._stored.owned[key] for key in keys)

    # Backlogs

    def _share_backlog(self, saturated: Collection[str]) -> None:
        busy = {name: list(filter(self._keeps_busy, keys)) for name, keys in self._held.items()}
        idle = sorted(
            (name for name in busy if not busy[name] and name not in saturated),
            key=lambda name: sum(key.size for key in self._held[name]),
        )
        if idle and (waiting := [key for name in saturated for key in self._list_waiting(name)]):
            with self._change() as plan:
                if self._is_unchanged(plan, waiting) and plan.consumers.issuperset(idle):
                    plan.give_away(waiting, idle)
            return
        behind = {name: keys for name, keys in busy.items() if idle and self._can_share(keys)}
        # Work may only seem to wait, because its owner acknowledges rarely. Moving it would go on for ever.
        if overloaded := {
            name: keys for name, keys in behind.items() if any(self._paces[key].needs_help for key in keys)
        }:
            behind = overloaded
        else:
            idle = [name for name in idle if not self._held[name]]
        sealed = {
            name: keys for name, keys in behind.items() if any(self._cursors[key].terminated for key in keys)
        }
        behind = sealed or behind
        chosen = sorted(
            behind, key=lambda name: -max(self._paces[key].windows_to_finish for key in behind[name])
        )[: len(idle)]
        if not chosen:
            return
        cpu_seconds = SAMPLE_CPU_SECONDS / sum(len(behind[name]) for name in chosen)
        work = {name: {key: self._weigh(key, cpu_seconds) for key in behind[name]} for name in chosen}
        with self._change() as plan:
            loads = {
                name: sum(sum(weights.values()) for weights in ranges.values())
                for name, ranges in work.items()
                if self._is_unchanged(plan, ranges)
            }
            for name, helpers in match_helpers(loads, filter(plan.consumers.__contains__, idle)).items():
                plan.share(work[name], [name, *helpers])

    def _list_waiting(self, consumer: str) -> list[KeyRange]:
        return [
            key for key in self._held[consumer] if self._paces[key].is_known and self._paces[key].is_behind
        ]

    def _keeps_busy(self, key: KeyRange) -> bool:
        pace = self._paces[key]
        return pace.is_behind or not pace.is_known

    def _can_share(self, keys: Sequence[KeyRange]) -> bool:
        return (
            sum(key.size for key in keys) > 1
            and all(self._paces[key].is_known and not self._stored.owned[key].in_hand_over for key in keys)
            and any(self._now - self._paces[key].sampled_at >= RETRY_SECONDS for key in keys)
        )

    def _weigh(self, key: KeyRange, cpu_seconds: float) -> Weights:
        self._paces[key].sampled_at = self._now
        with payloads.optional():
            counts, _, offsets = sample_hashes(self._record, key, Scan(cpu_seconds=cpu_seconds))
        scale = max(1.0, self._cursors[key].due_backlog / max(1, offsets))
        unseen = UNSEEN_FRACTION * (scale - 1) * max(1, counts.total())
        weights = spread_evenly(key, unseen) if unseen else {}
        return weights | {hash16: count * scale for hash16, count in counts.items()}

    # Rejoining

    def _start_rejoin(self) -> None:
        runs = find_runs(self._stored.owned) if self._record.exclusive else self._find_needless_divisions()
        if not runs:
            return
        self._retry_at = self._now + RETRY_SECONDS
        if self._record.exclusive:
            plan_joins(self._record, runs)  # Interrupt nobody while it cannot succeed.
        with self._change() as plan:
            self._joining = [
                key
                for key, parts in runs.items()
                if self._record.exclusive or self._is_unchanged(plan, parts)
            ]
            self._requested_at = self._now
            self._request_releases(plan)

    def _request_releases(self, plan: AssignmentPlan) -> None:
        for key in plan.list_readable():
            if not key.is_whole and any(joined.contains(key) for joined in self._joining):
                plan.move(key, NOBODY)

    def _find_needless_divisions(self) -> dict[KeyRange, list[KeyRange]]:
        def select(keys: Collection[KeyRange], seconds: float) -> list[KeyRange]:
            caught_up = (key for key in keys if self._has_caught_up(key, seconds))
            return [key for key in caught_up if not self._expects_work(key)]

        runs = find_runs(select(self._paces.keys() & self._stored.drained_ranges, REJOIN_SECONDS))
        held = [[key for key in keys if not self._cursors[key].terminated] for keys in self._held.values()]
        quiet = [select(keys, self._reset_seconds) for keys in held]
        spare = {key for keys in quiet if len(keys) > 1 or self._record.multi_topic for key in keys}
        across_owners = find_runs(key for keys in quiet for key in keys)
        if resets := {key: parts for key, parts in across_owners.items() if spare.intersection(parts)}:
            self._reset_seconds = min(2 * self._reset_seconds, MAX_RESET_SECONDS)
            return runs | resets
        for keys in held:
            runs |= find_runs(select(keys, REJOIN_SECONDS))
        return runs

    def _expects_work(self, key: KeyRange) -> bool:
        """Return whether a range has deferred so many messages that it is worth keeping."""
        cursor = self._cursors[key]
        return cursor.backlog - cursor.due_backlog > (0 if cursor.terminated else MAX_REJOINED_DEFERRALS)

    def _finish_rejoin(self) -> None:
        owned = {key: each for key, each in self._stored.owned.items() if each.owner is not None}
        released = [key for key in self._joining if not any(map(key.overlaps, owned))]
        if len(released) < len(self._joining):
            if self._now < self._requested_at + self._release_seconds:
                if self._record.exclusive:  # More ranges may have become readable.
                    with self._change() as plan:
                        self._request_releases(plan)
                return
            # Joining drained ranges with others blocks descendants, so an exclusive subscription needs all.
            if self._record.exclusive:
                released = []
                self._back_off([key for key in owned.keys() & self._cursors.keys() if not key.is_whole])
            else:
                for key in owned.keys() & self._paces.keys():
                    self._paces[key].missed_rejoins += owned[key].target == NOBODY
        self._joining = ()
        try:
            with payloads.optional():
                apply_joins(self._record, plan_joins(self._record, released))
        finally:
            with self._change() as plan:
                plan.owned |= {
                    key: replace(each, next_owner=None)
                    for key, each in plan.owned.items()
                    if each.target == NOBODY
                }

    def _back_off(self, unreleased: Collection[KeyRange]) -> None:
        """Wait longer for slow owners next time, but not for a message that was unfinished last time too."""
        positions = {(key.segment_id, self._cursors[key].position) for key in unreleased}
        self._backoff_seconds = min(2 * self._backoff_seconds, MAX_RELEASE_SECONDS)
        self._retry_at = self._now + self._backoff_seconds
        self._release_seconds = RELEASE_SECONDS if positions & self._unreleased else self._backoff_seconds
        self._unreleased = positions
