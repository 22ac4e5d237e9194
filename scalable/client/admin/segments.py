"""Admin operations on single segments, equivalent to Pulsar's broker-to-broker calls."""

from __future__ import annotations

from collections.abc import Collection

from scalable.client.admin.http import RestClient, join_path
from scalable.domain.names import SegmentName

SEGMENT_ROOT = "/admin/v2/segments"


class SegmentAdmin(RestClient):
    """Segment methods of `Admin`. They require the system role."""

    def ensure_segment(self, segment: SegmentName | str, *, subscriptions: Collection[str] = ()) -> None:
        """Create any missing storage and cursors of an active segment. Requires the system role.

        Args:
            segment: The segment, such as `segment://public/default/orders/0000-7fff-1`.
            subscriptions: The subscriptions that need a cursor.

        Raises:
            SegmentNotFound: The segment does not exist.
            SubscriptionNotFound: The subscription does not exist.
            SegmentStoreMissing: The segment's storage is missing.
        """
        self._call("PUT", _path(segment), json=list(subscriptions))

    def terminate_segment(self, segment: SegmentName | str) -> None:
        """Stop a segment from accepting messages. Requires the system role.

        Args:
            segment: The segment, such as `segment://public/default/orders/0000-7fff-1`.

        Raises:
            SegmentNotFound: The segment does not exist.
            SegmentNotLoaded: The segment's storage is not available.
        """
        self._call("POST", _path(segment, "terminate"))

    def delete_segment(self, segment: SegmentName | str, *, force: bool = False) -> None:
        """Prune a sealed segment. Requires the system role.

        Args:
            segment: The segment, such as `segment://public/default/orders/0000-7fff-1`.
            force: Ignore subscriptions and the retention period.

        Raises:
            SegmentNotPrunable: The segment cannot be pruned yet.
            SegmentClaimed: Another operation is changing a segment involved.
        """
        self._call("DELETE", _path(segment), params={"force": str(force).lower()})

    def ensure_segment_cursor(self, segment: SegmentName | str, subscription: str) -> None:
        """Create a subscription's missing cursors in a segment. Requires the system role.

        Args:
            segment: The segment, such as `segment://public/default/orders/0000-7fff-1`.
            subscription: The subscription name.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
        """
        self._call("PUT", _path(segment, "subscription", subscription))

    def delete_segment_cursor(self, segment: SegmentName | str, subscription: str) -> None:
        """Remove a deleted subscription's cursors from a segment. Requires the system role.

        Args:
            segment: The segment, such as `segment://public/default/orders/0000-7fff-1`.
            subscription: The subscription name.

        Raises:
            CursorInUse: The subscription still needs the cursor.
        """
        self._call("DELETE", _path(segment, "subscription", subscription))

    def get_segment_backlog(self, segment: SegmentName | str, subscription: str) -> int:
        """Count a subscription's unacknowledged messages in a segment. Requires the system role.

        Args:
            segment: The segment, such as `segment://public/default/orders/0000-7fff-1`.
            subscription: The subscription name.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
        """
        return int(self._json("GET", _path(segment, "subscription", subscription, "backlog")))

    def seek_segment(self, segment: SegmentName | str, subscription: str, timestamp_ms: int) -> None:
        """Move a subscription to a time in one segment. Requires the system role.

        Args:
            segment: The segment, such as `segment://public/default/orders/0000-7fff-1`.
            subscription: The subscription name.
            timestamp_ms: The time to seek to, as Unix time in milliseconds.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
            SegmentNotLoaded: The segment's storage is not available.
        """
        path = _path(segment, "subscription", subscription, "seek")
        self._call("POST", path, params={"timestamp": timestamp_ms})

    def clear_segment_backlog(self, segment: SegmentName | str, subscription: str) -> None:
        """Skip a subscription's backlog in one segment. Requires the system role.

        Args:
            segment: The segment, such as `segment://public/default/orders/0000-7fff-1`.
            subscription: The subscription name.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
            SegmentNotLoaded: The segment's storage is not available.
        """
        self._call("POST", _path(segment, "subscription", subscription, "skip-all"))


def _path(segment: SegmentName | str, *suffix: str) -> str:
    name = segment if isinstance(segment, SegmentName) else SegmentName.parse(segment)
    topic = name.topic
    return f"{SEGMENT_ROOT}/{join_path(topic.tenant, topic.namespace, topic.name, name.descriptor, *suffix)}"
