"""Admin operations that publish and browse messages."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal

from scalable.client.admin.http import RestClient, topic_path
from scalable.domain.names import TopicName
from scalable.wire import rest


class MessageAdmin(RestClient):
    """Message methods of `Admin`."""

    def publish_messages(
        self,
        topic: TopicName | str,
        messages: Sequence[Mapping[str, Any]],
        *,
        transaction_id: str | None = None,
    ) -> rest.Published:
        """Store all messages or none, in one HTTP request. Use a `Producer` for sustained traffic.

        Args:
            topic: The topic name.
            messages: 1 to 1,000 objects. Each has `value` (text, None or other JSON) or `valueBase64`, and
                optionally `key`, `properties`, `eventTimeMs` and `deliverAtMs`.
            transaction_id: An open transaction. Readers see the messages only after it commits.

        Raises:
            MalformedBody: A message does not have this form.
            QuotaExceeded: The topic or its namespace has reached a quota.
            MessageTooLarge: A message or the request exceeds the server's limit.
            TransactionUnknown: The transaction does not exist or belongs to another role.
        """
        body = [dict(message) for message in messages]
        params = {} if transaction_id is None else {"transactionId": transaction_id}
        return self._result(rest.Published, "POST", topic_path(topic, "messages"), json=body, params=params)

    def browse_messages(
        self,
        topic: TopicName | str,
        *,
        segment_id: int | None = None,
        offset: int = 0,
        key: str | None = None,
        since_ms: int | None = None,
        until_ms: int | None = None,
        order: Literal["oldest", "newest"] = "oldest",
        cursor: str | None = None,
        count: int = 100,
        max_value_bytes: int = 4_096,
        decode: bool = False,
    ) -> rest.MessagePage:
        """Read a page of retained messages without a subscription.

        Args:
            topic: The topic name.
            segment_id: Read only this segment.
            offset: The lowest offset to read. Requires `segment_id`.
            key: Return only messages with this key.
            since_ms: The earliest storage time, as Unix time in milliseconds.
            until_ms: The end of the time range, exclusive.
            order: Which messages come first. A cursor has its own direction.
            cursor: The `cursor` or `tailCursor` of an earlier page with the same filters.
            count: The maximum number of messages, up to 1,000.
            max_value_bytes: Longer values are truncated. At the maximum of 32 MiB, none are.
            decode: Also return each value as JSON text, decoded with the topic's schemas.

        Returns:
            A page, which is short or empty if the scan reached its limit. Continue while `hasMore` is true.

        Raises:
            SegmentNotFound: The segment does not exist.
            InvalidParameter: The cursor is malformed or belongs to other filters.
            DatabaseRolledBack: A restore or failover lost messages that the cursor has passed.
            TopicDeleted: The cursor belongs to an earlier topic of this name.
        """
        options = {
            "segmentId": segment_id,
            "offset": offset,
            "key": key,
            "sinceMs": since_ms,
            "untilMs": until_ms,
            "order": order,
            "cursor": cursor,
            "count": count,
            "maxValueBytes": max_value_bytes,
            "decode": "true" if decode else None,
        }
        params = {name: value for name, value in options.items() if value is not None}
        return self._result(rest.MessagePage, "GET", topic_path(topic, "messages"), params=params)

    def skip_corrupt_batch(self, topic: TopicName | str, segment_id: int, offset: int) -> rest.SkippedBatch:
        """Drop a corrupt or lost batch for all readers, and count its messages as dropped.

        This cannot be undone. Repeating it has no effect. Restart the consumers that stopped at the batch.

        Args:
            topic: The topic name.
            segment_id: The segment that the reader's error names.
            offset: The offset of any message in the batch.

        Raises:
            InvalidParameter: The batch is intact, or the segment has no message at this offset.
            SegmentNotFound: The segment does not exist.
            PulsarUnavailable: The server cannot tell whether the batch is lost.
        """
        path = topic_path(topic, "segments", str(segment_id), "skipCorruptBatch")
        return self._result(rest.SkippedBatch, "POST", path, params={"offset": offset})
