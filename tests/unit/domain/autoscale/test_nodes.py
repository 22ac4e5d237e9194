"""Topics that use up their nodes, in a simulated cluster on a virtual clock."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import count
from random import Random
from typing import Any

import pytest

from scalable.domain.autoscale.decision import Decision, GuardCode
from scalable.domain.autoscale.evaluate import Merge, Snapshot, Split, decide
from scalable.domain.autoscale.policy import resolve
from scalable.domain.autoscale.sentences import add_summary
from scalable.domain.autoscale.snapshot import NodeLoad
from scalable.domain.keyspace import KEYSPACE_SIZE, HashRange
from scalable.domain.load import LoadRecord, MinuteLoad, SegmentRates, history_start_ms, summarize_recent_load
from scalable.domain.segments import place_segments
from scalable.domain.topics import Layout
from scalable.domain.usage import RecentWork
from tests.unit.domain.autoscale.cases import MINUTE_MS, NOW_MS, OLD_MS, snapshot

STEP_MS = 10_000
UNKNOWN_MS = 40_000
"""How long the load of a new segment is unknown."""
NODE_MESSAGES = 2_000
HOT_HASH = 20_000


@dataclass
class Topic:
    """`demand` is the number of nodes that the clients could fill, and `hot_key` one key's fraction of it."""

    demand: float
    incarnation: int = 1
    hot_key: float = 0.0
    policy: Mapping[str, Any] = field(default_factory=dict)
    layout: Layout = field(default_factory=lambda: Layout.initial(1, OLD_MS))
    last_split_at_ms: int | None = None
    minutes: dict[tuple[int, int], MinuteLoad] = field(default_factory=dict)
    decisions: list[Decision] = field(default_factory=list)

    def measure_fraction(self, hashes: HashRange) -> float:
        has_key = hashes.start <= HOT_HASH <= hashes.end
        return (1 - self.hot_key) * hashes.size / KEYSPACE_SIZE + self.hot_key * has_key

    @property
    def changes(self) -> list[Decision]:
        return [decision for decision in self.decisions if decision.actions]

    @property
    def reasons(self) -> Sequence[str]:
        reasons: Sequence[str] = add_summary(self.decisions[-1].explanation)["summary"]["reasons"]
        return reasons


