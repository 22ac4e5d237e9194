"""Frames of the namespace watch, which reports created and deleted topics (Pulsar PR-25648)."""

from typing import Annotated

import msgspec

from scalable.wire.frames.base import Frame, ServerSent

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
