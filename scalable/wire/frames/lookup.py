"""Frames of the topic watch (PIP-468, DAG Watch Sessions)."""

# ruff: noqa: N815 - these structs use Pulsar's camelCase field names

from typing import Literal

import msgspec

from scalable.wire.frames.base import ServerSent


class SegmentFrame(msgspec.Struct, frozen=True, kw_only=True):
    """A segment of the DAG, with Pulsar's field names."""

    segmentId: int
    start: int
    end: int
    state: Literal["ACTIVE", "SEALED"]
    parentIds: list[int]
    childIds: list[int]
    createdAtEpoch: int
    sealedAtEpoch: int
    createdAtMs: int
    sealedAtMs: int
    entryBucketSplits: list[int] = []
    nodeUrl: str | None = None
    """The URL of one of the nodes that can serve the segment, or None if it is sealed."""


class TopicDetail(msgspec.Struct, frozen=True, kw_only=True):
    """Additional topic state for dashboards, sent if the client requested `detail: full`."""

    operations: list[dict[str, object]] = []
    decision: dict[str, object] | None = None
    loads: dict[str, dict[str, object]] = {}
    loadKnown: bool = False
    policy: dict[str, object] = {}
    attachment: dict[str, object] | None = None


class Snapshot(ServerSent, frozen=True, tag="snapshot"):
    """The complete segment DAG at `revision`."""

    session_id: str
    topic: str
    incarnation: int
    epoch: int
    revision: int
    term: int
    next_segment_id: int
    controller_url: str | None
    controller_url_tls: str | None
    segments: list[SegmentFrame]
    detail: TopicDetail | None = None


class Delta(ServerSent, frozen=True, tag="delta"):
    """The changes to the segment DAG between `base_revision` and `revision`.

    `segments` contains each new or changed segment in full. `removed` lists the IDs of pruned segments.
    """

    session_id: str
    incarnation: int
    base_revision: int
    epoch: int
    revision: int
    term: int
    next_segment_id: int
    controller_url: str | None
    controller_url_tls: str | None
    segments: list[SegmentFrame]
    removed: list[int]
    detail: TopicDetail | None = None
