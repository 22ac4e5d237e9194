"""Admin operations that publish, browse, search and trace messages."""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, cast

from scalable.client.admin.http import RestClient, topic_path
from scalable.domain.names import TopicName
from scalable.domain.search_conditions import format_equality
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
                optionally `key`, `properties`, `eventTimeMs`, `deliverAtMs` and `schemaVersion`. A binary
                schema encodes a `value` that is not text. `encode` applies the schema to any value, or none.
            transaction_id: An open transaction. Readers see the messages only after it commits.

        Raises:
            MalformedBody: A message does not have this form.
            ValueUnencodable: A value does not match the schema.
            QuotaExceeded: The topic or its namespace has reached a quota.
            MessageTooLarge: A message or the request exceeds the server's limit.
            TransactionUnknown: The transaction does not exist or belongs to another role.
        """
        body = [dict(message) for message in messages]
        params = {} if transaction_id is None else {"transactionId": transaction_id}
        return cast(
            "rest.Published", self._object("POST", topic_path(topic, "messages"), json=body, params=params)
        )

    def resend_message(
        self, topic: TopicName | str, segment_id: int, offset: int, *, edited: Mapping[str, Any] | None = None
    ) -> rest.Published:
        """Publish a copy of a stored message to the same topic, with its schema version.

        Args:
            topic: The topic name.
            segment_id: The message's segment.
            offset: The message's offset.
            edited: The fields to change, as in `publish_messages`. A `value` is encoded with the message's
                schema, and a `valueBase64` is stored as it is.

        Raises:
            InvalidParameter: The message does not exist.
            ValueUnencodable: The new value does not match the schema.
            Forbidden: The role lacks `produce` or `read`.
        """
        body = {"segmentId": segment_id, "offset": offset, "edited": dict(edited or {})}
        return cast("rest.Published", self._object("POST", topic_path(topic, "resend"), json=body))

    def browse_messages(
        self,
        topic: TopicName | str,
        *,
        segment_id: int | None = None,
        offset: int = 0,
        key: str | None = None,
        since_ms: int | None = None,
        until_ms: int | None = None,
        text: str | None = None,
        fields: Mapping[str, str] | Sequence[str] | None = None,
        properties: Mapping[str, str] | Sequence[str] | None = None,
        reason: str | None = None,
        order: Literal["oldest", "newest"] = "oldest",
        cursor: str | None = None,
        count: int = 100,
        max_value_bytes: int = 4_096,
        decode: bool = False,
    ) -> rest.MessagePage:
        """Read or search a page of retained messages without a subscription. All filters must match.

        Args:
            topic: The topic name.
            segment_id: Read only this segment.
            offset: The lowest offset to read. Requires `segment_id`.
            key: Return only messages with this key.
            since_ms: The earliest storage time, as Unix time in milliseconds.
            until_ms: The end of the time range, exclusive.
            text: Text that occurs in the key, the decoded value or a property's value, in any case.
            fields: Dotted paths in a JSON value and their exact text, such as `{"customer.id": "7"}`,
                or a list of conditions, such as `["country!=DE", "total>100"]`.
            properties: Properties and their exact values, or a list of conditions.
            reason: Return only the dead letters of this `reason` from `count_failure_reasons`.
            order: Which messages come first. A cursor has its own direction.
            cursor: The `cursor` or `tailCursor` of an earlier page with the same filters.
            count: The maximum number of messages, up to 5,000.
            max_value_bytes: Longer values are truncated. At the maximum of 32 MiB, none are.
            decode: Also return each value as text, decoded with gzip and the topic's schemas.

        Returns:
            A page, which is short or empty if the scan reached its limit. Continue while `hasMore` is true.
            `scanned` and `remaining` give the progress.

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
            "text": text,
            "field": list_conditions(fields or ()),
            "property": list_conditions(properties or ()),
            "reason": reason,
            "order": order,
            "cursor": cursor,
            "count": count,
            "maxValueBytes": max_value_bytes,
            "decode": "true" if decode else None,
        }

        params = {name: value for name, value in options.items() if value is not None}
        return cast("rest.MessagePage", self._object("GET", topic_path(topic, "messages"), params=params))

    def inspect_messages(
        self,
        topic: TopicName | str,
        *,
        message_id: str | None = None,
        key: str | None = None,
        since_ms: int | None = None,
        until_ms: int | None = None,
        text: str | None = None,
        fields: Mapping[str, str] | Sequence[str] | None = None,
        properties: Mapping[str, str] | Sequence[str] | None = None,
        order: Literal["oldest", "newest"] = "oldest",
        cursor: str | None = None,
        count: int = 100,
        preview_fields: Sequence[str] | None = None,
    ) -> rest.MaskedPage:
        """Like `browse_messages`, but see only the topic's `visibleFields`. Needs only `inspect`.

        `message_id` selects the message with this `id`. An administrator can pass `preview_fields` to try
        these entries in place of the setting.

        Raises:
            InvalidParameter: A filter names a hidden field, or the id or the cursor is invalid.
        """
        options = {
            "id": message_id,
            "key": key,
            "sinceMs": since_ms,
            "untilMs": until_ms,
            "text": text,
            "field": list_conditions(fields or ()),
            "property": list_conditions(properties or ()),
            "order": order,
            "cursor": cursor,
            "count": count,
        }
        if preview_fields is not None:
            options.update(preview="true", visibleFields=",".join(preview_fields))

        params = {name: value for name, value in options.items() if value is not None}
        page = self._object("GET", topic_path(topic, "maskedMessages"), params=params)
        return cast("rest.MaskedPage", page)

    def count_failure_reasons(
        self, topic: TopicName | str, *, cursor: str | None = None
    ) -> rest.FailureReasonPage:
        """Count one page of a dead-letter topic's messages by their reason, starting with the newest.

        Args:
            topic: The dead-letter topic.
            cursor: The `cursor` of the previous page.

        Returns:
            The counts of up to 2,000 messages. Continue while `hasMore` is true, and add up the pages.
        """
        params = {} if cursor is None else {"cursor": cursor}
        return cast(
            "rest.FailureReasonPage", self._object("GET", topic_path(topic, "failureReasons"), params=params)
        )

    def discard_dead_letters(
        self,
        topic: TopicName | str,
        *,
        reason: str | None = None,
        before_ms: int | None = None,
        preview: bool = False,
    ) -> rest.Discard:
        """Give up dead letters. No redrive publishes them, and the topic's retention applies to them.

        Args:
            topic: The dead-letter topic.
            reason: Discard only those of this `reason` from `count_failure_reasons`.
            before_ms: Discard only those that were stored before this time, such as a preview's `beforeMs`.
            preview: Only count the dead letters that would be discarded.

        Returns:
            The totals of this call.

        Raises:
            InvalidParameter: The topic is no dead-letter topic.
            Forbidden: The role lacks `admin` on the topic.
        """
        path = topic_path(topic, "discardDeadLetters")
        options = {"reason": reason, "beforeMs": before_ms, "preview": "true" if preview else "false"}
        discarded = 0

        while True:
            params = {name: value for name, value in options.items() if value is not None}
            result = cast("rest.Discard", self._object("POST", path, params=params))
            discarded += result["discarded"]
            if not result["remaining"]:
                return {**result, "discarded": discarded}
            options.update(beforeMs=result["beforeMs"], cursor=result["cursor"])

    def discard_selected_dead_letters(
        self, topic: TopicName | str, messages: Sequence[Mapping[str, Any]]
    ) -> rest.SelectedDiscard:
        """Like `discard_dead_letters`, for chosen ones.

        Args:
            topic: The dead-letter topic.
            messages: 1 to 1,000 objects with a `segmentId` and an `offset`, as from `browse_messages`.

        Raises:
            InvalidParameter: The topic is no dead-letter topic, or has no such message.
        """
        selection = [{"segmentId": message["segmentId"], "offset": message["offset"]} for message in messages]
        path = topic_path(topic, "discardSelectedDeadLetters")
        return cast("rest.SelectedDiscard", self._object("POST", path, json={"messages": selection}))

    def trace_key(
        self,
        topic: TopicName | str,
        key: str,
        *,
        subscription: str | None = None,
        dead_letter_topic: TopicName | str | None = None,
        order: Literal["oldest", "newest"] = "oldest",
        cursor: str | None = None,
        count: int = 100,
        max_value_bytes: int = 4_096,
        decode: bool = False,
    ) -> rest.KeyTrace:
        """Read a page of a key's messages, with the state of each in every subscription.

        Args:
            topic: The topic name.
            key: The message key.
            subscription: Report only this subscription. The default is the first 100, by name.
            dead_letter_topic: Where to look for dead letters, instead of each subscription's default topic.
            order: Which messages come first. A cursor has its own direction.
            cursor: The `cursor` of an earlier page for the same key.
            count: The maximum number of messages, up to 100.
            max_value_bytes: Longer values are truncated.
            decode: Also return each value as text, decoded with gzip and the topic's schemas.

        Returns:
            A page, which is short or empty if the scan reached its limit. Continue while `hasMore` is true.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
            InvalidParameter: The cursor is malformed or belongs to another key.
        """
        options = {
            "key": key,
            "subscription": subscription,
            "deadLetterTopic": None if dead_letter_topic is None else str(dead_letter_topic),
            "order": order,
            "cursor": cursor,
            "count": count,
            "maxValueBytes": max_value_bytes,
            "decode": "true" if decode else None,
        }

        params = {name: value for name, value in options.items() if value is not None}
        return cast("rest.KeyTrace", self._object("GET", topic_path(topic, "trace"), params=params))

    def get_hot_keys(self, topic: TopicName | str, segment_id: int, *, count: int = 5) -> rest.HotKeys:
        """Return up to `count` (at most 50) of the busiest keys among a segment's newest messages.

        Raises:
            SegmentNotFound: The segment does not exist.
        """
        path = topic_path(topic, "segments", str(segment_id), "hotKeys")
        return cast("rest.HotKeys", self._object("GET", path, params={"count": count}))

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
        return cast("rest.SkippedBatch", self._object("POST", path, params={"offset": offset}))

    def list_lost_batches(self, topic: TopicName | str, *, from_segment_id: int = 0) -> rest.LostBatches:
        """Ask Pulsar which of a topic's batches it has lost. This is the preview of `skip_lost_batches`.

        One call works for about five seconds. Repeat it until the result's `nextSegmentId` is None.

        Args:
            topic: The topic name.
            from_segment_id: The `nextSegmentId` of the previous result.

        Raises:
            PulsarUnavailable: The server cannot tell which batches are lost.
        """
        path = topic_path(topic, "lostBatches")
        return cast("rest.LostBatches", self._object("GET", path, params={"fromSegmentId": from_segment_id}))

    def skip_lost_batches(self, topic: TopicName | str, *, from_segment_id: int = 0) -> rest.LostBatches:
        """Drop the batches that Pulsar confirms as missing for all readers, and return what was dropped.

        This cannot be undone. Repeat the call as for `list_lost_batches`, which has the same arguments and
        errors. Then restart the consumers that stopped.
        """
        path = topic_path(topic, "skipLostBatches")
        return cast("rest.LostBatches", self._object("POST", path, params={"fromSegmentId": from_segment_id}))


def list_conditions(conditions: Mapping[str, str] | Sequence[str]) -> list[str]:
    if isinstance(conditions, Mapping):
        return [format_equality(name, str(value)) for name, value in conditions.items()]
    return [conditions] if isinstance(conditions, str) else list(conditions)
