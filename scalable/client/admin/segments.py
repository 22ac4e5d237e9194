"""Admin operations for a topic's layout and its segments."""

from collections.abc import Collection, Sequence
from typing import cast

import httpx

from scalable.client.admin.http import (
    Json,
    RestClient,
    decode_body,
    join_path,
    page_items,
    time_range_params,
    topic_path,
)
from scalable.domain.errors import OperationWaitLimit
from scalable.domain.names import SegmentName, TopicName
from scalable.wire import rest

# Admin operations that inspect layouts and preview changes to them


class LayoutAdmin(RestClient):
    """Layout methods of `Admin`."""

    def locate(self, topic: TopicName | str, key: str, *, at_ms: int | None = None) -> rest.KeyLocation:
        """Return a key's segment, its lineage and each subscription's progress through it.

        Args:
            topic: The topic name.
            key: The message key.
            at_ms: Use the layout at this Unix time in milliseconds instead of the current one.
        """
        params: Json = {"key": key} if at_ms is None else {"key": key, "atTime": at_ms}
        return cast("rest.KeyLocation", self._object("GET", topic_path(topic, "locate"), params=params))

    def get_lineage(
        self, topic: TopicName | str, *, pruned: int = 1_000, pruned_offset: int = 0
    ) -> rest.Lineage:
        """Return a topic's segment DAG as nodes and edges.

        Args:
            topic: The topic name.
            pruned: How many of the most recently pruned segments to include.
            pruned_offset: How many pruned segments to skip.
        """
        params = {"pruned": pruned, "prunedOffset": pruned_offset}
        return cast("rest.Lineage", self._object("GET", topic_path(topic, "lineage"), params=params))

    def list_pruned_segments(
        self, topic: TopicName | str, *, limit: int = 100, offset: int = 0
    ) -> list[rest.SegmentNode]:
        """Return a topic's pruned segments, most recent first.

        Args:
            topic: The topic name.
            limit: The page size.
            offset: The number of results to skip.
        """
        params = {"limit": limit, "offset": offset}
        return page_items(self._json("GET", topic_path(topic, "prunedSegments"), params=params), "segments")

    def get_segment_stats(self, topic: TopicName | str, segment_id: int) -> rest.SegmentStats:
        """Return a segment's offsets, size, rates and subscriptions.

        Raises:
            SegmentNotFound: The segment does not exist.
        """
        return cast(
            "rest.SegmentStats", self._object("GET", topic_path(topic, "segments", segment_id, "stats"))
        )

    def explain_segment(self, topic: TopicName | str, segment_id: int) -> rest.SegmentExplanation:
        """Return why and by whom a segment was sealed, or what prevents an active one from splitting.

        Args:
            topic: The topic name.
            segment_id: The id of an active, sealed or pruned segment.

        Raises:
            SegmentNotFound: The segment does not exist.
        """
        path = topic_path(topic, "segments", segment_id, "explanation")
        return cast("rest.SegmentExplanation", self._object("GET", path))

    def preview_split(
        self,
        topic: TopicName | str,
        segment_id: int,
        *,
        boundaries: Sequence[int] | None = None,
        expected_epoch: int | None = None,
    ) -> rest.LayoutChangePreview:
        """Return the children, rates and reassignments that `split` would produce, or raise its error.

        Args:
            topic: The topic name.
            segment_id: The id of the segment.
            boundaries: The first hash of each child after the first. By default the range is halved.
            expected_epoch: Proceed only if the layout still has this epoch.
        """
        body = {"boundaries": list(boundaries)} if boundaries is not None else None
        params = _preview_params(expected_epoch)
        return cast(
            "rest.LayoutChangePreview",
            self._object(
                "POST",
                topic_path(topic, "split", segment_id),
                params=params,
                json=body,
            ),
        )

    def preview_merge(
        self, topic: TopicName | str, segment_ids: Sequence[int], *, expected_epoch: int | None = None
    ) -> rest.LayoutChangePreview:
        """Return the result that `merge` would produce, or raise its error.

        Args:
            topic: The topic name.
            segment_ids: The ids of two or more adjacent active segments.
            expected_epoch: Proceed only if the layout still has this epoch.
        """
        body = {"segmentIds": list(segment_ids)}
        return cast(
            "rest.LayoutChangePreview",
            self._object(
                "POST",
                topic_path(topic, "merge"),
                params=_preview_params(expected_epoch),
                json=body,
            ),
        )

    def preview_rebucket(
        self, topic: TopicName | str, segment_id: int, bucket_count: int, *, expected_epoch: int | None = None
    ) -> rest.LayoutChangePreview:
        """Return the result that `rebucket` would produce, or raise its error.

        Args:
            topic: The topic name.
            segment_id: The id of the segment.
            bucket_count: The new number of entry buckets.
            expected_epoch: Proceed only if the layout still has this epoch.
        """
        params = {**_preview_params(expected_epoch), "bucketCount": bucket_count}
        return cast(
            "rest.LayoutChangePreview",
            self._object("POST", topic_path(topic, "rebucket", segment_id), params=params),
        )

    def merge_pair(self, topic: TopicName | str, first_id: int, second_id: int) -> None:
        """Like `merge` for exactly two segment ids, but using the Pulsar-compatible endpoint."""
        self._require_finished(self._call("POST", topic_path(topic, "merge", first_id, second_id)))

    def retry_operation(
        self, topic: TopicName | str, operation_id: str, *, wait: bool = True
    ) -> rest.Operation | None:
        """Retry a failed or aborted operation. This can raise the errors of the original request.

        Args:
            topic: The topic name.
            operation_id: The `operationId` of the operation.
            wait: Whether to wait until the operation has finished.

        Returns:
            The pending operation if `wait` is false, otherwise `None`.

        Raises:
            OperationNotFound: The operation does not exist.
            OperationNotRetriable: The operation has neither failed nor been aborted.
        """
        headers = {} if wait else {"Prefer": "respond-async"}
        path = topic_path(topic, "operations", operation_id, "retry")
        response = self._call("POST", path, headers=headers)
        if wait:
            self._require_finished(response)
        return None if response.status_code == 204 else cast("rest.Operation", decode_body(response))

    def _require_finished(self, response: httpx.Response) -> None:
        if response.status_code == 202:
            raise OperationWaitLimit(
                operation_id=str(decode_body(response)["operationId"]), wait_seconds=30.0
            )


