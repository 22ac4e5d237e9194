"""Checkpoints, which record a reader's position in every segment and keep parents before children.

A checkpoint's *entry* for a segment is the next offset to read there. A segment is *terminated* once a split
or merge has replaced it by its children, so that its end is final. Retention *trims* the start of a segment,
and *prunes* a whole one. The *members* of a group share its segments, and each has its own checkpoint.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from hashlib import sha256
from typing import Any

from scalable.domain.errors import InvalidParameter
from scalable.domain.strict_json import load_shallow_json

TEXT_VERSION = 1
MAX_FINISHED_RANGES = 200
"""The most ranges of segment ids that a reader can leave out of its request for positions."""
MAX_POSITIONS = 250_000
"""The most segments that the positions of one request may name."""


@dataclass(frozen=True, slots=True)
class SegmentExtent:
    """A segment's readable offsets, whether their end is final, and its unpruned parents.

    While a transaction is open, the extent ends before that transaction's messages and is not terminated.
    """

    start_offset: int
    end_offset: int
    terminated: bool
    parent_ids: tuple[int, ...] = ()


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A reader's position in a topic.

    Attributes:
        incarnation: The topic incarnation. A checkpoint is invalid once the topic has been recreated.
        positions: The next offset to read, by segment ID. A segment without an entry is unread.
        restored: The generation at which the group was last moved to a checkpoint, or 0. The server rejects
            the commit of a checkpoint with a lower value, which would undo that move.
        timeline: The run of the database in which the positions were read, or 0 if unknown. The server uses
            it to reject positions that a database restore or failover has lost.
    """

    incarnation: int
    positions: Mapping[int, int]
    restored: int = 0
    timeline: int = field(default=0, compare=False)

    @classmethod
    def earliest(cls, incarnation: int) -> Checkpoint:
        """Return a checkpoint at the start of the topic."""
        return cls(incarnation, {})

    @classmethod
    def latest(cls, incarnation: int, extents: Mapping[int, SegmentExtent]) -> Checkpoint:
        """Return a checkpoint at the current end of the topic."""
        return cls(incarnation, {segment_id: extent.end_offset for segment_id, extent in extents.items()})

    def to_json(self) -> dict[str, Any]:
        """Return the JSON form, in which segment IDs are strings."""
        positions = {str(segment_id): self.positions[segment_id] for segment_id in sorted(self.positions)}
        restored = {"restored": self.restored} if self.restored else {}
        timeline = {"timeline": self.timeline} if self.timeline else {}
        return {"incarnation": self.incarnation, "positions": positions, **restored, **timeline}

    def to_text(self) -> str:
        """Serialize the checkpoint to a versioned string that `checkpoint_from_text` can parse."""
        return json.dumps({"version": TEXT_VERSION, **self.to_json()}, separators=(",", ":"))

    def digest(self) -> str:
        """Return a hash of the positions."""
        return sha256(json.dumps(sorted(self.positions.items())).encode()).hexdigest()

    def readable(self, extents: Mapping[int, SegmentExtent]) -> tuple[int, ...]:
        """Return the segments whose unpruned ancestors have all been read to the end."""
        readable: list[int] = []
        unfinished: set[int] = set()
        for segment_id, extent in sorted(extents.items()):  # Parents have lower IDs than their children.
            is_readable = unfinished.isdisjoint(extent.parent_ids)
            if is_readable:
                readable.append(segment_id)

            is_at_end = extent.terminated and self.positions.get(segment_id, 0) >= extent.end_offset
            if not (is_readable and is_at_end):
                unfinished.add(segment_id)
        return tuple(readable)

    def advance(self, extents: Mapping[int, SegmentExtent], *, max_messages: int | None = None) -> Checkpoint:
        """Return the checkpoint after reading up to `max_messages` from each readable segment.

        A child advances only if its parents were already finished in this checkpoint, so one step never
        reads from both. Pruned segments are dropped.
        """
        positions = {
            segment_id: offset for segment_id, offset in self.positions.items() if segment_id in extents
        }
        for segment_id in self.readable(extents):
            extent = extents[segment_id]
            begin = max(positions.get(segment_id, 0), extent.start_offset)
            count = extent.end_offset - begin
            if max_messages is not None:
                count = min(count, max_messages)
            positions[segment_id] = begin + max(0, count)
        return replace(self, positions=positions)


def checkpoint_from_text(text: str) -> Checkpoint:
    """Parse the output of `Checkpoint.to_text`, or raise InvalidParameter."""
    try:
        body = load_shallow_json(text)
    except ValueError as error:
        raise invalid_checkpoint(text, "it is not valid JSON") from error

    if not isinstance(body, dict) or body.pop("version", None) != TEXT_VERSION:
        raise invalid_checkpoint(text, f"its format version must be {TEXT_VERSION}")
    return checkpoint_from_json(body)


def checkpoint_from_json(body: object) -> Checkpoint:
    """Parse the output of `Checkpoint.to_json`, or raise InvalidParameter."""
    if not isinstance(body, Mapping) or set(body) - {"restored", "timeline"} != {"incarnation", "positions"}:
        raise invalid_checkpoint(
            body, "it must have the fields incarnation, positions and optionally restored and timeline"
        )

    positions = body["positions"]
    if not isinstance(positions, Mapping):
        raise invalid_checkpoint(positions, "positions must be an object")

    return Checkpoint(
        _parse_non_negative(body["incarnation"]),
        {
            _parse_segment_id(segment_id): _parse_non_negative(offset)
            for segment_id, offset in positions.items()
        },
        _parse_non_negative(body.get("restored", 0)),
        _parse_non_negative(body.get("timeline", 0)),
    )


def _parse_segment_id(text: object) -> int:
    if not isinstance(text, str) or not text.isascii() or not text.isdecimal():
        raise invalid_checkpoint(text, "a segment ID must be a string of digits")
    return int(text)


def _parse_non_negative(value: object) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or value < 0:
        raise invalid_checkpoint(value, "it must be a non-negative integer")
    return value


def invalid_checkpoint(value: object, problem: str) -> InvalidParameter:
    return InvalidParameter(parameter="checkpoint", value=str(value)[:100], problem=problem)


def merge(checkpoints: Iterable[Checkpoint]) -> Checkpoint:
    """Combine the checkpoints of group members by taking the highest position in each segment.

    Checkpoints from before the latest restore are ignored. Raises InvalidParameter if there are no
    checkpoints or their incarnations differ.
    """
    all_checkpoints = list(checkpoints)
    incarnations = {checkpoint.incarnation for checkpoint in all_checkpoints}
    if len(incarnations) != 1:
        raise invalid_checkpoint(
            sorted(incarnations), "merging requires one or more checkpoints of the same topic incarnation"
        )

    restored = max(checkpoint.restored for checkpoint in all_checkpoints)
    positions: dict[int, int] = {}
    for checkpoint in all_checkpoints:
        if checkpoint.restored == restored:
            for segment_id, position in checkpoint.positions.items():
                positions[segment_id] = max(position, positions.get(segment_id, 0))

    timeline = max(checkpoint.timeline for checkpoint in all_checkpoints)
    return Checkpoint(incarnations.pop(), positions, restored, timeline)
