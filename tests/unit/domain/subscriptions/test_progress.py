"""Progress covers exactly what was acknowledged, however the layouts of two installations change."""

from collections import defaultdict
from itertools import groupby
from random import Random
from typing import NamedTuple

import pytest

from scalable.domain.keyspace import MAX_HASH, HashRange
from scalable.domain.subscriptions.progress import (
    NOTHING,
    HashPositions,
    SegmentScan,
    SourceBatch,
    find_advances,
    find_uncovered,
    pass_covered,
    report_scans,
)
from scalable.domain.topics.layout import Layout


class Message(NamedTuple):
    stream: str
    source: int
    hash16: int


class Site:
    """An installation with one subscription. Unless `ordered`, it consumes children before their parents."""

    def __init__(self, name: str, random: Random, acknowledged: set[Message], *, ordered: bool) -> None:
        self.name, self.random, self.acknowledged, self.ordered = name, random, acknowledged, ordered
        self.layout = Layout.initial(random.randint(1, 3), 0)
        self.logs: dict[int, list[Message]] = defaultdict(list)
        self.batches: dict[int, list[SourceBatch]] = defaultdict(list)
        self.cursors: dict[int, int] = defaultdict(int)
        self.unsent: list[Message] = []
        self.scans: dict[int, SegmentScan] = {}
        self.progress: dict[str, HashPositions] = {}
        self.peer = self

    def stream(self, segment_id: int) -> str:
        return f"{self.name}:{segment_id}"

    def identify(self, batch: SourceBatch) -> list[tuple[int, int]]:
        messages = self.logs[batch.segment_id][batch.base_offset : batch.end_offset]
        return [(each.hash16, each.source) for each in messages]

    @property
    def drained(self) -> set[int]:
        sealed = (key for key, segment in self.layout.segments.items() if not segment.is_active)
        return {key for key in sealed if self.cursors[key] == len(self.logs[key])}

    def store(self, messages: list[Message]) -> None:
        def route(message: Message) -> tuple[int, str]:
            return self.layout.find_active(message.hash16).segment_id, message.stream

        for (key, stream), group in groupby(sorted(messages, key=route), key=route):
            base = len(self.logs[key])
            self.logs[key] += group
            _, sources, hashes = zip(*self.logs[key][base:], strict=True)
            bounds = sources[0], sources[-1], min(hashes), max(hashes)
            self.batches[key].append(SourceBatch(key, base, base + len(sources), stream, *bounds))

    def produce(self) -> None:
        segment = self.random.choice(self.layout.active)
        key, low, high = segment.segment_id, segment.hash_range.start, segment.hash_range.end
        hashes = self.random.choices([low, high, self.random.randint(low, high)], k=self.random.randint(1, 8))
        messages = [Message(self.stream(key), *each) for each in enumerate(hashes, len(self.logs[key]))]
        self.store(messages)
        self.unsent += messages

    def replicate(self) -> None:
        count = self.random.randint(1, 12)
        self.peer.store(self.unsent[:count])
        del self.unsent[:count]

    def change_layout(self) -> None:
        index = self.random.randrange(len(self.layout.active))
        ids = [each.segment_id for each in self.layout.active[index : index + self.random.randint(1, 2)]]
        plan = self.layout.plan_merge(ids) if len(ids) == 2 else self.layout.plan_split(ids[0])
        self.layout = self.layout.reserve(plan).apply(plan, 0)

    def consume(self) -> None:
        for key in self.layout.segments:
            if not self.ordered or self.layout.ancestors(key) <= self.drained:
                messages = self.logs[key][self.cursors[key] :][: self.random.randint(0, 3)]
                self.acknowledged.update(messages)
                self.cursors[key] += len(messages)

    def collect(self, *, read_payloads: bool = True) -> None:
        for key in self.layout.segments:
            scan, position = self.scans.get(key, SegmentScan()), self.cursors[key]
            batches = [
                each
                for each in self.batches[key]
                if max(each.base_offset, scan.offset) < min(each.end_offset, position)
            ]
            self.scans[key] = scan.advance(
                position, batches, self.identify if read_payloads else lambda _: ()
            )
        progress, self.scans = report_scans(self.layout, self.scans, self.drained, self.stream)
        self.progress |= find_advances(self.progress, progress)

    def trim(self) -> None:
        self.collect(read_payloads=False)
        for key in sorted(self.layout.segments):
            self.batches[key] = [each for each in self.batches[key] if each.end_offset > self.cursors[key]]
            if key in self.drained and not self.layout.get(key).parent_ids:
                self.layout = self.layout.prune(key)

    def report(self) -> None:
        self.collect()
        peer = self.peer
        peer.progress |= find_advances(peer.progress, self.progress)
        for key, batches in peer.batches.items():
            ahead = [each for each in batches if each.end_offset > peer.cursors[key]]
            peer.cursors[key] = pass_covered(peer.progress, peer.cursors[key], ahead, peer.identify)

    def deliverable(self) -> set[Message]:
        return {
            self.logs[key][offset]
            for key, batches in self.batches.items()
            for batch in batches
            for run in find_uncovered(self.progress, batch, self.identify)
            for offset in run
            if offset >= self.cursors[key]
        }

    def unacknowledged(self) -> set[Message]:
        return {message for log in self.logs.values() for message in log} - self.acknowledged


@pytest.mark.parametrize("ordered", [True, False], ids=["stream", "queue"])
def test_moving_consumer_skips_nothing_and_repeats_only_unreported_messages(ordered: bool) -> None:
    steps = [Site.produce, Site.replicate] * 2 + [Site.change_layout, Site.consume, Site.trim, Site.report]
    for seed in range(60):
        random, acknowledged = Random(seed), set[Message]()
        east, west = sites = [Site(name, random, acknowledged, ordered=ordered) for name in ("east", "west")]
        east.peer, west.peer = west, east
        for _ in range(100):
            site, step = random.choice(sites), random.choice(steps)
            step(site)
            if step is Site.report:
                assert site.peer.deliverable() >= site.peer.unacknowledged(), seed
                if ordered:
                    site.peer.report()
                    assert site.deliverable() == site.unacknowledged(), seed
        while west.unsent or east.deliverable():
            west.replicate()
            east.consume()
        west.store(east.unsent)
        for site in (west, east):
            site.report()
        assert all(west.cursors[key] == len(log) for key, log in west.logs.items()), seed


def test_merge_keeps_the_maximum_per_hash_in_any_order() -> None:
    random = Random(0)
    for _ in range(100):
        marks = [
            (HashRange(*sorted(random.choices([0, 1, 2, 9, MAX_HASH], k=2))), random.randint(0, 3))
            for _ in range(4)
        ]
        forward = backward = NOTHING
        for first, last in zip(marks, reversed(marks), strict=True):
            forward = forward.merge(HashPositions.within(*first))
            backward = backward.merge(HashPositions.within(*last))
        assert forward == backward == forward.merge(backward)
        for hash16 in (0, 1, 2, 3, 9, 10, MAX_HASH):
            assert forward.at(hash16) == max(position * span.contains(hash16) for span, position in marks)


@pytest.mark.parametrize("starts", [[], [1], [0, 0], [0, 9, 5], [0, MAX_HASH + 1]])
def test_invalid_steps_are_rejected(starts: list[int]) -> None:
    with pytest.raises(ValueError, match="must start at 0 and ascend"):
        HashPositions(tuple((start, 1) for start in starts))
