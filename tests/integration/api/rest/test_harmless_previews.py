"""What a preview calls harmless deletes nothing when the sweeps then run.

Each seed builds two topics, and alternates random traffic with a random list of settings, file, seek or undo.
Harmful actions are applied too, so that later ones meet full quotas, moved cursors and trimmed logs.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any, NamedTuple

import pytest
from django.db import connection

from scalable.domain.errors import QuotaExceeded
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import subscriptions
from scalable.metadata.topics import TopicRecord
from scalable.models import Subscription
from scalable.services import retention
from scalable.services.messages import streams
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.services.aged_topics import split, subscribe
from tests.support.services.quotas import BATCH_BYTES, KINDS, sweep
from tests.support.topology import make_topic, read_layout

pytestmark = pytest.mark.django_db(transaction=True)

SEEDS = [*range(3), *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(3, 60))]
ACTIONS_PER_SEED = 20
HOUR = 3_600
CONFIG = "/admin/v2/namespaces/public/default/config"
CHANGES = "/admin/v2/configuration/changes"

SIZES = [f"{count * BATCH_BYTES} B" for count in (4, 8, 16, 32)]
# Time passes in steps of two hours, so no message reaches one of these ages by itself during the test.
VALUES: dict[str, list[Any]] = {
    "retention": [None, "0 seconds", "1 hour", "5 hours", "forever", "forever"],
    "messageTtl": [None, None, "3 hours", "7 hours", "no limit"],
    "subscriptionExpiry": [None, None, None, "1 hour", "never"],
    "storageQuota": [None, "no limit", *SIZES],
    "backlogQuota": [None, "no limit", *SIZES],
    "quotaAction": [None, "reject", "drop_oldest", "drop_oldest"],
    "deletionProtection": [None, True, False],
}
NAMESPACE_VALUES = {**VALUES, "totalStorageQuota": [None, None, *SIZES[2:]]}


class Action(NamedTuple):
    path: str
    body: Any = None


def query(statement: str, *values: Any) -> set[Any]:
    with connection.cursor() as cursor:
        cursor.execute(statement, values)
        return set(cursor.fetchall()) if cursor.description else set()


def list_possessions() -> set[Any]:
    return query("""
        SELECT 'batch', log_id, base_offset FROM segment_batch
        UNION ALL SELECT 'subscription', topic_id, id FROM scalable_subscription
        UNION ALL SELECT 'protection', t.id, 0 FROM scalable_topic t
            JOIN scalable_namespace n ON n.id = t.namespace_id
            WHERE coalesce(t.deletion_protection, n.deletion_protection)
    """)


class Scenario:
    def __init__(self, rest: Rest, seed: int) -> None:
        self.rest = rest
        self.random = Random(seed)
        self.topics = [make_topic(name, segments=1) for name in ("orders", "refunds")]

        for topic in self.topics:
            for step in (self.subscribe, self.send, self.subscribe, self.send):
                step(topic)

    # Traffic

    def add_traffic(self) -> None:
        steps: dict[Callable[[TopicRecord], None], int] = {
            self.send: 6,
            self.acknowledge: 4,
            self.pass_two_hours: 2,
            self.subscribe: 2,
            self.split: 1,
        }
        for step in self.random.choices(list(steps), list(steps.values()), k=2):
            step(self.random.choice(self.topics))

    def subscribe(self, topic: TopicRecord) -> None:
        kind = self.random.choice([*KINDS, "stream", "queue"])
        if subscriptions.find(topic.incarnation, kind):
            return

        subscribe(topic, kind, holds_pruning=self.random.random() < 0.85, **KINDS[kind])
        if kind != "checkpoint" and self.random.random() < 0.5:
            change = {"target": topic.name.path, "subscription": kind, "setting": "replicated", "new": True}
            self.post(Action(CHANGES, {"changes": [change]}))

    def send(self, topic: TopicRecord) -> None:
        for number in range(self.random.randint(1, 6)):
            due_ms = int(time.time() + 24 * HOUR) * 1000 if self.random.random() < 0.15 else 0
            records = [Record(None, b"%1000d" % number, number, 0)]
            with suppress(QuotaExceeded):
                streams.append(
                    name=topic.name,
                    incarnation=topic.incarnation,
                    segment_id=self.choose_active(topic),
                    batches=[encode_batch(records, published_at_ms=0, deliver_at_ms=due_ms)],
                    producer=None,
                )

    def acknowledge(self, topic: TopicRecord) -> None:
        """A queue finishes its jobs out of order."""
        storage = get_storage()
        records = {record.name: record for record in subscriptions.list_for_topic(topic.incarnation)}
        for cursor in storage.backlogs(incarnation=topic.incarnation):
            if cursor.position >= cursor.stable_offset or self.random.random() < 0.4:
                continue

            key = SegmentKey(topic.incarnation, cursor.segment_id)
            name = cursor.subscription
            end = self.random.randint(cursor.position + 1, cursor.stable_offset)
            if records[name].type is SubscriptionType.QUEUE:
                first = self.random.randrange(cursor.position, end)
                storage.acknowledge_ranges(key, subscription=name, generation=None, ranges=[(first, end)])
            else:
                (state,) = storage.cursors(key, subscription=name, within=cursor.hashes)
                storage.acknowledge(
                    key, subscription=name, hashes=state.hashes, generation=state.generation, position=end
                )

    def pass_two_hours(self, _: TopicRecord) -> None:
        query("UPDATE segment_batch SET appended_at = appended_at - interval '2 h'")
        query(
            "UPDATE scalable_segment SET sealed_at = sealed_at - interval '2 h' WHERE sealed_at IS NOT NULL"
        )

    def split(self, topic: TopicRecord) -> None:
        split(topic, self.choose_active(topic))

    def choose_active(self, topic: TopicRecord) -> int:
        segments = read_layout(topic).segments
        return self.random.choice([key for key, segment in sorted(segments.items()) if segment.is_active])

    # Actions

    def choose_action(self) -> Action:
        return self.random.choice(
            [self.choose_settings, self.choose_file, self.choose_move, self.choose_move]
        )()

    def choose_values(self, choices: dict[str, list[Any]], *, at_most: int) -> dict[str, Any]:
        names = self.random.sample(list(choices), self.random.randint(0, at_most))
        return {name: self.random.choice(choices[name]) for name in names}

    def choose_settings(self) -> Action:
        targets = {"public/default": NAMESPACE_VALUES} | {topic.name.path: VALUES for topic in self.topics}
        changes = [
            {"target": target, "setting": setting, "new": value}
            for target, choices in targets.items()
            for setting, value in self.choose_values(choices, at_most=2).items()
        ]
        return Action(CHANGES, {"changes": changes}) if changes else self.choose_settings()

    def choose_file(self) -> Action:
        """Edit an export. A value of None is omitted from the file."""

        def edit(section: dict[str, Any], choices: dict[str, list[Any]]) -> None:
            values = section.get("settings", {}) | self.choose_values(choices, at_most=2)
            section["settings"] = {name: value for name, value in values.items() if value is not None}

        document = self.rest.json(CONFIG)
        edit(document, NAMESPACE_VALUES)
        for topic in document["topics"].values():
            edit(topic, VALUES)
            members = topic.setdefault("subscriptions", {})
            for name in sorted(members.keys() - {"checkpoint"}):
                if self.random.random() < 0.3:
                    members[name]["replicated"] = not members[name].get("replicated")
            if self.random.random() < 0.15:
                members.setdefault("added", {})
        return Action(CONFIG, document)

    def choose_move(self) -> Action:
        movable = Subscription.objects.exclude(name="checkpoint").order_by("pk")
        names = list(movable.values_list("topic__name", "name"))
        if not names:
            return self.choose_file()

        topic, name = self.random.choice(names)
        path = f"{NAMESPACE}/{topic}/subscriptions/{name}"
        time_ms = int(time.time() - self.random.choice([1, 3, 5]) * HOUR) * 1000
        moves = [
            "skip-all",
            "seek?timestamp=0",
            f"seek?timestamp={time_ms}",
            f"skip?count={self.random.randint(1, 5)}",
        ]
        if self.rest.json(path)["lastMove"]:
            moves += ["undo"] * 3
        return Action(f"{path}/{self.random.choice(moves)}")

    def post(self, action: Action, option: str = "") -> Any:
        separator = "&" if "?" in action.path else "?"
        response = self.rest.call("POST", action.path + (option and separator + option), action.body)
        assert response.status_code < 300, (action, response.content)
        return response.json() if response.status_code == 200 else {}

    def apply(self, action: Action, *, is_harmful: bool) -> None:
        if action.path == CHANGES:
            action = Action(CHANGES, {**action.body, "allowDisruption": is_harmful})
        report = self.post(action, "allowDisruption=true" if is_harmful and action.path == CONFIG else "")
        assert report.get("complete", True), report

    # Sweeps

    def settle(self, idle_ids: list[int]) -> set[Any]:
        """Run the sweeps until they delete no more, while these subscriptions are idle for hours."""
        previous = None
        while True:
            for topic in self.topics:
                retention.sweep_topic(incarnation=topic.incarnation)
            sweep()
            query(
                "UPDATE scalable_subscription SET idle_since = idle_since - interval '2 h'"
                " WHERE id = ANY(%s)",
                idle_ids,
            )

            possessions = list_possessions()
            if possessions == previous:
                return possessions
            previous = possessions

    def count_backlog(self, action: Action) -> int:
        return int(self.rest.json(action.path.rpartition("/")[0])["msgBacklog"])


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("seed", SEEDS)
def test_harmless_action_deletes_nothing(rest: Rest, settings: Any, seed: int) -> None:
    settings.SCALABLE_RETENTION_SECONDS = 25 * HOUR
    scenario = Scenario(rest, seed)

    harmless_count = 0
    for step in range(ACTIONS_PER_SEED):
        scenario.add_traffic()
        idle_ids = list(Subscription.objects.values_list("pk", flat=True))
        before = scenario.settle(idle_ids)

        action = scenario.choose_action()
        preview = scenario.post(action, "preview=true")
        scenario.apply(action, is_harmful=preview["harmful"])
        if preview["harmful"]:
            continue

        harmless_count += 1
        if action.path.endswith("/undo"):
            assert scenario.count_backlog(action) >= preview["backlogBefore"], (step, preview)
        assert before - scenario.settle(idle_ids) == set(), (step, action, preview)

    assert harmless_count, "a preview that calls everything harmful would pass too"
