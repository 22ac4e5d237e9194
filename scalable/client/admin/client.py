"""The blocking REST client."""

import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

import msgspec

from scalable.client.admin.access import AccessAdmin, UserAdmin
from scalable.client.admin.attached import AttachmentAdmin
from scalable.client.admin.autoscale import AutoscaleAdmin
from scalable.client.admin.capacity import CapacityAdmin
from scalable.client.admin.cluster import ClusterAdmin
from scalable.client.admin.configuration import ConfigurationAdmin
from scalable.client.admin.diagnosis import DiagnosisAdmin
from scalable.client.admin.documents import DocumentAdmin
from scalable.client.admin.http import (
    LOAD_ROOT,
    ROOT,
    Json,
    decode_body,
    epoch_params,
    join_path,
    namespace_path,
    page_items,
    topic_path,
)
from scalable.client.admin.jobs import JobAdmin
from scalable.client.admin.limits import LimitAdmin
from scalable.client.admin.messages import MessageAdmin
from scalable.client.admin.migration import MigrationAdmin
from scalable.client.admin.queue_jobs import QueueJobAdmin
from scalable.client.admin.replication import ReplicationAdmin
from scalable.client.admin.reports import ReportAdmin
from scalable.client.admin.schemas import SchemaAdmin
from scalable.client.admin.segments import LayoutAdmin, SegmentAdmin, TopologyAdmin
from scalable.client.admin.settings import SettingsAdmin
from scalable.client.admin.stats import StatsAdmin
from scalable.client.admin.subscriptions import SubscriptionAdmin
from scalable.client.admin.tenants import TenantAdmin
from scalable.client.admin.transactions import TransactionAdmin
from scalable.client.admin.webhooks import WebhookAdmin
from scalable.client.admin.write_pauses import WritePauseAdmin
from scalable.domain.errors import OperationWaitLimit, TopicExists
from scalable.domain.names import TopicName
from scalable.domain.ranges import merge_ranges
from scalable.domain.subscriptions.checkpoint import MAX_FINISHED_RANGES, Checkpoint, checkpoint_from_json
from scalable.wire import rest

_BATCH_HEADER = struct.Struct(">QI")


@dataclass(frozen=True, slots=True)
class BatchPage:
    """A page of batches returned by `Admin.read_batches`.

    Attributes:
        batches: Pairs of base offset and encoded batch. Aborted transactions leave gaps between them.
        next_offset: The offset at which to request the next page.
        start_offset: The offset of the segment's first retained message.
        stable_offset: The offset at which reads stop. It is below the end while a transaction is open.
        end_offset: The offset after the segment's last message.
        terminated: Whether the segment has stopped accepting messages.
        timeline: The database timeline on which the page was read.
    """

    batches: tuple[tuple[int, bytes], ...]
    next_offset: int
    start_offset: int
    stable_offset: int
    end_offset: int
    terminated: bool
    timeline: int = 0

    @property
    def at_end(self) -> bool:
        """Whether this is the last page of a terminated segment."""
        return self.terminated and self.next_offset >= self.end_offset