def _preview_params(expected_epoch: int | None) -> Json:
    epoch = {} if expected_epoch is None else {"expectedEpoch": expected_epoch}
    return {"preview": "true", **epoch}


# Admin operations that show how load and backlog are distributed over a topic's hash range


class TopologyAdmin(RestClient):
    """Topology methods of `Admin`."""

    def get_load_map(
        self,
        topic: TopicName | str,
        *,
        window_seconds: int = 3_600,
        to_ms: int | None = None,
        within_segments: bool = False,
    ) -> rest.LoadMap:
        """Return load by hash range and time, relative to the split thresholds of that time.

        Args:
            topic: The topic name.
            window_seconds: How far to look back, up to 7 days.
            to_ms: The end of the time range in Unix milliseconds. Defaults to now.
            within_segments: Whether to divide wide segments into several rows.
        """
        params = {**time_range_params(window_seconds, to_ms), "withinSegments": str(within_segments).lower()}
        return cast("rest.LoadMap", self._object("GET", topic_path(topic, "loadMap"), params=params))

    def get_split_points(
        self, topic: TopicName | str, segment_id: int, *, parts: int = 2
    ) -> rest.SplitPoints:
        """Return boundaries for `split` that divide a segment's incoming messages equally.

        Args:
            topic: The topic name.
            segment_id: The id of an active segment.
            parts: The number of children. There are fewer if boundaries coincide.

        Raises:
            SegmentNotActive: The segment is sealed.
            SegmentTooNarrow: The segment covers a single hash.
        """
        path = topic_path(topic, "segments", segment_id, "splitPoints")
        return cast("rest.SplitPoints", self._object("GET", path, params={"parts": parts}))

    def get_backlogs(self, topic: TopicName | str, *, segment_id: int | None = None) -> rest.Backlogs:
        """Return each segment's largest backlog, size and consumers.

        Args:
            topic: The topic name.
            segment_id: Also return each subscription's state in this segment.
        """
        params = {} if segment_id is None else {"segmentId": segment_id}
        return cast("rest.Backlogs", self._object("GET", topic_path(topic, "backlogs"), params=params))


# Admin operations on single segments, equivalent to Pulsar's broker-to-broker calls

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