class Cluster:
    """Nodes that divide their capacity among the segments placed on them.

    Attributes:
        other_load: The load of each node that belongs to no segment.
        groups_share: The fraction of the nodes' CPU time that is the fixed cost of groups.
        only_reachable: The node that serves every segment, wherever it is placed.
        served: The load that all nodes served in the last step.
    """

    def __init__(self, nodes: int, *topics: Topic) -> None:
        self.nodes = {f"https://node-{number}": RecentWork() for number in range(nodes)}
        self.topics = topics
        self.other_load: dict[str, float] = {}
        self.groups_share = 0.15
        self.only_reachable: str | None = None
        self.served = 0.0
        self.now_ms = NOW_MS
        self._random = Random(0)

    def place(self, topic: Topic) -> dict[int, str]:
        urls = [self.only_reachable] if self.only_reachable else self.nodes
        return place_segments(topic.layout.active, urls, seed=topic.incarnation)

    def run(self, *, minutes: int) -> None:
        for _ in range(minutes * MINUTE_MS // STEP_MS):
            self.now_ms += STEP_MS
            used = self._serve()
            for topic in self.topics:
                self._evaluate(topic, used[topic.incarnation])

    def _serve(self) -> dict[int, dict[int, float]]:
        """Return the fraction of a node that each segment of each topic gets."""
        wanted = {
            (topic.incarnation, key, url): topic.demand
            * topic.measure_fraction(topic.layout.get(key).hash_range)
            for topic in self.topics
            for key, url in self.place(topic).items()
        }
        totals = {url: self.other_load.get(url, 0.0) for url in self.nodes}
        for (_, _, url), demand in wanted.items():
            totals[url] += demand

        for url, work in self.nodes.items():
            for _ in range(2):
                work.add({"groups": self.groups_share}, limit_ratio=min(totals[url], 1), loop_delay_ms=1)

        used: dict[int, dict[int, float]] = {topic.incarnation: {} for topic in self.topics}
        for (incarnation, key, url), demand in wanted.items():
            used[incarnation][key] = demand / max(totals[url], 1) * self._random.uniform(0.95, 1.05)
        self.served = sum(min(total, 1) for total in totals.values())
        return used

    def _evaluate(self, topic: Topic, used: Mapping[int, float]) -> None:
        policy = resolve(topic.policy).policy
        loads: dict[int, LoadRecord] = {}
        for segment in topic.layout.active:
            key, hashes, rate = (
                segment.segment_id,
                segment.hash_range,
                NODE_MESSAGES * used[segment.segment_id],
            )
            parts = [
                rate * topic.measure_fraction(part) / topic.measure_fraction(hashes)
                for part in hashes.parts(32)
            ]
            minute_ms = self.now_ms - self.now_ms % MINUTE_MS
            topic.minutes[key, minute_ms] = MinuteLoad(key, minute_ms, parts)
            if self.now_ms >= segment.created_at_ms + UNKNOWN_MS:
                share = used[key] * (1 - self.groups_share)
                loads[key] = LoadRecord(SegmentRates(rate), self.now_ms, node_share=share)

        since_ms = history_start_ms(self.now_ms, policy.merge_peak_seconds)
        recent = summarize_recent_load(
            topic.layout,
            [minute for minute in topic.minutes.values() if minute.minute_ms >= since_ms],
            loads,
            past={},
            now_ms=self.now_ms,
            peak_seconds=policy.merge_peak_seconds,
            idle_share=policy.merge_idle_share,
        )
        case = Snapshot(
            layout=topic.layout,
            policy=policy,
            loads=loads,
            heat=recent.heat,
            peaks=recent.peaks,
            last_split_at_ms=topic.last_split_at_ms,
            nodes={url: NodeLoad(work.load_ratio) for url, work in self.nodes.items()},
            incarnation=topic.incarnation,
        )
        topic.decisions.append(decide(case, self.now_ms))

        for action in topic.decisions[-1].actions:
            if isinstance(action, Split):
                plan = topic.layout.plan_split(action.segment_id, action.cuts or None)
                topic.last_split_at_ms = self.now_ms
            else:
                assert isinstance(action, Merge)
                plan = topic.layout.plan_merge(action.segment_ids)
            topic.layout = topic.layout.apply(plan, self.now_ms)


@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.parametrize("demand", [1.1, 10])
def test_topic_splits_once_stays_split_and_shrinks_when_the_load_ends(nodes: int, demand: float) -> None:
    topic = Topic(demand, incarnation=nodes)
    cluster = Cluster(nodes, topic)

    cluster.run(minutes=1)
    assert Counter(cluster.place(topic).values()) == dict.fromkeys(cluster.nodes, 1)
    assert cluster.served == pytest.approx(min(demand, nodes))
    (split,) = topic.changes
    fired, relief = add_summary(split.explanation)["summary"]["reasons"]
    assert fired.startswith("The traffic of segment 0 uses 8")
    assert "a node with room" in relief

    cluster.run(minutes=45)
    assert topic.changes == [split]

    topic.demand = 0
    cluster.run(minutes=4)
    assert len(topic.layout.active) == 1


def test_topic_shrinks_after_its_peak_has_expired_if_some_load_remains() -> None:
    topic = Topic(2)
    cluster = Cluster(2, topic)
    cluster.run(minutes=5)

    topic.demand = 0.15
    cluster.run(minutes=15)
    assert topic.decisions[-1].rule == GuardCode.NODE_SHARE
    assert topic.reasons[-1].endswith("of a node (limit: 20%).")

    cluster.run(minutes=7)
    assert len(topic.layout.active) == 1


def test_topic_takes_only_some_nodes_of_a_large_cluster() -> None:
    topic = Topic(1.2)
    Cluster(20, topic).run(minutes=16)
    assert (len(topic.changes), len(topic.layout.active)) == (1, 3)


def test_added_node_is_used_and_a_restart_merges_nothing() -> None:
    topic = Topic(10)
    cluster = Cluster(1, topic)
    cluster.run(minutes=3)
    assert topic.decisions[-1].rule == GuardCode.SINGLE_NODE

    for nodes in (2, 3):
        cluster.nodes[f"https://new-{nodes}"] = RecentWork()
        cluster.run(minutes=5)
        assert cluster.served == nodes
        assert topic.decisions[-1].held_by[0].code is GuardCode.NODES_BUSY

    cluster.nodes = {"https://node-0": RecentWork()}
    cluster.run(minutes=5)
    assert len(topic.changes) == 2


def test_topics_that_share_a_node_spread() -> None:
    urls, whole = Cluster(2).nodes, Layout.initial(1, 0).active
    seeds = (seed for seed in count() if place_segments(whole, urls, seed=seed)[0] == "https://node-0")
    topics = [Topic(0.5, next(seeds)) for _ in range(3)]
    cluster = Cluster(2, *topics)

    cluster.run(minutes=16)
    assert cluster.served == pytest.approx(1.5)
    assert [len(topic.changes) for topic in topics] == [1, 1, 1]


@pytest.mark.parametrize("incarnation", range(6))
def test_a_child_lands_on_the_only_node_with_room(incarnation: int) -> None:
    topic = Topic(1.5, incarnation)
    cluster = Cluster(3, topic)
    busy, idle = sorted(set(cluster.nodes) - set(cluster.place(topic).values()))
    cluster.other_load[busy] = 1

    cluster.run(minutes=1)
    assert idle in cluster.place(topic).values()
    cluster.run(minutes=15)
    assert len(topic.changes) == 1


def test_other_keys_move_away_from_a_dominant_key() -> None:
    topic = Topic(1.3, hot_key=0.55)
    cluster = Cluster(3, topic)
    cluster.run(minutes=16)
    assert cluster.served == pytest.approx(1.3)
    assert len(topic.changes) == 1


def test_busy_node_that_can_take_more_causes_no_split() -> None:
    topic = Topic(1)
    cluster = Cluster(2, topic)
    cluster.groups_share = 0.5
    cluster.run(minutes=5)
    assert not topic.changes


def test_burst_causes_no_split() -> None:
    topic = Topic(0.3)
    cluster = Cluster(2, topic)
    cluster.run(minutes=1)
    for work in cluster.nodes.values():
        for _ in range(4):
            work.add({}, limit_ratio=1, loop_delay_ms=500)
    cluster.run(minutes=1)
    assert not topic.changes


def test_topic_stops_splitting_if_its_clients_reach_only_one_node() -> None:
    topic = Topic(3)
    cluster = Cluster(2, topic)
    cluster.only_reachable = cluster.place(topic)[0]
    cluster.run(minutes=16)
    assert (len(topic.changes), topic.decisions[-1].rule) == (1, GuardCode.NODE_BYPASSED)


@pytest.mark.parametrize(
    ("topic", "other_load", "rule"),
    [
        (Topic(3), 0.8, GuardCode.NODES_BUSY),
        (Topic(3, hot_key=0.9), 0, GuardCode.HOT_KEY),
        (Topic(3, policy={"maxSegments": 1}), 0, GuardCode.MAX_SEGMENTS),
        (Topic(3, policy={"enabled": False}), 0, GuardCode.DISABLED),
        (Topic(3, policy={"splitNodeShareThreshold": 0}), 0, GuardCode.TREND_UNKNOWN),
        (Topic(3, policy={"profile": "pip-483"}), 0, "steady"),
        (Topic(3, policy={"profile": "pulsar-5.0"}), 0, "steady"),
    ],
)
def test_decision_says_why_the_topic_does_not_split(topic: Topic, other_load: float, rule: str) -> None:
    topic = replace(topic, minutes={}, decisions=[])
    cluster = Cluster(2, topic)
    cluster.other_load = dict.fromkeys(cluster.nodes, other_load)
    cluster.run(minutes=3)
    assert (topic.changes, topic.decisions[-1].rule) == ([], rule)


def test_evenly_spread_topic_does_not_split_for_another_load() -> None:
    topic = Topic(1.6, layout=Layout.initial(4, OLD_MS))
    cluster = Cluster(4, topic)
    cluster.other_load["https://node-0"] = 0.6
    cluster.run(minutes=3)
    assert (topic.changes, topic.decisions[-1].rule) == ([], GuardCode.ALREADY_SPREAD)


def test_split_waits_until_the_load_is_known_not_to_be_one_key() -> None:
    loads = {0: LoadRecord(SegmentRates(500), NOW_MS, node_share=0.9)}
    (full,) = place_segments(Layout.initial(1, 0).active, "ab", seed=0).values()
    nodes = {url: NodeLoad(0.9 if url == full else 0.1) for url in "ab"}
    case = snapshot(1, loads, {"profile": "recommended"}, nodes=nodes)

    assert decide(case, NOW_MS).rule == GuardCode.KEYS_UNKNOWN
    assert decide(replace(case, heat={0: [1.0] * 32}), NOW_MS).kind == "SPLIT"
