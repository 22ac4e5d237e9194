"""The blocking REST client."""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from scalable.client.admin.access import AccessAdmin
from scalable.client.admin.http import LOAD_ROOT, ROOT, Json, decode_body, join_path, page_items, topic_path
from scalable.client.admin.jobs import JobAdmin
from scalable.client.admin.layout import LayoutAdmin
from scalable.client.admin.segments import SegmentAdmin
from scalable.client.admin.subscriptions import SubscriptionAdmin
from scalable.client.admin.tenants import TenantAdmin
from scalable.domain.errors import OperationWaitLimit
from scalable.domain.names import TopicName

NAMESPACE_ROOT = "/admin/v2/namespaces"
_BATCH_HEADER = struct.Struct(">QI")


@dataclass(frozen=True, slots=True)
class BatchPage:
    """A page of batches returned by `Admin.read_batches`.

    Attributes:
        batches: Pairs of base offset and encoded batch.
        next_offset: The offset at which to request the next page.
        end_offset: The offset after the segment's last message.
        terminated: Whether the segment has stopped accepting messages.
    """

    batches: tuple[tuple[int, bytes], ...]
    next_offset: int
    end_offset: int
    terminated: bool

    @property
    def at_end(self) -> bool:
        """Whether this is the last page of a terminated segment."""
        return self.terminated and self.next_offset >= self.end_offset


