"""The pipeline reports every counted message, and only reports complete intervals."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from random import Random

import pytest

from scalable.estimation import KNOWN_AFTER_SHARE
from spark.streaming.rollups import summarize, to_reports
from spark.streaming.shard import Shard, ShardUpdate
from tests.system.spark.nodes import START_MS, TICK_MS, FakeDatabase, Node, count_messages, sampled
from tests.system.spark.streaming.oracle import MINUTE_MS, Message, minute_windows, shard_rows

pytestmark = pytest.mark.core

TOPIC, OTHER = 7, 8
TRIGGER_MS = 2_200
"""Not a multiple of a sampling interval, so that some micro-batches lack a node."""
MESSAGES = 200
"""Messages per node and tick."""
INTERVALS = [(1, 5), (10, 60), (10, 20), (7, 30), (45, 60), (60, 60), (90, 120), (120, 120)]
"""Pairs of loadReportIntervalSeconds and rateWindowSeconds."""


class Pipeline:
    """Simulated nodes that feed a `Shard` in publish order."""

    def __init__(self, interval_ms: int, window_ms: int, *, skews_ms: Iterable[int] = (0, 0, 0)) -> None:
        other = sampled("other", OTHER, interval_ms=1_000, window_ms=5_000)
        topic = sampled("flights", TOPIC, interval_ms=interval_ms, window_ms=window_ms)
        self.now_ms = START_MS
        self.rows = FakeDatabase({TOPIC: topic, OTHER: other})
        self.nodes = [
            Node(f"node-{skew_ms}-{n}", self.rows, self.clock(skew_ms)) for n, skew_ms in enumerate(skews_ms)
        ]
        self.state = Shard()
        self.updates: list[ShardUpdate] = []
        self.published: list[Message] = []
        self.pending: list[Message] = []

    def clock(self, skew_ms: int) -> Callable[[], int]:
        return lambda: self.now_ms + skew_ms

    async def tick(self, *, late: Random | None = None) -> None:
        """Advance the clock by one tick. With `late`, nodes randomly miss the tick."""
        self.now_ms += TICK_MS
        for node in self.nodes:
            if late is None or late.random() < 0.7:
                self.pending += await node.work()
        if self.pending and self.now_ms % TRIGGER_MS == 0:
            self.updates.append(self.state.advance(shard_rows(self.pending), now_ms=self.now_ms))
            self.published += self.pending
            self.pending = []

    def count(self, segment_id: int = 0, *, messages: int = MESSAGES, incarnation: int = TOPIC) -> None:
        """Count the same number of messages on every node."""
        for node in self.nodes:
            node.count(incarnation, segment_id, messages)

    def loads(self, segment_id: int = 0) -> Iterator[tuple[int, float]]:
        """Yield the watermark and message rate of each report for a segment."""
        for update in self.updates:
            for load in update.loads:
                if (load["incarnation"], load["segmentId"]) == (TOPIC, segment_id):
                    yield update.watermark_ms, load["msgRateIn"]

    def reported(self) -> dict[int, float]:
        """Return the topic's message count per minute, from the rows that reach the history."""
        found: dict[int, float] = defaultdict(float)
        rows = summarize(minute_windows(self.published))
        entries = to_reports(rows.filter(rows["closed"]))
        for (incarnation, _, minute_ms), messages in count_messages(entries).items():
            if incarnation == TOPIC:
                found[minute_ms] += messages
        return found


