"""Progress covers exactly what was acknowledged, however the layouts of two installations change."""

from collections import defaultdict
from functools import reduce
from itertools import groupby, product
from random import Random
from typing import NamedTuple

import pytest

from scalable.domain.keyspace import FULL_RANGE, MAX_HASH, HashRange
from scalable.domain.ranges import clip_ranges, merge_ranges
from scalable.domain.replication import (
    MAX_RANGES,
    NOTHING,
    Coverage,
    SourceBatch,
    SourceMessage,
    cover_local_ranges,
    cover_replicated_ranges,
    find_advances,
    find_selectors,
    find_sources,
    find_uncovered,
)
from scalable.domain.subscriptions.key_ranges import KeyRange, message_hash
from scalable.domain.topics import Layout


class Message(NamedTuple):
    stream: str
    source: int
    hash16: int
    key: str | None


class Site:
    """An installation with one subscription, which acknowledges in any order."""

    def __init__(self, name: str, random: Random, acknowledged: set[Message]) -> None:
        self.name, self.random, self.acknowledged = name, random, acknowledged
        self.layout = Layout.initial(random.randint(1, 3), 0)
        self.logs: dict[int, list[Message]] = defaultdict(list)
        self.batches: list[SourceBatch] = []
        self.finished: set[Message] = set()
        self.unsent: list[list[Message]] = []
        self.origin_starts: dict[tuple[int, str], int] = {}
        self.progress: dict[str, Coverage] = {}
        self.peer = self

    def messages(self, batch: SourceBatch) -> list[Message]:
        return self.logs[batch.segment_id][batch.base_offset : batch.end_offset]

    def identify(self, batch: SourceBatch) -> list[SourceMessage]:
        return [
            (each.hash16, each.source, find_selectors(each.key, each.source)) for each in self.messages(batch)
        ]

    def store(self, messages: list[Message]) -> None:
        def route(message: Message) -> tuple[int, str]:
            return self.layout.find_active(message.hash16).segment_id, message.stream

        for (key, stream), group in groupby(sorted(messages, key=route), key=route):
            base = len(self.logs[key])
            self.logs[key] += group
            _, sources, hashes, _ = zip(*self.logs[key][base:], strict=True)
            start = self.origin_starts.get((key, stream), sources[0])
            self.origin_starts[key, stream] = sources[-1] + 1
            bounds = start, sources[0], sources[-1], min(hashes), max(hashes)
            self.batches.append(SourceBatch(key, base, base + len(sources), stream, *bounds))

    def produce(self) -> None:
        segment = self.random.choice(self.layout.active)
        key, low, high = segment.segment_id, segment.hash_range.start, segment.hash_range.end
        hashes = self.random.choices([low, high, self.random.randint(low, high)], k=self.random.randint(1, 8))
        pairs: list[tuple[int, str | None]] = [(each, self.random.choice("abcdef")) for each in hashes]
        if self.random.random() < 0.4:
            pairs = [(hashes[0], None)] * len(hashes)
        messages = [
            Message(f"{self.name}:{key}", at, *each) for at, each in enumerate(pairs, len(self.logs[key]))
        ]
        self.store(messages)
        self.unsent.append(messages)

    def replicate(self) -> None:
        count = self.random.randint(1, 3)
        for messages in self.unsent[:count]:
            self.peer.store(messages)
        del self.unsent[:count]

    def leave_gap(self) -> None:
        del self.unsent[:1]
        self.peer.origin_starts.clear()

    def change_layout(self) -> None:
        index = self.random.randrange(len(self.layout.active))
        ids = [each.segment_id for each in self.layout.active[index : index + self.random.randint(1, 2)]]
        plan = self.layout.plan_merge(ids) if len(ids) == 2 else self.layout.plan_split(ids[0])
        self.layout = self.layout.reserve(plan).apply(plan, 0)

    def consume(self) -> None:
        messages = {each for each in sorted(self.retained()) if self.random.random() < 0.3}
        self.finished |= messages
        self.acknowledged |= messages

    def consume_key_ranges(self) -> None:
        """Divide a segment anew, and let each range acknowledge some offsets."""
        key = self.random.choice(list(self.layout.segments))
        batches = [each for each in self.batches if each.segment_id == key]
        stored = merge_ranges((each.base_offset, each.end_offset) for each in batches)
        passed = {}
        for part in KeyRange(key).divide(self.random.sample(range(MAX_HASH), 3)):
            passed[part.hashes] = clip_ranges(stored, *sorted(self.random.sample(range(30), 2)))
            self.acknowledged |= {
                each
                for first, end in passed[part.hashes]
                for offset, each in enumerate(self.logs[key][first:end], first)
                if part.has_hash(message_hash(each.key, offset))
            }
        found = {f"{self.name}:{key}": cover_local_ranges(passed)}
        for stream in {each.stream for each in batches} - found.keys():
            own = [each for each in batches if each.stream == stream]
            found[stream], _ = cover_replicated_ranges(
                passed, own, self.layout.get(key).hash_range, self.identify
            )
        self.progress |= find_advances(self.progress, found)

    def collect(self) -> None:
        for batch in self.batches:
            offsets = enumerate(self.messages(batch), batch.base_offset)
            done = merge_ranges((offset, offset + 1) for offset, each in offsets if each in self.finished)
            sources = find_sources(batch, done, self.identify) or ()
            coverage = Coverage.within(self.layout.get(batch.segment_id).hash_range, sources)
            self.progress |= find_advances(self.progress, {batch.stream: coverage})

    def evict(self) -> None:
        self.collect()
        self.batches = [each for each in self.batches if self.random.random() < 0.8]

    def report(self) -> None:
        self.collect()
        received = {stream: Coverage.from_rows(each.to_rows()) for stream, each in self.progress.items()}
        self.peer.progress |= find_advances(self.peer.progress, received)

    def retained(self) -> set[Message]:
        return {message for batch in self.batches for message in self.messages(batch)}

    def deliverable(self) -> set[Message]:
        return {
            self.logs[batch.segment_id][offset]
            for batch in self.batches
            for run in find_uncovered(self.progress, batch, self.identify)
            for offset in run
        }


