"""Divide a topic's segments among readers that keep their own positions: Apache's checkpoint groups.

Such readers report neither positions nor the end of a segment. A group therefore gets all retained segments,
without waiting for parents, and has no state to store. It lives in the memory of the topic's leader.
"""

import asyncio
from collections.abc import Sequence
from typing import NamedTuple, Protocol

from scalable.domain.errors import ScalableError, TermSuperseded, TopicDeleted
from scalable.domain.subscriptions.assignment import assign
from scalable.node.watch.topics import TopicUpdate, feeds
from scalable.services.controller.sessions import Leader
from scalable.services.topics.watch import Topology
from scalable.wire.frames import SegmentFrame


class GroupReader(Protocol):
    def assign_segments(self, epoch: int, segments: Sequence[SegmentFrame]) -> None:
        """Take the reader's complete set of segments, which may be unchanged."""

    def fail(self, error: BaseException) -> None:
        """End the reader. It must then leave the group."""


class GroupKey(NamedTuple):
    """Each role has its own groups, so that no role can take segments from another's readers."""

    leader: Leader
    role: str
    name: str


class ReaderGroup:
    """A disconnected reader keeps its segments for the grace period."""

    def __init__(self, key: GroupKey) -> None:
        self._key = key
        self._readers: dict[str, GroupReader] = {}
        self._absent: dict[str, asyncio.TimerHandle] = {}
        """The disconnected readers by name, each with the timer that ends its grace period."""
        self._owners: dict[int, str] = {}
        """The name of each segment's reader."""
        self._state: Topology | None = None
        self._feed = feeds.join_incarnation(self, key.leader.incarnation)

    def join(self, name: str, reader: GroupReader) -> None:
        """Add a reader. It replaces an earlier one of the same name."""
        self._readers[name] = reader
        if timer := self._absent.pop(name, None):
            timer.cancel()
        self._assign()

    def leave(self, name: str, reader: GroupReader, *, grace_seconds: float) -> None:
        if self._readers.get(name) is reader:
            del self._readers[name]
            self._absent[name] = asyncio.get_running_loop().call_later(grace_seconds, self._remove, name)

    def topic_changed(self, update: TopicUpdate) -> None:
        """Assign the segments of a new layout, or end all readers if a newer leader has taken the topic."""
        self._state = update.state

        leader = self._key.leader
        if update.state.term > leader.term:
            self._fail(
                TermSuperseded(topic=str(leader.topic), term=leader.term, current_term=update.state.term)
            )
        else:
            self._assign()

    def topic_deleted(self, incarnation: int) -> None:
        self._fail(TopicDeleted(topic=str(self._key.leader.topic)))

    def _remove(self, name: str) -> None:
        """Reassign the segments of a reader whose grace period has ended. Discard an empty group."""
        del self._absent[name]
        self._assign()
        if not self._readers and not self._absent:
            feeds.leave(self, self._feed)
            del _groups[self._key]

    def _assign(self) -> None:
        """Divide the segments among the connected and absent readers, and tell the connected ones."""
        if self._state is None:
            # The topic's layout has not arrived yet. `topic_changed` assigns it then.
            return

        names = [*self._readers, *self._absent]
        self._owners = assign(sorted(self._state.segments), names, self._owners)

        segments_by_reader: dict[str, list[SegmentFrame]] = {}
        for segment_id, name in sorted(self._owners.items()):
            segments_by_reader.setdefault(name, []).append(self._state.segments[segment_id])

        for name, reader in self._readers.items():
            reader.assign_segments(self._state.epoch, segments_by_reader.get(name, ()))

    def _fail(self, error: ScalableError) -> None:
        for reader in self._readers.values():
            reader.fail(error)


_groups: dict[GroupKey, ReaderGroup] = {}


def join_group(key: GroupKey, name: str, reader: GroupReader) -> ReaderGroup:
    if key not in _groups:
        _groups[key] = ReaderGroup(key)

    group = _groups[key]
    group.join(name, reader)
    return group
