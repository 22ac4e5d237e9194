"""Frames of the topic watch and the namespace watch."""

from typing import Annotated, Literal

import msgspec

from scalable.wire.described import (
    AttachmentJson,
    DecisionJson,
    EffectivePolicyJson,
    OperationJson,
    SegmentLoadJson,
)
from scalable.wire.frames.base import Frame, ServerSent

# Topic watch (PIP-468, DAG Watch Sessions)

# ruff: noqa: N815 - these structs use Pulsar's camelCase field names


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
    """The URL of the node that serves the segment's stream reads, or None if it is sealed."""


class TopicDetail(msgspec.Struct, frozen=True, kw_only=True):
    """Additional topic state, sent if the client requested `detail: full`."""

    operations: list[OperationJson] = []
    decision: DecisionJson | None = None
    loads: dict[str, SegmentLoadJson] = {}
    loadKnown: bool = False
    policy: EffectivePolicyJson = {}
    attachment: AttachmentJson | None = None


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


# Namespace watch (Pulsar PR-25648)

FilterKey = Annotated[str, msgspec.Meta(min_length=1, max_length=255, pattern=r"^[^\x00]*$")]
FilterValue = Annotated[str, msgspec.Meta(max_length=4096, pattern=r"^[^\x00]*$")]
MAX_FILTER_BYTES = 32 * 1024
"""The maximum total size of a filter's keys and values in UTF-8."""
Filters = Annotated[dict[FilterKey, FilterValue], msgspec.Meta(max_length=100)]
ListHash = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{8}\Z")]


class WatchTopics(Frame, frozen=True, tag="watch_topics"):
    """Client request to watch the topics whose properties match all `filters`.

    The server skips the initial snapshot if `hash` matches the current topic list.
    """

    filters: Filters = {}
    hash: ListHash | None = None


class TopicsSnapshot(ServerSent, frozen=True, tag="topics_snapshot"):
    """One chunk of the list of full topic names. `remaining` is the number of chunks that follow.

    `generation` numbers the updates on this socket, starting at 1.
    """

    generation: int
    remaining: int
    topics: list[str]


class TopicsDiff(ServerSent, frozen=True, tag="topics_diff"):
    """A change to the topic list. Apply `removed` before `added`, because a name can be in both."""

    generation: int
    removed: list[str]
    added: list[str]