def seconds(number: float) -> range:
    return range(round(number * 1000) // TICK_MS)


@pytest.mark.nightly
@pytest.mark.parametrize(("interval", "window"), INTERVALS)
@pytest.mark.slow
async def test_steady_load_is_unaffected_by_other_topics(interval: int, window: int) -> None:
    pipeline = Pipeline(interval * 1000, window * 1000)
    late, created = Random(interval), 1
    pipeline.rows.make_segment(TOPIC, 0)
    for tick in seconds(400):
        pipeline.count()
        pipeline.count(incarnation=OTHER)
        if tick % 166 == 0:
            pipeline.rows.make_segment(OTHER, created := created + 1)
        await pipeline.tick(late=late)
    rate = len(pipeline.nodes) * MESSAGES * 1000 / TICK_MS
    reported = list(pipeline.loads())
    assert reported
    assert [found for _, found in reported] == [pytest.approx(rate, rel=0.03)] * len(reported)
    assert sum(update.sample_faults["late"] for update in pipeline.updates) == 0


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize(("interval", "window"), INTERVALS)
@pytest.mark.slow
async def test_all_messages_reach_the_history(interval: int, window: int) -> None:
    pipeline, random = Pipeline(interval * 1000, window * 1000), Random(window)
    counted = 0
    for tick in range(1500):
        busy = random.random() < 0.9 and tick % 350 < 300
        for node in pipeline.nodes if busy else []:
            node.count(TOPIC, tick % 2, messages := random.randint(1, 500))
            counted += messages
        await pipeline.tick(late=random)
    for _ in seconds(2 * interval + 61):
        await pipeline.tick()
    assert sum(pipeline.reported().values()) == pytest.approx(counted)
    minutes = pipeline.reported()
    assert sorted(minutes) == list(range(min(minutes), max(minutes) + 1, MINUTE_MS))


@pytest.mark.nightly
@pytest.mark.sweep
@pytest.mark.parametrize(("interval", "window"), INTERVALS)
async def test_new_segment_is_reported_after_half_a_window(interval: int, window: int) -> None:
    pipeline = Pipeline(interval * 1000, window * 1000)
    born = {}
    for tick in seconds(3 * interval + 2 * window):
        pipeline.count()
        if tick == 97:  # Not on an interval boundary.
            for child in (1, 2):
                pipeline.rows.make_segment(TOPIC, child)
                born[child] = pipeline.now_ms
        if tick > 97:
            pipeline.count(1)  # Segment 2 stays idle.
        await pipeline.tick()
    for child, born_ms in born.items():
        first_ms, rate = next(pipeline.loads(child))
        assert first_ms - born_ms >= window * 1000 * KNOWN_AFTER_SHARE
        assert (rate > 0) == (child == 1)


@pytest.mark.parametrize("seconds_more", [1, 13, 59])
async def test_stopping_node_reports_partial_interval(seconds_more: int) -> None:
    pipeline = Pipeline(60_000, 60_000, skews_ms=[0, 0])
    ending = pipeline.nodes[0]
    for _ in range((-START_MS % MINUTE_MS + 2 * MINUTE_MS) // TICK_MS + len(seconds(seconds_more))):
        pipeline.count()
        await pipeline.tick()
    last = await ending.finish()
    (sample,) = last[0]["samples"]
    assert sample["intervalMs"] == pytest.approx(seconds_more * 1000, abs=2 * TICK_MS)
    assert sample["msgIn"] * TICK_MS == pytest.approx(MESSAGES * sample["intervalMs"], rel=0.25)
    assert sample["everyMs"] == 60_000
    assert all(summarize(minute_windows(last))["closed"].to_pylist())


class TestClocks:
    """Clock skew between nodes and the streaming job."""

    @pytest.mark.sweep
    @pytest.mark.parametrize("skew_seconds", [1, 45, 59, -20])
    async def test_small_skew_does_not_affect_rates(self, skew_seconds: int) -> None:
        pipeline = Pipeline(10_000, 60_000, skews_ms=[0, 0, skew_seconds * 1000])
        for _ in seconds(400):
            pipeline.count()
            await pipeline.tick()
        rate = len(pipeline.nodes) * MESSAGES * 1000 / TICK_MS
        reported = [found for watermark_ms, found in pipeline.loads() if watermark_ms > START_MS + 200_000]
        assert reported == [pytest.approx(rate, rel=0.01)] * len(reported)
        assert pipeline.now_ms - 31_000 - TRIGGER_MS <= pipeline.updates[-1].watermark_ms <= pipeline.now_ms

    async def test_clock_far_ahead_holds_watermark_until_node_leaves(self) -> None:
        pipeline = Pipeline(10_000, 60_000)
        for _ in seconds(100):
            pipeline.count()
            await pipeline.tick()
        before_ms = pipeline.updates[-1].watermark_ms
        wrong = Node("wrong", pipeline.rows, pipeline.clock(3_600_000))
        pipeline.nodes.append(wrong)
        await pipeline.tick()
        for _ in seconds(100):
            await pipeline.tick()
        assert pipeline.updates[-1].watermark_ms == before_ms
        assert list(pipeline.state.completeness.ahead) == ["wrong"]
        pipeline.nodes.remove(wrong)
        for _ in seconds(60):
            await pipeline.tick()
        assert pipeline.now_ms - pipeline.updates[-1].watermark_ms <= 10_000 + TRIGGER_MS
        assert list(pipeline.state.completeness.ahead) == []


@pytest.mark.parametrize("extra_ms", [1, 400, 9_999])
def test_watermark_waits_the_full_timeout_for_a_node_that_last_reported_early(extra_ms: int) -> None:
    state, numbers = Shard(), {"quiet": 0, "other": 0}

    def publish(node: str, at_ms: int) -> int | None:
        head = {"node": node, "sequence": numbers[node], "atMs": at_ms, "complete": True, "everyMs": 10_000}
        numbers[node] += 1
        return state.advance(shard_rows([{**head, "samples": []}]), now_ms=START_MS + 10**6).watermark_ms

    for at_ms in range(START_MS, START_MS + 60_000, 10_000):
        publish("quiet", at_ms)
        last_ms = at_ms
        publish("other", at_ms)
    publish("quiet", last_ms + extra_ms)
    for later_ms in range(1_000, 15_000, 1_000):
        assert publish("other", last_ms + extra_ms + later_ms) == last_ms + extra_ms