def test_progress_covers_exactly_the_acknowledged_messages() -> None:
    steps = [Site.produce, Site.replicate, Site.consume_key_ranges] * 3
    steps += [Site.change_layout, Site.consume, Site.leave_gap, Site.evict, Site.report]
    for seed in range(40):
        random, acknowledged = Random(seed), set[Message]()
        east, west = sites = [Site(name, random, acknowledged) for name in ("east", "west")]
        east.peer, west.peer = west, east
        for _ in range(100):
            site, step = random.choice(sites), random.choice(steps)
            step(site)
            if step is Site.report:
                site.peer.report()
                assert site.deliverable() == site.retained() - acknowledged, seed


def test_merge_is_the_union_in_any_order() -> None:
    random = Random(0)
    for _ in range(100):
        marks = [
            (HashRange(*sorted(random.choices([0, 1, 2, 9, MAX_HASH], k=2))), random.randint(0, 3))
            for _ in range(4)
        ]
        parts = [Coverage.within(span, [(offset, offset + 1)]) for span, offset in marks]
        merged = reduce(Coverage.merge, parts, NOTHING)
        assert merged == reduce(Coverage.merge, reversed(parts), NOTHING) == merged.merge(merged)
        for hash16, offset in product((0, 1, 2, 3, 9, 10, MAX_HASH), range(5)):
            expected = any(span.contains(hash16) and offset == each for span, each in marks)
            assert bool(clip_ranges(merged.common.at(hash16), offset, offset + 1)) == expected


def test_size_limit_drops_ranges_and_never_joins_them() -> None:
    coverage = Coverage.within(FULL_RANGE, [(first, first + 5) for first in range(0, 100, 10)])
    assert coverage.fit(3).common.at(0) == ((0, 5), (80, 85), (90, 95))


def test_progress_of_key_ranges_is_bounded_and_ends_when_all_catch_up() -> None:
    offsets = tuple((first, first + 1) for first in range(0, 100, 2))
    coverage = NOTHING.merge(cover_local_ranges({(each, each): offsets for each in range(0, 400, 2)}))
    assert MAX_RANGES / 2 < coverage.size <= MAX_RANGES + 1
    assert not any(coverage.covers((0, offset, (2,))) for offset in range(1, 100, 2))
    assert coverage.merge(Coverage.within(FULL_RANGE, [(0, 100)])).to_rows() == ((0, 100),)


def test_position_from_an_older_checkpoint_covers_a_prefix() -> None:
    assert Coverage.from_rows([(0, 7), (9, 0)]) == Coverage.within(HashRange(0, 8), [(0, 7)])


@pytest.mark.parametrize("starts", [[], [1], [0, 0], [0, 9, 5], [0, MAX_HASH + 1]])
def test_invalid_steps_are_rejected(starts: list[int]) -> None:
    with pytest.raises(ValueError, match="must start at 0 and ascend"):
        Coverage.from_rows((start, 1) for start in starts)
