"""A simulated producer and segment DAG for testing deduplication across splits and merges.

The producer sends each segment's records in sequence order. It resends unacknowledged records in batches
of random size.
"""

from dataclasses import dataclass, field
from random import Random

from hypothesis import strategies as st

from scalable.domain.errors import BatchPartlyDuplicate, SegmentTerminated
from scalable.domain.keyspace import FULL_RANGE, HashRange, segment_hash
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tests.support.deduplication import rebatch_unstored
from tests.support.storage import append_batches, create_store, fresh_key, read_all, remove_store

PRODUCER = "producer"
KEYS = tuple(f"key-{index}" for index in range(12))


def hash_record(record: Record) -> int:
    assert record.key_hash is not None
    return segment_hash(record.key_hash)


@dataclass
class Lineage:
    """A topic's active segments, and all its segments in creation order."""

    storage: SegmentStorage
    incarnation: int = field(default_factory=lambda: fresh_key().incarnation)
    active: dict[HashRange, SegmentKey] = field(default_factory=dict)
    segments: list[SegmentKey] = field(default_factory=list)
    pruned: dict[SegmentKey, list[Record]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._create(FULL_RANGE)

    def split(self, hash_range: HashRange) -> None:
        if hash_range.size > 1:
            self._replace([hash_range], list(hash_range.midpoint_split()))

    def merge(self, ranges: list[HashRange]) -> None:
        self._replace(ranges, [HashRange(ranges[0].start, ranges[-1].end)])

    def _replace(self, ranges: list[HashRange], children: list[HashRange]) -> None:
        parents = [self.active.pop(hash_range) for hash_range in ranges]
        for parent in parents:
            self.storage.terminate(parent)
        for child in children:
            self._create(child)

    def _create(self, hash_range: HashRange) -> None:
        key = SegmentKey(self.incarnation, len(self.segments))
        create_store(self.storage, key, hash_range=hash_range, subscriptions=[])
        self.active[hash_range] = key
        self.segments.append(key)

    @property
    def sealed(self) -> list[SegmentKey]:
        return [key for key in self.segments if key not in self.active.values() and key not in self.pruned]

    def prune(self) -> None:
        for key in self.sealed:
            self.pruned[key] = read_all(self.storage, key)
            remove_store(self.storage, key)

    def route(self, record: Record) -> SegmentKey:
        return next(
            key for hash_range, key in self.active.items() if hash_range.contains(hash_record(record))
        )

    def all_records(self) -> list[Record]:
        """Read all segments, parents before children."""
        return [
            record
            for key in self.segments
            for record in (self.pruned[key] if key in self.pruned else read_all(self.storage, key))
        ]


@dataclass
class Sender:
    """A producer that keeps its unacknowledged records in sequence order."""

    lineage: Lineage
    random: Random
    produced: int = 0
    pending: list[Record] = field(default_factory=list)

    def produce(self, number: int) -> None:
        """Queue new records with random keys."""
        for _ in range(number):
            self.pending.append(Record(self.random.choice(KEYS), b"", self.produced))
            self.produced += 1

    def send(self, key: SegmentKey, *, limit: int, lose_receipt: bool) -> None:
        """Send a segment's oldest pending records. They stay pending if the receipt is lost."""
        records = [record for record in self.pending if self.lineage.route(record) == key][:limit]
        start = 0
        while start < len(records):
            size = self.random.randint(1, 5)
            self._append(key, records[start : start + size])
            start += size
        if not lose_receipt:
            acknowledged = {record.sequence for record in records}
            self.pending = [record for record in self.pending if record.sequence not in acknowledged]

    def _append(self, key: SegmentKey, records: list[Record]) -> None:
        try:
            append_batches(
                self.lineage.storage, key, [encode_batch(records, published_at_ms=0)], producer=PRODUCER
            )
        except BatchPartlyDuplicate as error:
            for part in rebatch_unstored(records, error.sequence_ranges):
                (result,) = append_batches(
                    self.lineage.storage, key, [encode_batch(part, published_at_ms=0)], producer=PRODUCER
                )
                assert not result.duplicate

    def send_late(self, key: SegmentKey) -> None:
        """Check that a sealed segment rejects a producer with a stale layout."""
        try:
            append_batches(
                self.lineage.storage,
                key,
                [encode_batch(self.pending[:1], published_at_ms=0)],
                producer=PRODUCER,
            )
        except SegmentTerminated:
            return
        raise AssertionError("a sealed segment accepted an append")

    def finish(self) -> None:
        """Send all pending records."""
        for key in self.lineage.active.values():
            self.send(key, limit=10**6, lose_receipt=False)
        assert not self.pending


def check_history(storage: SegmentStorage, data: st.DataObject) -> None:
    """Run random sends, splits and merges. Each record must be stored once and in order for its key."""
    lineage = Lineage(storage)
    sender = Sender(lineage, Random(data.draw(st.integers(0, 2**32 - 1))))
    for _ in range(data.draw(st.integers(1, 25))):
        _step(lineage, sender, data)
    sender.finish()
    all_records = lineage.all_records()
    assert sorted(record.sequence for record in all_records) == list(range(sender.produced))
    for key in KEYS:
        sequences = [record.sequence for record in all_records if record.key == key]
        assert sequences == sorted(sequences)


def _step(lineage: Lineage, sender: Sender, data: st.DataObject) -> None:
    ranges = sorted(lineage.active)
    position = data.draw(st.integers(0, len(ranges) - 1))
    match data.draw(st.sampled_from(["produce", "send", "lose", "split", "merge", "prune", "late"])):
        case "produce":
            sender.produce(data.draw(st.integers(1, 15)))
        case "send" | "lose" as kind:
            limit = data.draw(st.integers(1, 15))
            sender.send(lineage.active[ranges[position]], limit=limit, lose_receipt=kind == "lose")
        case "split" if len(ranges) < 8:
            lineage.split(ranges[position])
        case "merge" if len(ranges) > 1:
            lineage.merge(ranges[position : position + data.draw(st.integers(2, 4))])
        case "prune":
            lineage.prune()
        case "late" if sender.pending and (sealed := lineage.sealed):
            sender.send_late(sealed[position % len(sealed)])
