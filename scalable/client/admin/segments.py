"""Admin operations on single segments, equivalent to Pulsar's broker-to-broker calls."""

from __future__ import annotations

from collections.abc import Collection

from scalable.client.admin.http import RestClient, join_path
from scalable.domain.names import SegmentName

SEGMENT_ROOT = "/admin/v2/segments"


class SegmentAdmin(RestClient):
    """Segment methods of `Admin`. They require the system role."""

    def ensure_segment(self, segment: SegmentName | str, *, subscriptions: Collection[str] = ()) -> None:
        """Make an active segment's store and cursors where they are missing.

        Raises TopicNotFound, SegmentNotFound, SubscriptionNotFound, SegmentStoreMissing.
        """
        self._call("PUT", _path(segment), json=list(subscriptions))

    def terminate_segment(self, segment: SegmentName | str) -> None:
        """Let a segment take no more messages; raises TopicNotFound, SegmentNotFound, SegmentNotLoaded."""
        self._call("POST", _path(segment, "terminate"))

    def delete_segment(self, segment: SegmentName | str, *, force: bool = False) -> None:
        """Prune a sealed segment; raises SegmentNotPrunable, SegmentClaimed."""
        self._call("DELETE", _path(segment), params={"force": str(force).lower()})

    def ensure_segment_cursor(self, segment: SegmentName | str, subscription: str) -> None:
        """Make the cursors that a subscription lacks in a segment; raises SubscriptionNotFound."""
        self._call("PUT", _path(segment, "subscription", subscription))

    def delete_segment_cursor(self, segment: SegmentName | str, subscription: str) -> None:
        """Remove what a deleted subscription left in a segment; raises CursorInUse."""
        self._call("DELETE", _path(segment, "subscription", subscription))

    def get_segment_backlog(self, segment: SegmentName | str, subscription: str) -> int:
        """Count what a subscription has not acknowledged of a segment; raises SubscriptionNotFound."""
        return int(self._json("GET", _path(segment, "subscription", subscription, "backlog")))

    def seek_segment(self, segment: SegmentName | str, subscription: str, timestamp_ms: int) -> None:
        """Go on from a time in one segment; raises SubscriptionNotFound, SegmentNotLoaded."""
        path = _path(segment, "subscription", subscription, "seek")
        self._call("POST", path, params={"timestamp": timestamp_ms})

    def clear_segment_backlog(self, segment: SegmentName | str, subscription: str) -> None:
        """Skip what one segment has; raises SubscriptionNotFound, SegmentNotLoaded."""
        self._call("POST", _path(segment, "subscription", subscription, "skip-all"))


def _path(segment: SegmentName | str, *suffix: str) -> str:
    name = segment if isinstance(segment, SegmentName) else SegmentName.parse(segment)
    topic = name.topic
    return f"{SEGMENT_ROOT}/{join_path(topic.tenant, topic.namespace, topic.name, name.descriptor, *suffix)}"
