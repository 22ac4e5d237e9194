"""Check the journals for lost, reordered and duplicated messages."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from tools.soak.journal import Entry, EntryKind

MessageKey = tuple[str, int]
"""A message's key and its per-key sequence number, which starts at 0 and has no gaps."""
Position = tuple[int, int]
"""Segment and offset."""


@dataclass
class DeliveryReport:
    """Error counts for one subscription, with the first few examples."""

    lost: int = 0
    reordered: int = 0
    duplicated: int = 0
    examples: list[str] = field(default_factory=list)

    def add_example(self, message: str) -> None:
        if len(self.examples) < 5:
            self.examples.append(message)


def sent(journals: Iterable[Sequence[Entry]]) -> set[MessageKey]:
    """Return the messages for which a producer got a receipt."""
    return {(key, number) for lines in journals for key, number in _select(lines, EntryKind.SENT)}


def received(journals: Iterable[Sequence[Entry]]) -> set[MessageKey]:
    """Return the messages that any consumer received."""
    return {(key, number) for lines in journals for key, number, *_ in _select(lines, EntryKind.RECEIVED)}


def checkpointed(journals: Iterable[Sequence[Entry]]) -> set[MessageKey]:
    """Return the messages covered by a saved checkpoint."""
    return {effect for lines in journals for effect in _checkpointed(lines)}


def violations(journals: Iterable[Sequence[Entry]]) -> list[str]:
    """Return the broken guarantees that the clients observed themselves."""
    return [text for lines in journals for text in _select(lines, EntryKind.VIOLATION)]


def unfenced_acks(journals: Iterable[Sequence[Entry]]) -> list[str]:
    """Report messages that a stream consumer received and durably acknowledged after it was replaced."""
    found = []
    for lines in journals:
        replaced = False
        late: set[Position] = set()
        for line in lines:
            if line.kind in (EntryKind.JOINED, EntryKind.STARTED):
                replaced, late = line.kind is EntryKind.JOINED, set()
            elif replaced and line.kind is EntryKind.RECEIVED:
                late.add((line.data[2], line.data[3]))
            elif line.kind is EntryKind.COMMITTED:
                found += [
                    f"a replaced consumer acknowledged {segment_id}:{offset}"
                    for segment_id, offset in line.data
                    if (segment_id, offset) in late
                ]
    return found


def _select(lines: Sequence[Entry], kind: EntryKind) -> Iterator[Any]:
    return (line.data for line in lines if line.kind is kind)


def verify_stream(produced: set[MessageKey], journals: Sequence[Sequence[Entry]]) -> DeliveryReport:
    """Verify a STREAM subscription, including per-key order across all its consumers."""
    report = _verify_deliveries(produced, journals)
    last: dict[str, int] = defaultdict(lambda: -1)
    for line in merged(journals):
        if line.kind is EntryKind.RECEIVED:
            key, number, *_ = line.data
            if number > last[key] + 1:
                report.reordered += 1
                report.add_example(f"{key}: {number} arrived after {last[key]}")
            last[key] = number
    return report


def verify_queue(produced: set[MessageKey], journals: Sequence[Sequence[Entry]]) -> DeliveryReport:
    """Verify a QUEUE subscription, which does not guarantee order."""
    return _verify_deliveries(produced, journals)


def verify_checkpoint(produced: set[MessageKey], journals: Sequence[Sequence[Entry]]) -> DeliveryReport:
    """Verify exactly-once, ordered processing by a CHECKPOINT group with one member.

    Messages received between the last checkpoint and a crash count as rolled back.
    """
    report = DeliveryReport()
    effects = [effect for lines in journals for effect in _checkpointed(lines)]
    report.lost = count_lost(report, produced, set(effects))
    expected: dict[str, int] = defaultdict(int)
    for key, number in effects:
        if number < expected[key]:
            report.duplicated += 1
            report.add_example(f"{key}: {number} was redelivered after a checkpoint")
        elif number > expected[key]:
            report.reordered += 1
            report.add_example(f"{key}: received {number}, expected {expected[key]}")
        expected[key] = max(expected[key], number + 1)
    return report


def _checkpointed(lines: Sequence[Entry]) -> Iterator[MessageKey]:
    """Yield the messages that were checkpointed before the consumer's next restart."""
    pending: list[MessageKey] = []
    for line in lines:
        if line.kind is EntryKind.RECEIVED:
            pending.append((line.data[0], line.data[1]))
        elif line.kind is EntryKind.COMMITTED:
            yield from pending
            pending = []
        elif line.kind is EntryKind.STARTED:
            pending = []


def _verify_deliveries(produced: set[MessageKey], journals: Sequence[Sequence[Entry]]) -> DeliveryReport:
    report = DeliveryReport()
    report.lost = count_lost(report, produced, received(journals))
    positions: dict[MessageKey, Position] = {}
    acked: set[Position] = set()
    for line in merged(journals):
        if line.kind is EntryKind.COMMITTED:
            acked.update(map(tuple, line.data))
        elif line.kind is EntryKind.RECEIVED:
            key, number, *position = line.data
            segment_id, offset = position
            if (segment_id, offset) in acked:
                report.duplicated += 1
                report.add_example(
                    f"{key}: {number} was redelivered from {segment_id}:{offset} after its ack"
                )
            if positions.setdefault((key, number), (segment_id, offset)) != (segment_id, offset):
                report.duplicated += 1
                report.add_example(
                    f"{key}: {number} is stored twice, at {positions[key, number]} and {position}"
                )
    return report


def merged(journals: Sequence[Sequence[Entry]]) -> list[Entry]:
    return sorted((line for lines in journals for line in lines), key=lambda line: line.at)


def count_lost(report: DeliveryReport, produced: set[MessageKey], found: set[MessageKey]) -> int:
    missing = produced - found
    for key, number in sorted(missing)[:3]:
        report.add_example(f"{key}: {number} was never delivered")
    return len(missing)
