"""Randomized simulation of a subscription, checking ownership invariants after every step."""

from collections import Counter
from collections.abc import Mapping, Sequence
from random import Random

import pytest

from scalable.domain.subscriptions.assignment import (
    Ownership,
    parent_owners,
)
from scalable.domain.subscriptions.balance import AssignmentPlan
from scalable.domain.subscriptions.key_ranges import (
    KeyRange,
    by_segment,
    count_spare_divisions,
    find_readable,
)
from scalable.domain.topics import Layout
from tests.support.layouts import random_merge, random_split
from tests.unit.domain.subscriptions.oracle import fewest_moves

WAIT_MS = 10_000
GRACE_MS = 60_000
Ownerships = dict[KeyRange, Ownership]


class SubscriptionModel:
    """A subscription with random membership changes, layout changes, drains and seeks.

    The model independently records which consumer may acknowledge under each generation.
    """

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.shares_segments = seed % 2 == 1
        self.now_ms = 0
        self.layout = Layout.initial(3, 0, bucket_budget=8)
        self.drained: set[KeyRange] = set()
        self.consumers: list[str] = []
        self.disconnected_at_ms: dict[str, int] = {}
        self.joined = 0
        self.ownerships: Ownerships = {}
        self.granted: dict[tuple[KeyRange, int], str] = {}
        self.done: Counter[str] = Counter()

    def step(self) -> None:
        self.now_ms += self.random.randint(0, WAIT_MS // 3)
        self.random.choice(
            [
                self.join,
                self.join,
                self.leave,
                self.drop,
                self.reconnect,
                self.release,
                self.release,
                self.split,
                self.merge,
                self.rebucket,
                self.drain,
                self.drain,
                self.drain,
                self.seek,
                self.isolate,
                self.move,
                self.prune,
                self.wait,
            ]
        )()
        self.expire()
        self.reconcile()

    # Consumers.

    def join(self) -> None:
        if len(self.consumers) < 7:
            self.joined += 1
            self.consumers.append(f"c{self.joined % 9}-{self.joined}")
            self.done["join"] += 1

    def leave(self) -> None:
        if self.consumers:
            self.end(self.random.choice(self.consumers))
            self.done["leave"] += 1

    def drop(self) -> None:
        """Disconnect a consumer. It keeps its segments until the grace period ends."""
        connected = [name for name in self.consumers if name not in self.disconnected_at_ms]
        if connected:
            self.disconnected_at_ms[self.random.choice(connected)] = self.now_ms
            self.done["drop"] += 1

    def reconnect(self) -> None:
        if self.disconnected_at_ms and self.random.random() < 0.5:
            del self.disconnected_at_ms[self.random.choice(sorted(self.disconnected_at_ms))]
            self.done["reconnect"] += 1

    def expire(self) -> None:
        for name, at_ms in list(self.disconnected_at_ms.items()):
            if self.now_ms - at_ms >= GRACE_MS:
                self.end(name)
                self.done["expire"] += 1

    def end(self, name: str) -> None:
        self.consumers.remove(name)
        self.disconnected_at_ms.pop(name, None)

    def wait(self) -> None:
        self.now_ms += WAIT_MS

    def release(self) -> None:
        releasing = sorted(key for key, state in self.ownerships.items() if state.in_hand_over)
        if releasing:
            key = self.random.choice(releasing)
            state = self.ownerships[key]
            assert state.owner is not None
            self.write(key, state.restarted())
            self.done["release"] += 1

    # Segments.

    def split(self) -> None:
        self.apply(random_split(self.layout, self.random) if len(self.layout.active) < 10 else None)

    def merge(self) -> None:
        self.apply(random_merge(self.layout, self.random))

    def rebucket(self) -> None:
        segment = self.random.choice(self.layout.active)
        count = self.random.randint(1, 6)
        if count != segment.bucket_count:
            self.apply(self.layout.plan_rebucket(segment.segment_id, count))

    def apply(self, plan) -> None:  # type: ignore[no-untyped-def]
        if plan is not None:
            self.layout = self.layout.apply(plan, self.now_ms)
            self.done[plan.kind.value] += 1

    def prune(self) -> None:
        oldest = sorted(
            filter(
                self.is_oldest,
                {key.segment_id for key in self.drained}
                - {key.segment_id for key in self.ownerships.keys() - self.drained},
            )
        )
        if oldest:
            self.layout = self.layout.prune(oldest[0])
            self.ownerships = {
                key: state for key, state in self.ownerships.items() if key.segment_id != oldest[0]
            }
            self.drained &= self.ownerships.keys()
            self.done["prune"] += 1

    def is_oldest(self, segment_id: int) -> bool:
        return not self.layout.segments[segment_id].parent_ids

    def drain(self) -> None:
        sealed = [key for key in self.keys() if not self.layout.get(key.segment_id).is_active]
        if sealed:
            self.drained.add(self.random.choice(sealed))
            self.done["drain"] += 1

    def seek(self) -> None:
        """Rewind some segments, which must fence acknowledgements of earlier deliveries."""
        if self.random.random() < 0.7:
            return
        moved = set(self.random.sample(sorted(self.layout.segments), min(3, len(self.layout.segments))))
        self.drained = {key for key in self.drained if key.segment_id not in moved}
        for key, state in list(self.ownerships.items()):
            if key.segment_id in moved:
                self.write(key, state.after_seek())
                assert self.ownerships[key].generation > state.generation
        self.done["seek"] += 1

    # Assignment.

    def keys(self) -> list[KeyRange]:
        return find_readable(self.layout, self.ownerships.keys() - self.drained)

    def reconcile(self) -> None:
        for segment_id in self.layout.segments.keys() - {key.segment_id for key in self.ownerships}:
            self.ownerships[KeyRange(segment_id)] = Ownership()
        after = self.rebalanced()
        divided = self.ownerships.keys() - after.keys()
        self.ownerships = before = {
            key: self.ownerships[next((each for each in divided if each.contains(key)), key)] for key in after
        }
        held = {key: state.owner for key, state in before.items() if state.owner is not None}
        self.check(before, after, self.keys(), parent_owners(self.layout, self.keys(), held))
        for key, state in after.items():
            self.write(key, state)
        assert self.rebalanced() == self.ownerships

    def rebalanced(self) -> Ownerships:
        plan = AssignmentPlan(
            layout=self.layout,
            consumers=frozenset(self.consumers),
            connected=self.consumers,
            owned=dict(self.ownerships),
            drained=self.drained,
            shares_segments=self.shares_segments,
            multi_topic=False,
            spare_divisions=count_spare_divisions(self.ownerships),
        )
        plan.rebalance()
        return plan.owned

    def move(self) -> None:
        """Start a handover, as the leader does for a backlog."""
        if self.shares_segments and self.consumers and self.keys():
            key, target = self.random.choice(self.keys()), self.random.choice(self.consumers)
            self.write(key, self.ownerships[key].reassigned_to(target, self.consumers))

    def isolate(self) -> None:
        if self.shares_segments and self.keys():
            key = self.random.choice(self.keys())
            parts = key.isolate([self.random.randint(*key.hashes)])
            self.ownerships |= dict.fromkeys(parts, self.ownerships.pop(key))

    def write(self, key: KeyRange, state: Ownership) -> None:
        """Record an ownership, asserting that generations never decrease and each has one owner."""
        if state.owner is not None:
            holder = self.granted.setdefault((key, state.generation), state.owner)
            assert holder == state.owner, "two owners under one generation"
        assert state.generation >= self.ownerships.get(key, Ownership()).generation
        self.ownerships[key] = state

    # Invariants.

    def check(
        self,
        before: Ownerships,
        after: Ownerships,
        keys: Sequence[KeyRange],
        preferred: Mapping[KeyRange, str],
    ) -> None:
        held = {
            key: state.owner for key, state in before.items() if state.owner in self.consumers and state.owner
        }
        self.check_closed(before, after, keys)
        for key in set(keys) & set(held):
            assert after[key].owner == held[key], "a live owner lost a segment early"
        undrained = by_segment(after.keys() - self.drained)
        for key in keys:
            for ancestor in undrained.keys() & self.layout.ancestors(key.segment_id):
                if self.layout.get(ancestor).hash_range.overlaps(self.layout.get(key.segment_id).hash_range):
                    assert not any(map(KeyRange(ancestor, key.hashes).overlaps, undrained[ancestor]))
            assert after[key].owner in self.consumers or not self.consumers
        if self.consumers and not self.shares_segments:
            goal = {key: after[key].next_owner or after[key].owner or "" for key in keys}
            self.check_balance(held, goal)
            self.check_preferences(held, goal, preferred)
            promised = {state.next_owner for state in before.values()} | set(preferred.values())
            if not set(held) & set(keys) and not promised & set(self.consumers):
                self.done["no history"] += 1
                names = sorted(self.consumers)
                assert goal == {key: names[turn % len(names)] for turn, key in enumerate(keys)}

    def check_closed(self, before: Ownerships, after: Ownerships, keys: Sequence[KeyRange]) -> None:
        """Assert that unreadable units have no owner and that blocked ones fence their previous owner."""
        for key, state in after.items():
            if key not in keys or not self.consumers:
                assert state.owner is None
            if key not in keys and key not in self.drained and before[key].owner is not None:
                assert state.generation > before[key].generation

    def check_balance(self, held: Mapping[KeyRange, str], goal: Mapping[KeyRange, str]) -> None:
        counts = Counter(goal.values())
        assert set(counts) <= set(self.consumers)
        assert max(counts[name] for name in self.consumers) - min(
            counts[name] for name in self.consumers
        ) in {0, 1}
        moved = sum(key in held and held[key] != owner for key, owner in goal.items())
        assert moved == fewest_moves(list(goal), self.consumers, held)

    def check_preferences(
        self,
        held: Mapping[KeyRange, str],
        goal: Mapping[KeyRange, str],
        preferred: Mapping[KeyRange, str],
    ) -> None:
        """Assert that a consumer denied a preferred unit did not get a non-preferred one instead."""
        denied = {
            consumer
            for key, consumer in preferred.items()
            if key not in held and consumer in self.consumers and goal[key] != consumer
        }
        in_transfer = {key for key, state in self.ownerships.items() if state.next_owner is not None}
        for key, owner in goal.items():
            if owner in denied and key not in held and key not in in_transfer:
                assert preferred.get(key) == owner


STEPS = {"join", "leave", "drop", "reconnect", "expire", "release", "drain", "seek", "prune"}
CHANGES = {"SPLIT", "MERGE", "REBUCKET"}


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(
    "seed", [*range(4), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(4, 20))]
)
def test_segment_never_has_two_owners(seed: int) -> None:
    model = SubscriptionModel(seed)
    for number in range(2_000):
        if number >= 500 and set(model.done) >= STEPS | CHANGES:  # Some seeds rarely have a handover.
            break
        model.step()
    assert set(model.done) >= STEPS | CHANGES
    assert model.shares_segments or model.done["no history"]
    assert max(generation for _, generation in model.granted) > 3
