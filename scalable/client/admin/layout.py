"""Admin operations that inspect layouts and preview changes to them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import httpx

from scalable.client.admin import results
from scalable.client.admin.http import Json, RestClient, decode_body, page_items, topic_path
from scalable.domain.errors import OperationWaitLimit
from scalable.domain.names import TopicName


class LayoutAdmin(RestClient):
    """Layout methods of `Admin`."""

    def locate(self, topic: TopicName | str, key: str, *, at_ms: int | None = None) -> results.KeyLocation:
        """Return a key's segment, its lineage and each subscription's progress through it.

        Args:
            topic: The topic name.
            key: The message key.
            at_ms: Use the layout at this Unix time in milliseconds instead of the current one.
        """
        params: Json = {"key": key} if at_ms is None else {"key": key, "atTime": at_ms}
        return self._result(results.KeyLocation, "GET", topic_path(topic, "locate"), params=params)

    def get_lineage(
        self, topic: TopicName | str, *, pruned: int = 1_000, pruned_offset: int = 0
    ) -> results.Lineage:
        """Return a topic's segment DAG as nodes and edges.

        Args:
            topic: The topic name.
            pruned: How many of the most recently pruned segments to include.
            pruned_offset: How many pruned segments to skip.
        """
        params = {"pruned": pruned, "prunedOffset": pruned_offset}
        return self._result(results.Lineage, "GET", topic_path(topic, "lineage"), params=params)

    def list_pruned_segments(
        self, topic: TopicName | str, *, limit: int = 100, offset: int = 0
    ) -> list[results.SegmentNode]:
        """Return a topic's pruned segments, most recent first.

        Args:
            topic: The topic name.
            limit: The page size.
            offset: The number of results to skip.
        """
        params = {"limit": limit, "offset": offset}
        return page_items(self._json("GET", topic_path(topic, "prunedSegments"), params=params), "segments")

    def get_segment_stats(self, topic: TopicName | str, segment_id: int) -> results.SegmentStats:
        """Return a segment's offsets, size, rates and subscriptions.

        Raises:
            SegmentNotFound: The segment does not exist.
        """
        return self._result(results.SegmentStats, "GET", topic_path(topic, "segments", segment_id, "stats"))

    def preview_split(
        self,
        topic: TopicName | str,
        segment_id: int,
        *,
        boundaries: Sequence[int] | None = None,
        expected_epoch: int | None = None,
    ) -> results.LayoutChangePreview:
        """Return the children, rates and reassignments that `split` would produce, or raise its error.

        Args:
            topic: The topic name.
            segment_id: The id of the segment.
            boundaries: The first hash of each child after the first. By default the range is halved.
            expected_epoch: Proceed only if the layout still has this epoch.
        """
        body = {"boundaries": list(boundaries)} if boundaries is not None else None
        params = _preview_params(expected_epoch)
        return self._result(
            results.LayoutChangePreview,
            "POST",
            topic_path(topic, "split", segment_id),
            params=params,
            json=body,
        )

    def preview_merge(
        self, topic: TopicName | str, segment_ids: Sequence[int], *, expected_epoch: int | None = None
    ) -> results.LayoutChangePreview:
        """Return the result that `merge` would produce, or raise its error.

        Args:
            topic: The topic name.
            segment_ids: The ids of two or more adjacent active segments.
            expected_epoch: Proceed only if the layout still has this epoch.
        """
        body = {"segmentIds": list(segment_ids)}
        return self._result(
            results.LayoutChangePreview,
            "POST",
            topic_path(topic, "merge"),
            params=_preview_params(expected_epoch),
            json=body,
        )

    def preview_rebucket(
        self, topic: TopicName | str, segment_id: int, bucket_count: int, *, expected_epoch: int | None = None
    ) -> results.LayoutChangePreview:
        """Return the result that `rebucket` would produce, or raise its error.

        Args:
            topic: The topic name.
            segment_id: The id of the segment.
            bucket_count: The new number of entry buckets.
            expected_epoch: Proceed only if the layout still has this epoch.
        """
        params = {**_preview_params(expected_epoch), "bucketCount": bucket_count}
        return self._result(
            results.LayoutChangePreview, "POST", topic_path(topic, "rebucket", segment_id), params=params
        )

    def merge_pair(self, topic: TopicName | str, first_id: int, second_id: int) -> None:
        """Like `merge` for exactly two segment ids, but using the Pulsar-compatible endpoint."""
        self._require_finished(self._call("POST", topic_path(topic, "merge", first_id, second_id)))

    def retry_operation(
        self, topic: TopicName | str, operation_id: str, *, wait: bool = True
    ) -> results.Operation | None:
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
        return None if response.status_code == 204 else cast("results.Operation", decode_body(response))

    def _require_finished(self, response: httpx.Response) -> None:
        if response.status_code == 202:
            raise OperationWaitLimit(
                operation_id=str(decode_body(response)["operationId"]), wait_seconds=30.0
            )


def _preview_params(expected_epoch: int | None) -> Json:
    epoch = {} if expected_epoch is None else {"expectedEpoch": expected_epoch}
    return {"preview": "true", **epoch}