class Admin(SubscriptionAdmin, AccessAdmin, LayoutAdmin, TenantAdmin, SegmentAdmin, JobAdmin):
    """A thread-safe, blocking client for the REST API.

    Topics are named `topic://tenant/namespace/name` and namespaces `tenant/namespace`. Results are the
    decoded JSON responses. Requests fail over between nodes. Writes carry an idempotency key, so a retry
    is applied only once.

    In addition to the errors that it lists, any method can raise `Unauthenticated`, `Forbidden`,
    `InvalidName` or `ConnectionLost`. Methods that need an existing topic raise `TopicNotFound`.

    Args:
        url: The node URL. For failover, pass several as a list or a comma-separated string.
        token: The bearer token.
        timeout_seconds: The HTTP timeout. Keep it above the 30 seconds for which the server waits for a
            split or merge.

    Raises:
        ValueError: A URL or the token is malformed.
    """

    # Topics

    def create_topic(
        self,
        topic: TopicName | str,
        *,
        initial_segments: int = 1,
        properties: Mapping[str, str] | None = None,
    ) -> None:
        """Create a topic; raises TopicExists, NamespaceNotFound, InvalidName, InvalidInitialSegments."""
        params = {"numInitialSegments": initial_segments}
        self._call("PUT", topic_path(topic), params=params, json=dict(properties) if properties else None)

    def get_topic(self, topic: TopicName | str) -> Json:
        """Give the topic's metadata: epoch, segments by id, properties, policy; raises TopicNotFound."""
        return self._object("GET", topic_path(topic))

    def set_properties(
        self, topic: TopicName | str, properties: Mapping[str, str], *, expected_epoch: int | None = None
    ) -> None:
        """Replace all properties of a topic; raises TopicNotFound, EpochMismatch."""
        params = _epoch_params(expected_epoch)
        self._call("PUT", topic_path(topic, "properties"), params=params, json=dict(properties))

    def get_properties(self, topic: TopicName | str) -> dict[str, str]:
        """Give the topic's properties; raises TopicNotFound."""
        return self._object("GET", topic_path(topic, "properties"))

    def list_topics(
        self,
        namespace: str,
        *,
        properties: Mapping[str, str] | None = None,
        limit: int = 1_000,
        offset: int = 0,
    ) -> list[str]:
        """Name the topics of `tenant/namespace` that have all the properties, by name, a page of them.

        Raises NamespaceNotFound.
        """
        filters = [f"{key}={value}" for key, value in (properties or {}).items()]
        tenant, _, name = namespace.partition("/")
        params = {"property": filters, "limit": limit, "offset": offset}
        names: list[str] = self._json("GET", f"{ROOT}/{join_path(tenant, name)}", params=params)
        return names

    def delete_topic(
        self, topic: TopicName | str, *, force: bool = False, expected_epoch: int | None = None
    ) -> None:
        """Delete a topic with its messages, once its splits and merges have ended, or at once if forced.

        Raises TopicNotFound, EpochMismatch, and SegmentClaimed when the wait for them was too long.
        """
        params = {"force": str(force).lower(), **_epoch_params(expected_epoch)}
        self._call("DELETE", topic_path(topic), params=params)

    # Namespaces, retention and session grace

    def create_namespace(self, namespace: str) -> None:
        """Create `tenant/namespace`, unless it exists; raises InvalidName, NamespaceDeleting."""
        self._call("PUT", _namespace_path(namespace))

    def delete_namespace(self, namespace: str, *, force: bool = False) -> bool:
        """Delete a namespace, with its topics if forced; False when the node goes on deleting many topics.

        Raises NamespaceNotFound, NamespaceNotEmpty, NamespaceProtected, TopicsDisabled.
        """
        params = {"force": str(force).lower()}
        return self._call("DELETE", _namespace_path(namespace), params=params).status_code == 204

    def get_retention(self, topic: TopicName | str) -> Json:
        """Return the retention of a topic.

        Returns:
            `retentionSeconds` (None if inherited), and `effective` with its `value` and `source`.

        Raises:
            TopicNotFound: The topic does not exist.
        """
        return self._object("GET", topic_path(topic, "retentionPolicy"))

    def set_retention(self, topic: TopicName | str, seconds: int) -> None:
        """Set the retention of a topic.

        Args:
            topic: The topic name.
            seconds: How long to keep messages after every subscription has consumed them. -1 is forever.

        Raises:
            TopicNotFound: The topic does not exist.
        """
        self._call("POST", topic_path(topic, "retentionPolicy"), json={"retentionSeconds": seconds})

    def remove_retention(self, topic: TopicName | str) -> None:
        """Make a topic inherit its retention from its namespace.

        Raises:
            TopicNotFound: The topic does not exist.
        """
        self._call("DELETE", topic_path(topic, "retentionPolicy"))

    def get_session_grace(self, topic: TopicName | str) -> Json:
        """Return the session grace of a topic.

        Returns:
            `sessionGraceSeconds` (None if inherited), and `effective` with its `value` and `source`.

        Raises:
            TopicNotFound: The topic does not exist.
        """
        return self._object("GET", topic_path(topic, "sessionGrace"))

    def set_session_grace(self, topic: TopicName | str, seconds: float) -> None:
        """Set the session grace of a topic.

        Args:
            topic: The topic name.
            seconds: How long a disconnected consumer keeps its segments.

        Raises:
            TopicNotFound: The topic does not exist.
        """
        self._call("POST", topic_path(topic, "sessionGrace"), json={"sessionGraceSeconds": seconds})

    def remove_session_grace(self, topic: TopicName | str) -> None:
        """Make a topic inherit its session grace from its namespace.

        Raises:
            TopicNotFound: The topic does not exist.
        """
        self._call("DELETE", topic_path(topic, "sessionGrace"))

    # Layout changes

    def split(
        self,
        topic: TopicName | str,
        segment_id: int,
        *,
        boundaries: Sequence[int] | None = None,
        expected_epoch: int | None = None,
        wait: bool = True,
    ) -> Json | None:
        """Split a segment in two, or at the boundaries (first hashes of the later children).

        Waits for the end, or returns the operation at once. Raises SegmentNotFound, SegmentNotActive,
        SegmentTooNarrow, TooManyParts, InvalidBoundaries, SegmentClaimed, EpochMismatch; OperationWaitLimit when
        it goes on.
        """
        body = {"boundaries": list(boundaries)} if boundaries is not None else None
        return self._change_layout(topic_path(topic, "split", segment_id), body, expected_epoch, wait)

    def merge(
        self,
        topic: TopicName | str,
        segment_ids: Sequence[int],
        *,
        expected_epoch: int | None = None,
        wait: bool = True,
    ) -> Json | None:
        """Merge two or more neighbours; waits and raises as `split`, and SegmentsNotAdjacent."""
        body = {"segmentIds": list(segment_ids)}
        return self._change_layout(topic_path(topic, "merge"), body, expected_epoch, wait)

    def rebucket(
        self,
        topic: TopicName | str,
        segment_id: int,
        bucket_count: int,
        *,
        expected_epoch: int | None = None,
        wait: bool = True,
    ) -> Json | None:
        """Replace a segment by one of the same range with so many entry buckets; waits as `split`.

        Raises SegmentNotFound, SegmentNotActive, InvalidBucketCount, BucketCountUnchanged, TooManyBuckets,
        SegmentClaimed, EpochMismatch; OperationWaitLimit when it goes on.
        """
        path = topic_path(topic, "rebucket", segment_id)
        return self._change_layout(path, None, expected_epoch, wait, bucketCount=bucket_count)

    def _change_layout(
        self, path: str, body: Json | None, expected_epoch: int | None, wait: bool, **params: int
    ) -> Json | None:
        params |= _epoch_params(expected_epoch)
        headers = {} if wait else {"Prefer": "respond-async"}
        response = self._call("POST", path, params=params, json=body, headers=headers)
        if response.status_code != 202:
            return None
        operation: Json = decode_body(response)
        if wait:
            raise OperationWaitLimit(operation_id=str(operation["operationId"]), wait_seconds=30.0)
        return operation

    def list_operations(
        self, topic: TopicName | str, *, limit: int = 100, offset: int = 0, unfinished: bool = False
    ) -> list[Json]:
        """List operations, the newest first: kind, phase, outcome, actor, reason, timings."""
        params: Json = {"limit": limit, "offset": offset, **({"unfinished": "true"} if unfinished else {})}
        return page_items(self._json("GET", topic_path(topic, "operations"), params=params), "operations")

    def get_operation(self, topic: TopicName | str, operation_id: str) -> Json:
        """Give one operation; raises OperationNotFound."""
        return self._object("GET", topic_path(topic, "operations", operation_id))

    def abort_operation(self, topic: TopicName | str, operation_id: str) -> Json:
        """Abort an operation that has not begun to terminate segments; raises OperationNotAbortable."""
        return self._object("POST", topic_path(topic, "operations", operation_id, "abort"))

    # Autoscaler

    def set_policy(
        self, topic: TopicName | str, override: Mapping[str, Any], *, expected_epoch: int | None = None
    ) -> None:
        """Replace the topic's autoscale override.

        Raises MalformedPolicy, PolicyInvalid, UnknownField, EpochMismatch.
        """
        params = _epoch_params(expected_epoch)
        self._call("POST", topic_path(topic, "autoScalePolicy"), params=params, json=dict(override))

    def get_policy(self, topic: TopicName | str) -> Json | None:
        """Give the topic's own override, or None when it has none."""
        response = self._call("GET", topic_path(topic, "autoScalePolicy"))
        return None if response.status_code == 204 else dict(decode_body(response))

    def remove_policy(self, topic: TopicName | str, *, expected_epoch: int | None = None) -> None:
        """Remove the topic's own override; raises EpochMismatch."""
        self._call("DELETE", topic_path(topic, "autoScalePolicy"), params=_epoch_params(expected_epoch))

    def get_effective_policy(self, topic: TopicName | str) -> Json:
        """Give the resolved policy with the source of each field."""
        return self._object("GET", topic_path(topic, "autoScalePolicy", "effective"))

    def list_decisions(
        self, topic: TopicName | str, *, limit: int = 100, offset: int = 0, before_id: int | None = None
    ) -> list[Json]:
        """List the autoscaler's decisions, the newest first, behind the one with the id `before_id`."""
        params = {"limit": limit, "offset": offset} | ({} if before_id is None else {"beforeId": before_id})
        return page_items(self._json("GET", topic_path(topic, "decisions"), params=params), "decisions")

    def preview_decision(self, topic: TopicName | str, policy: Mapping[str, Any] | None = None) -> Json:
        """Tell what would be decided now, under another policy of the topic's own if one is given.

        Nothing is changed. Raises MalformedPolicy, PolicyInvalid, UnknownField, SegmentsProtected.
        """
        body = None if policy is None else dict(policy)
        return self._object("POST", topic_path(topic, "decisions", "preview"), json=body)

    def get_loads(self, topic: TopicName | str) -> Json:
        """Give the rates per segment, the pipeline's watermark and whether load is known."""
        return self._object("GET", topic_path(topic, "loads"))

    def get_load_history(self, topic: TopicName | str, *, from_ms: int, to_ms: int) -> list[Json]:
        """Give the load tiles of a time span: of minutes, of the past of 10 minutes, then of hours."""
        params = {"fromMs": from_ms, "toMs": to_ms}
        return page_items(self._json("GET", topic_path(topic, "loadHistory"), params=params), "rollups")

    # Messages

    def get_positions(self, topic: TopicName | str) -> Json:
        """Give incarnation, epoch, and per segment its offsets, state, parents and children."""
        return self._object("GET", topic_path(topic, "positions"))

    def read_batches(
        self,
        topic: TopicName | str,
        segment_id: int,
        *,
        offset: int,
        max_bytes: int = 1 << 20,
        incarnation: int | None = None,
    ) -> BatchPage:
        """Read encoded batches (`scalable.wire.records.batch`) that hold messages at or above the offset.

        Raises TopicDeleted when the topic is not of the incarnation that is meant.
        """
        pinned = {} if incarnation is None else {"incarnation": incarnation}
        params = {"offset": offset, "maxBytes": max_bytes, **pinned}
        response = self._call("GET", topic_path(topic, "segments", segment_id, "batches"), params=params)
        headers = response.headers
        return BatchPage(
            batches=tuple(_split_batches(response.content)),
            next_offset=int(headers["X-Scalable-Next-Offset"]),
            end_offset=int(headers["X-Scalable-End-Offset"]),
            terminated=headers["X-Scalable-Terminated"] == "true",
        )

    # Load pipeline (system role)

    def report_loads(self, report_error: Mapping[str, Any]) -> Json:
        """Write rates: reporter, watermarkMs, loads; answers how many were written, unchanged, unknown."""
        return self._object("POST", f"{LOAD_ROOT}/reports", json=dict(report_error))

    def report_load_history(self, rollups: Sequence[Mapping[str, Any]]) -> None:
        """Write one-minute load tiles; a tile that is there is replaced."""
        self._call("POST", f"{LOAD_ROOT}/loadHistory", json={"rollups": [dict(rollup) for rollup in rollups]})


def _epoch_params(epoch: int | None) -> dict[str, int]:
    return {} if epoch is None else {"expectedEpoch": epoch}


def _namespace_path(namespace: str) -> str:
    tenant, _, name = namespace.partition("/")
    return f"{NAMESPACE_ROOT}/{join_path(tenant, name)}"


def _split_batches(content: bytes) -> Iterator[tuple[int, bytes]]:
    """Parse a sequence of `[u64 base offset][u32 length][batch]` records."""
    position = 0
    while position < len(content):
        base_offset, length = _BATCH_HEADER.unpack_from(content, position)
        position += _BATCH_HEADER.size
        yield base_offset, content[position : position + length]
        position += length
