"""After any sequence of steps, each segment has one owner and only that owner can acknowledge."""

from collections import Counter
from random import Random

import pytest

from scalable.domain.errors import GenerationSuperseded, SegmentNotOwned
from scalable.domain.operations import Outcome
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.metadata import subscriptions
from scalable.models import Assignment
from scalable.services.operations import requests as operation_requests
from scalable.services.subscriptions.reconcile import build_plan
from tests.support.services.consumer_group import Group
from tests.support.topology import ACTOR, append_everywhere, drive, make_topic, read_layout

pytestmark = pytest.mark.django_db
NAMES = "abcd"
STEPS = 60


class Simulation:
    """Applies random joins, leaves, releases, drains, seeks and layout changes to a subscription."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.exclusive = seed % 2 == 1
        self.topic = make_topic(segments=2)
        self.group = Group(self.topic, exclusive=self.exclusive)
        self.former: dict[KeyRange, int] = {}
        self.done: Counter[str] = Counter()

    def step(self, number: int) -> None:
        act = (self.join, self.leave, self.release, self.change_layout, self.drain, self.seek)[number % 6]
        act()
        self.done[act.__name__] += 1
        self.check()

    def join(self) -> None:
        self.group.join(self.random.choice(NAMES))

    def leave(self) -> None:
        if self.random.random() < 0.5:
            self.group.leave(self.random.choice(NAMES))

    def release(self) -> None:
        self.group.release_all(self.random.choice(NAMES))

    def change_layout(self) -> None:
        append_everywhere(self.topic, "more")
        active = read_layout(self.topic).active
        if len(active) < 6:
            segment_id = self.random.choice(active).segment_id
            operation = operation_requests.request_split(
                name=self.topic.name, segment_id=segment_id, actor=ACTOR
            )
        else:
            pair = [segment.segment_id for segment in active[:2]]
            operation = operation_requests.request_merge(name=self.topic.name, segment_ids=pair, actor=ACTOR)
        assert drive(operation).outcome is Outcome.SUCCEEDED

    def drain(self) -> None:
        for key in self.group.range_owners():
            self.group.drain(key.segment_id, hashes=key.hashes)

    def seek(self) -> None:
        if self.random.random() < 0.4:
            segments = sorted(read_layout(self.topic).segments)
            self.group.seek(dict.fromkeys(self.random.sample(segments, 2), 0))

    def check(self) -> None:
        subscription_id = self.group.subscription_id
        layout, known = read_layout(self.topic), subscriptions.ownerships(subscription_id)
        whole = subscriptions.Window(
            layout=layout, segment_ids=frozenset(layout.segments), stored=known, consumers={}
        )
        keys = build_plan(self.group.subscription, whole).list_readable()
        consumers, owners = subscriptions.consumers(subscription_id), self.group.range_owners()
        assert set(owners) == (set(keys) if consumers else set())
        if consumers and self.exclusive:
            goal = Counter(known.owned[key].next_owner or owners[key] for key in keys)
            assert max(goal[name] for name in consumers) - min(goal[name] for name in consumers) <= 1
        assert sum(len(self.group.view(name).segments) for name in NAMES) == len(owners)
        self.check_acknowledgements(known)

    def check_acknowledgements(self, known: subscriptions.Ownerships) -> None:
        """Check that each cursor accepts the current generation and rejects the previous one."""
        for key, owned in known.owned.items():
            before = self.former.get(key, owned.generation)
            assert before <= owned.generation
            if before < owned.generation:
                with pytest.raises((GenerationSuperseded, SegmentNotOwned)):
                    self.group.acknowledge(key.segment_id, 0, generation=before, hashes=key.hashes)
            if owned.owner is not None:
                self.group.acknowledge(key.segment_id, 0, generation=owned.generation, hashes=key.hashes)
            self.former[key] = owned.generation


@pytest.mark.sweep(rest="nightly")
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_random_steps_keep_one_owner_per_segment(seed: int) -> None:
    simulation = Simulation(seed)
    for number in range(STEPS):
        simulation.step(number)
    assert set(simulation.done.values()) == {STEPS // 6}
    assert len(read_layout(simulation.topic).segments) > 6
    assert Assignment.objects.filter(drained=True).exists()