class Admin(
    SubscriptionAdmin,
    AccessAdmin,
    UserAdmin,
    AttachmentAdmin,
    WebhookAdmin,
    LayoutAdmin,
    TenantAdmin,
    SettingsAdmin,
    DocumentAdmin,
    ConfigurationAdmin,
    LimitAdmin,
    ReplicationAdmin,
    AutoscaleAdmin,
    StatsAdmin,
    DiagnosisAdmin,
    TopologyAdmin,
    SegmentAdmin,
    MessageAdmin,
    QueueJobAdmin,
    WritePauseAdmin,
    SchemaAdmin,
    MigrationAdmin,
    JobAdmin,
    ReportAdmin,
    CapacityAdmin,
    TransactionAdmin,
    ClusterAdmin,
):
    """A thread-safe, blocking client for the REST API.

    Topics are `name` or `tenant/namespace/name`, and namespaces `tenant/namespace`. Results are the
    decoded JSON responses, with the types in `scalable.wire.rest`. Requests fail over between
    nodes. Writes carry an idempotency key, so a retry is applied only once.

    The methods for retention, session grace, quotas and policies take a `scope`: a topic, or a
    `NamespaceName` for the value that the namespace's topics inherit. A string is always a topic there.

    In addition to the errors that it lists, any method can raise `Unauthenticated`, `Forbidden`,
    `InvalidName` or `ConnectionLost`. A missing topic raises `TopicNotFound`, and a missing namespace
    `NamespaceNotFound`. A change that a limit of the tenant or namespace forbids raises `LimitExceeded`. At a
    rate limit, a method waits for up to `timeout_seconds`, or else raises `Throttled`.

    Example:
        ```python
        with Admin() as admin:
            admin.create_topic("orders")
            admin.set_retention("orders", seconds=7 * 24 * 3600)
            admin.split("orders", segment_id=0)
            print(admin.get_stats_summary("orders"))
        ```

    Args:
        url: The node URL. For failover, pass several as a list or a comma-separated string. Defaults to
            `SCALABLE_URL`, then to `http://127.0.0.1:8080`.
        token: The bearer token, or a function that returns the current one. Defaults to `SCALABLE_TOKEN`,
            then to the file `SCALABLE_TOKEN_FILE`.
        timeout_seconds: The HTTP timeout. Keep it above the 30 seconds for which the server waits for a
            split or merge.
        retry_timeout_seconds: How long to retry reads and load reports after transient failures.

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
        recreate: bool = True,
        exist_ok: bool = False,
    ) -> None:
        """Create a topic.

        Args:
            topic: The topic name.
            initial_segments: The number of segments to start with.
            properties: Labels by which the topic can be filtered.
            recreate: Whether to proceed if a topic with this name was deleted.
            exist_ok: Whether to accept an existing topic. Its segments and properties stay as they are.

        Raises:
            TopicExists: The topic already exists and `exist_ok` is false.
            TopicNameReserved: Another topic has one of this topic's default dead-letter topics.
            TopicDeleted: The topic was deleted and `recreate` is false.
            NamespaceNotFound: The namespace does not exist.
            InvalidInitialSegments: `initial_segments` is out of range.
            LimitExceeded: `initial_segments` is above the namespace's `maxSegments`, or a limit is reached.
        """
        params = {"numInitialSegments": initial_segments, "recreate": recreate}
        try:
            self._call("PUT", topic_path(topic), params=params, json=dict(properties) if properties else None)
        except TopicExists:
            if not exist_ok:
                raise

    def get_topic(self, topic: TopicName | str) -> rest.Topic:
        """Return a topic's epoch, segments, properties and policy."""
        return cast("rest.Topic", self._object("GET", topic_path(topic)))

    def set_properties(
        self, topic: TopicName | str, properties: Mapping[str, str], *, expected_epoch: int | None = None
    ) -> None:
        """Replace a topic's properties. `pulsar.partitions` and `dead-letter-topic` stay unless they are set.

        Args:
            topic: The topic name.
            properties: The new properties.
            expected_epoch: Proceed only if the layout still has this epoch.

        Raises:
            EpochMismatch: The epoch differs from `expected_epoch`.
        """
        params = epoch_params(expected_epoch)
        self._call("PUT", topic_path(topic, "properties"), params=params, json=dict(properties))

    def get_properties(self, topic: TopicName | str) -> dict[str, str]:
        """Return a topic's properties."""
        return self._object("GET", topic_path(topic, "properties"))

    def list_topics(
        self,
        namespace: str,
        *,
        properties: Mapping[str, str] | None = None,
        limit: int = 1_000,
        offset: int = 0,
    ) -> list[str]:
        """Return the names of a namespace's topics in alphabetical order.

        Args:
            namespace: The namespace, as `tenant/namespace`.
            properties: Include only topics that have all of these properties.
            limit: The page size.
            offset: The number of results to skip.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        filters = [f"{key}={value}" for key, value in (properties or {}).items()]
        tenant, _, name = namespace.partition("/")
        params = {"property": filters, "limit": limit, "offset": offset}
        names: list[str] = self._json("GET", f"{ROOT}/{join_path(tenant, name)}", params=params)
        return names

    def delete_topic(
        self, topic: TopicName | str, *, force: bool = False, expected_epoch: int | None = None
    ) -> None:
        """Delete a topic and its messages.

        Args:
            topic: The topic name.
            force: Disconnect its producers and consumers, and do not wait for running splits and merges.
            expected_epoch: Proceed only if the layout still has this epoch.

        Raises:
            TopicProtected: The topic has deletion protection.
            TopicInUse: The topic has producers or consumers and `force` is not set.
            EpochMismatch: The epoch differs from `expected_epoch`.
            SegmentClaimed: Another operation is changing a segment involved.
        """
        params = {"force": str(force).lower(), **epoch_params(expected_epoch)}
        self._call("DELETE", topic_path(topic), params=params)

    # Namespaces, retention and session grace

    def create_namespace(self, namespace: str) -> None:
        """Create a namespace if it does not exist.

        Raises:
            NamespaceDeleting: A namespace with this name is still being deleted.
        """
        self._call("PUT", namespace_path(namespace))

    def delete_namespace(self, namespace: str, *, force: bool = False) -> bool:
        """Delete a namespace.

        Args:
            namespace: The namespace, as `tenant/namespace`.
            force: Also delete its topics.

        Returns:
            `True` if the deletion has finished, or `False` if it continues in the background.

        Raises:
            NamespaceNotFound: The namespace does not exist.
            NamespaceNotEmpty: The namespace has topics and `force` is not set.
            TopicProtected: One of its topics has deletion protection.
            NamespaceProtected: The namespace is built in.
            TopicsDisabled: Scalable topics are disabled on the server.
        """
        params = {"force": str(force).lower()}
        return self._call("DELETE", namespace_path(namespace), params=params).status_code == 204

    # Layout changes

    def split(
        self,
        topic: TopicName | str,
        segment_id: int,
        *,
        boundaries: Sequence[int] | None = None,
        expected_epoch: int | None = None,
        wait: bool = True,
    ) -> rest.Operation | None:
        """Split an active segment into two or more children.

        Args:
            topic: The topic name.
            segment_id: The id of the segment.
            boundaries: The first hash of each child after the first. By default the range is halved.
            expected_epoch: Proceed only if the layout still has this epoch.
            wait: Whether to wait until the operation has finished.

        Returns:
            The pending operation if `wait` is false, otherwise `None`.

        Raises:
            SegmentNotFound: The segment does not exist.
            SegmentNotActive: The segment is sealed.
            SegmentTooNarrow: The hash range is too small to split.
            TooManyParts: The operation involves too many segments.
            InvalidBoundaries: The boundaries do not divide the segment's range.
            SegmentClaimed: Another operation is changing a segment involved.
            EpochMismatch: The epoch differs from `expected_epoch`.
            OperationWaitLimit: The wait timed out. The operation continues.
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
    ) -> rest.Operation | None:
        """Merge adjacent segments into one.

        Args:
            topic: The topic name.
            segment_ids: The ids of two or more adjacent active segments.
            expected_epoch: Proceed only if the layout still has this epoch.
            wait: Whether to wait until the operation has finished.

        Returns:
            The pending operation if `wait` is false, otherwise `None`.

        Raises:
            SegmentNotFound: The segment does not exist.
            SegmentNotActive: The segment is sealed.
            SegmentsNotAdjacent: The hash ranges are not contiguous.
            TooManyParts: The operation involves too many segments.
            SegmentClaimed: Another operation is changing a segment involved.
            EpochMismatch: The epoch differs from `expected_epoch`.
            OperationWaitLimit: The wait timed out. The operation continues.
        """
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
    ) -> rest.Operation | None:
        """Replace a segment with one that has the same range and a different number of entry buckets.

        Args:
            topic: The topic name.
            segment_id: The id of the segment.
            bucket_count: The new number of entry buckets.
            expected_epoch: Proceed only if the layout still has this epoch.
            wait: Whether to wait until the operation has finished.

        Returns:
            The pending operation if `wait` is false, otherwise `None`.

        Raises:
            SegmentNotFound: The segment does not exist.
            SegmentNotActive: The segment is sealed.
            InvalidBucketCount: `bucket_count` is out of range.
            BucketCountUnchanged: The segment already has this many buckets.
            TooManyBuckets: The bucket limit would be exceeded.
            SegmentClaimed: Another operation is changing a segment involved.
            EpochMismatch: The epoch differs from `expected_epoch`.
            OperationWaitLimit: The wait timed out. The operation continues.
        """
        path = topic_path(topic, "rebucket", segment_id)
        return self._change_layout(path, None, expected_epoch, wait, bucketCount=bucket_count)

    def _change_layout(
        self, path: str, body: Json | None, expected_epoch: int | None, wait: bool, **params: int
    ) -> rest.Operation | None:
        params |= epoch_params(expected_epoch)
        headers = {} if wait else {"Prefer": "respond-async"}
        response = self._call("POST", path, params=params, json=body, headers=headers)

        if response.status_code != 202:
            return None
        operation: rest.Operation = decode_body(response)
        if wait:
            raise OperationWaitLimit(operation_id=str(operation["operationId"]), wait_seconds=30.0)
        return operation

    def list_operations(
        self, topic: TopicName | str, *, limit: int = 100, offset: int = 0, unfinished: bool = False
    ) -> list[rest.Operation]:
        """Return a topic's splits, merges and rebuckets, newest first.

        Args:
            topic: The topic name.
            limit: The page size.
            offset: The number of results to skip.
            unfinished: Include only operations that are still in progress.
        """
        params: Json = {"limit": limit, "offset": offset}
        if unfinished:
            params["unfinished"] = "true"
        return page_items(self._json("GET", topic_path(topic, "operations"), params=params), "operations")

    def get_operation(self, topic: TopicName | str, operation_id: str) -> rest.Operation:
        """Return an operation's kind, phase, outcome, actor, reason and timings.

        Raises:
            OperationNotFound: The operation does not exist.
        """
        return cast("rest.Operation", self._object("GET", topic_path(topic, "operations", operation_id)))

    def abort_operation(self, topic: TopicName | str, operation_id: str) -> rest.Operation:
        """Abort an operation that has not sealed its segments yet, and return it.

        Raises:
            OperationNotAbortable: It is too late to abort the operation.
        """
        return cast(
            "rest.Operation", self._object("POST", topic_path(topic, "operations", operation_id, "abort"))
        )

    # Autoscaler

    def list_decisions(
        self, topic: TopicName | str, *, limit: int = 100, offset: int = 0, before_id: int | None = None
    ) -> list[rest.Decision]:
        """Return the autoscaler's decisions for a topic, newest first.

        Args:
            topic: The topic name.
            limit: The page size.
            offset: The number of results to skip.
            before_id: Include only entries older than the one with this id.
        """
        params = {"limit": limit, "offset": offset}
        if before_id is not None:
            params["beforeId"] = before_id
        return page_items(self._json("GET", topic_path(topic, "decisions"), params=params), "decisions")

    def preview_decision(
        self, topic: TopicName | str, policy: Mapping[str, Any] | None = None
    ) -> rest.DecisionPreview:
        """Return the decision that the autoscaler would make now, without applying it.

        Args:
            topic: The topic name.
            policy: A policy override to evaluate instead of the topic's own.

        Raises:
            MalformedPolicy: A policy field cannot be parsed.
            PolicyInvalid: The policy's values are out of range or inconsistent.
            UnknownField: The policy contains an unknown field.
            SegmentsProtected: The topic's layout cannot be changed.
        """
        body = None if policy is None else dict(policy)
        return cast(
            "rest.DecisionPreview", self._object("POST", topic_path(topic, "decisions", "preview"), json=body)
        )

    def get_loads(self, topic: TopicName | str) -> rest.Loads:
        """Return each segment's rates, the load pipeline's watermark and whether load data is available."""
        return cast("rest.Loads", self._object("GET", topic_path(topic, "loads")))

    def get_load_history(
        self, topic: TopicName | str, *, from_ms: int, to_ms: int, segment_id: int | None = None
    ) -> list[rest.LoadRollup]:
        """Return load rollups. Their resolution falls with age from 1 minute to 10 minutes to 1 hour.

        Args:
            topic: The topic name.
            from_ms: The start of the period, as Unix time in milliseconds.
            to_ms: The end of the period, as Unix time in milliseconds.
            segment_id: Include only this segment.
        """
        params = {"fromMs": from_ms, "toMs": to_ms}
        if segment_id is not None:
            params["segmentId"] = segment_id
        return page_items(self._json("GET", topic_path(topic, "loadHistory"), params=params), "rollups")

    # Messages

    def get_positions(self, topic: TopicName | str, *, finished: Iterable[int] = ()) -> rest.TopicPositions:
        """Return a topic's incarnation and epoch, and each segment's offsets, state and lineage.

        Args:
            topic: The topic name.
            finished: The ids of segments that the result may leave out, which keeps a reader's polls cheap.
        """
        path = topic_path(topic, "positions")
        finished_text = _format_id_ranges(finished)
        params = {"finished": finished_text} if finished_text else {}
        return cast("rest.TopicPositions", self._object("GET", path, params=params))

    def read_batches(
        self,
        topic: TopicName | str,
        segment_id: int,
        *,
        offset: int,
        max_bytes: int = 1 << 20,
        incarnation: int | None = None,
    ) -> BatchPage:
        """Read a segment's encoded batches without a subscription.

        Args:
            topic: The topic name.
            segment_id: The id of the segment.
            offset: The first offset to read. The first batch may also contain earlier messages.
            max_bytes: The target page size.
            incarnation: Proceed only if the topic still has this incarnation.

        Returns:
            A page of batches. Decode them with `scalable.wire.records.batch.decode_batch`.

        Raises:
            TopicDeleted: The topic's incarnation differs from `incarnation`.
        """
        params = {"offset": offset, "maxBytes": max_bytes}
        if incarnation is not None:
            params["incarnation"] = incarnation
        response = self._download(topic_path(topic, "segments", segment_id, "batches"), params=params)

        headers = response.headers
        return BatchPage(
            batches=tuple(_split_batches(response.content)),
            next_offset=int(headers["X-Scalable-Next-Offset"]),
            start_offset=int(headers["X-Scalable-Start-Offset"]),
            stable_offset=int(headers["X-Scalable-Stable-Offset"]),
            end_offset=int(headers["X-Scalable-End-Offset"]),
            terminated=headers["X-Scalable-Terminated"] == "true",
            timeline=int(headers.get("X-Scalable-Timeline", 0)),
        )

    def align_checkpoint(self, topic: TopicName | str, checkpoint: Checkpoint) -> Checkpoint:
        """Move a checkpoint back until it includes no message newer than one that it excludes.

        A reader that stops at aligned checkpoints advances through all segments in order of storage time.

        Args:
            topic: The topic name.
            checkpoint: The furthest positions to read to. Segments without an entry count as unread.

        Raises:
            TopicDeleted: The topic was recreated.
        """
        return checkpoint_from_json(
            self._json("POST", topic_path(topic, "alignCheckpoint"), json=checkpoint.to_json())
        )

    def get_checkpoint_at(self, topic: TopicName | str, time_ms: int) -> Checkpoint:
        """Return the checkpoint before the first message that was stored at or after a time.

        No position is past the start of an open transaction.

        Args:
            topic: The topic name.
            time_ms: Unix time in milliseconds, on the database's clock.
        """
        return checkpoint_from_json(
            self._json("GET", topic_path(topic, "checkpointAt"), params={"timestamp": time_ms})
        )

    def find_oldest_unread(self, topic: TopicName | str, checkpoint: Checkpoint) -> rest.OldestUnread:
        """Return when the oldest message after a checkpoint was stored.

        Args:
            topic: The topic name.
            checkpoint: A reader's positions. Segments without an entry count as unread.

        Raises:
            TopicDeleted: The topic was recreated.
        """
        path = topic_path(topic, "oldestUnread")
        return cast("rest.OldestUnread", self._object("POST", path, json=checkpoint.to_json()))

    def verify_checkpoint(self, topic: TopicName | str, checkpoint: Checkpoint) -> None:
        """Check that no database restore or failover has lost messages before a checkpoint.

        Args:
            topic: The topic name.
            checkpoint: A checkpoint with a `timeline`, as consumers and producers return it.

        Raises:
            DatabaseRolledBack: Messages before the checkpoint were lost.
            TopicDeleted: The topic was recreated.
        """
        self._call("POST", topic_path(topic, "verifyCheckpoint"), json=checkpoint.to_json())

    # Producers

    def list_producers(
        self, topic: TopicName | str, *, limit: int = 100, offset: int = 0
    ) -> list[rest.ProducerState]:
        """Return the producers that have deduplication state, sorted by name and role.

        Args:
            topic: The topic name.
            limit: The page size.
            offset: The number of results to skip.
        """
        params = {"limit": limit, "offset": offset}
        return page_items(self._json("GET", topic_path(topic, "producers"), params=params), "producers")

    def delete_producer(self, topic: TopicName | str, producer: str, *, role: str | None = None) -> None:
        """Delete a producer's deduplication state, if it has any. Messages that it resends are stored again.

        Args:
            topic: The topic name.
            producer: The producer name.
            role: The role whose producer to delete. By default, every role's producer of this name.
        """
        params = {} if role is None else {"role": role}
        self._call("DELETE", topic_path(topic, "producers", producer), params=params)

    # Load pipeline (system role)

    def report_loads(self, report: Mapping[str, Any]) -> rest.ReportOutcome:
        """Store segment rates without moving the watermark. Requires the system role.

        Args:
            report: An object with `reporter`, `watermarkMs` and `loads`.

        Returns:
            The numbers of written, unchanged and unknown entries.
        """
        return cast(
            "rest.ReportOutcome", self._object("POST", f"{LOAD_ROOT}/reports", **_bulk_body(dict(report)))
        )

    def report_load_progress(self, progress: Mapping[str, Any]) -> None:
        """Record a completed micro-batch and advance the watermark. Requires the system role.

        Args:
            progress: The micro-batch in its REST form. Without `batchId`, only the watermark moves.
        """
        self._call("POST", f"{LOAD_ROOT}/progress", json=dict(progress))

    def report_load_history(
        self, rollups: Sequence[Mapping[str, Any]], *, lease_token: int | None = None
    ) -> None:
        """Store or replace one-minute load rollups. Requires the system role.

        Args:
            rollups: The rollups, in their REST representation.
            lease_token: The token of the reporter's lease. The server refuses an outdated one.
        """
        self._call(
            "POST",
            f"{LOAD_ROOT}/loadHistory",
            **_bulk_body({"rollups": [dict(rollup) for rollup in rollups], "leaseToken": lease_token}),
        )

    def claim_reporter_lease(self, holder: str) -> rest.ReporterLease:
        """Take or renew the load reporter's lease, unless another holds it. Requires the system role.

        Args:
            holder: A name that is unique to the calling process.

        Returns:
            The lease, whoever holds it.
        """
        return cast(
            "rest.ReporterLease", self._object("POST", f"{LOAD_ROOT}/lease/claim", json={"holder": holder})
        )

    def release_reporter_lease(self, holder: str) -> None:
        """Let the load reporter's lease expire now, if `holder` has it. Requires the system role."""
        self._call("POST", f"{LOAD_ROOT}/lease/release", json={"holder": holder})


def _format_id_ranges(segment_ids: Iterable[int]) -> str:
    """Write segment ids as ranges, such as `0-4,7-7`. If there are too many ranges, keep the longest."""
    ranges = merge_ranges((segment_id, segment_id + 1) for segment_id in segment_ids)

    def length(id_range: tuple[int, int]) -> int:
        first, end = id_range
        return end - first

    longest_ranges = sorted(ranges, key=length, reverse=True)[:MAX_FINISHED_RANGES]
    return ",".join(f"{first}-{end - 1}" for first, end in longest_ranges)


def _bulk_body(body: Json) -> Json:
    """Return the request arguments for a large JSON body. The standard library is slow to encode floats."""
    return {"content": msgspec.json.encode(body), "headers": {"Content-Type": "application/json"}}


def _split_batches(content: bytes) -> Iterator[tuple[int, bytes]]:
    """Parse a sequence of `[u64 base offset][u32 length][batch]` records."""
    position = 0
    while position < len(content):
        base_offset, length = _BATCH_HEADER.unpack_from(content, position)
        position += _BATCH_HEADER.size
        yield base_offset, content[position : position + length]
        position += length
