"""Admin operations for subscriptions."""

import json
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, Literal, cast

from scalable.client.admin.http import Json, RestClient, decode_body, page_items, topic_path
from scalable.domain.errors import InvalidParameter
from scalable.domain.names import TopicName
from scalable.domain.strict_json import load_shallow_json
from scalable.domain.subscriptions.checkpoint import Checkpoint, checkpoint_from_json
from scalable.wire import rest

Kind = Literal["STREAM", "QUEUE", "CHECKPOINT"]
Edge = Literal["earliest", "latest"]
REDRIVE_PAGE_MESSAGES = 1_000


class SubscriptionAdmin(RestClient):
    """Subscription methods of `Admin`."""

    def create_subscription(
        self,
        topic: TopicName | str,
        subscription: str,
        *,
        kind: Kind | None = None,
        initial_position: Edge | int | Checkpoint = "earliest",
        exclusive: bool = False,
        holds_pruning: bool = True,
        replicated: bool = False,
        roles: Collection[str] = (),
        position_of: str | None = None,
    ) -> None:
        """Create a subscription. Only `replicated` and `roles` change an existing subscription.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            kind: The subscription type. The default is `STREAM`, or the type of `position_of`.
            initial_position: `"earliest"`, `"latest"`, Unix time in milliseconds or a `Checkpoint`. Segments
                missing from a checkpoint start at their beginning.
            exclusive: Give each segment of a STREAM subscription to one consumer (PIP-468).
            holds_pruning: Whether messages are retained until this subscription has consumed them.
            replicated: Share acknowledgements with the topic's peers. False leaves the setting unchanged.
            roles: The roles that may use it, besides a caller who is not an administrator. If an
                administrator names none, only administrators may use it.
            position_of: Instead of `initial_position`, start with exactly the messages that this subscription
                has not acknowledged, and by default with its type and roles. See `copy_position`.

        Raises:
            SubscriptionForbidden: The existing subscription belongs to other roles.
            SubscriptionTypeMismatch: The existing subscription has an incompatible type.
            SegmentNotFound: The segment does not exist.
            PositionInvalid: A checkpoint position is outside its segment.
        """
        params: Json = {"type": kind} if kind else {}
        if position_of is not None:
            params["positionOf"] = position_of
        if isinstance(initial_position, str) and (position_of is None or initial_position != "earliest"):
            params["initialPosition"] = initial_position
        if exclusive:
            params["exclusive"] = "true"
        if not holds_pruning:
            params["holdsPruning"] = "false"
        if replicated:
            params["replicated"] = "true"
        if roles:
            params["role"] = list(roles)
        params |= _timestamp_params(initial_position)

        self._call("PUT", _path(topic, subscription), params=params, json=_checkpoint_body(initial_position))

    def set_subscription_roles(
        self, topic: TopicName | str, subscription: str, roles: Collection[str]
    ) -> None:
        """Replace the roles that may consume or change a subscription, and disconnect all others.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            roles: The roles, which also need the consume permission. `"*"` stands for all that have it.

        Raises:
            SubscriptionForbidden: The caller is neither one of the current roles nor an administrator.
            SubscriptionNotFound: The subscription does not exist.
        """
        self._call("PUT", _path(topic, subscription, "roles"), json=list(roles))

    def set_subscription_exclusive(
        self, topic: TopicName | str, subscription: str, *, exclusive: bool
    ) -> None:
        """Choose how a STREAM subscription assigns work. Connected consumers follow by handovers.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            exclusive: Give each segment to one consumer (PIP-468), instead of sharing segments by key.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
            SubscriptionTypeMismatch: It is not a STREAM subscription.
            KeyRangesApart: The key ranges of a segment are too far apart to be joined.
        """
        self._call("PUT", _path(topic, subscription, "exclusive"), json={"exclusive": exclusive})

    def list_subscriptions(self, topic: TopicName | str) -> list[rest.Subscription]:
        """Return the name, type and settings of each subscription of a topic."""
        return page_items(self._json("GET", topic_path(topic, "subscriptions")), "subscriptions")

    def get_subscription(self, topic: TopicName | str, subscription: str) -> rest.SubscriptionDetails:
        """Return a subscription with its consumers and its backlog per segment and key range.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
        """
        return cast("rest.SubscriptionDetails", self._object("GET", _path(topic, subscription)))

    def delete_subscription(self, topic: TopicName | str, subscription: str, *, force: bool = False) -> None:
        """Delete a subscription.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            force: Disconnect its consumers.

        Raises:
            SubscriptionInUse: The subscription has consumers and `force` is not set.
            SubscriptionNotFound: The subscription does not exist.
        """
        self._call("DELETE", _path(topic, subscription), params={"force": str(force).lower()})

    def get_assignments(self, topic: TopicName | str, subscription: str) -> rest.Assignments:
        """Return a subscription's consumers with their key ranges and assignment generations.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
        """
        return cast("rest.Assignments", self._object("GET", _path(topic, subscription, "assignments")))

    def disconnect_consumer(
        self,
        topic: TopicName | str,
        subscription: str,
        consumer: str,
        *,
        registered_at_ms: int,
        client_id: str | None = None,
        preview: bool = False,
    ) -> rest.DisconnectPreview | None:
        """End a consumer's session, and give its keys and unacknowledged messages to the others.

        Its application may still finish a message, but cannot acknowledge it. The consumer then joins again.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            consumer: The `consumerName` that `get_subscription` lists.
            registered_at_ms: Its `registeredAtMs`, so that a repeated call cannot end the next session.
            client_id: Its `clientId`, in case a namesake has joined in the same millisecond.
            preview: Return the effect without applying it.

        Raises:
            ConsumerNotFound: The session has already ended.
        """
        params: Json = {
            "consumer": consumer,
            "registeredAtMs": registered_at_ms,
            **({"clientId": client_id} if client_id else {}),
            "preview": str(preview).lower(),
        }
        response = self._call("POST", _path(topic, subscription, "disconnect"), params=params)
        return cast("rest.DisconnectPreview", decode_body(response)) if preview else None

    def hold_checkpoint(
        self,
        topic: TopicName | str,
        subscription: str,
        checkpoint: Checkpoint,
        *,
        read_from: Mapping[int, int] | None = None,
        engine: rest.Engine | None = None,
        interval_ms: int = 0,
        finished: bool = False,
    ) -> rest.RetentionHold:
        """Retain the messages after a checkpoint, for a reader that uses `read_batches`.

        Args:
            topic: The topic name.
            subscription: A CHECKPOINT subscription to create or move. Delete it to release the messages.
            checkpoint: The position from which the reader would resume.
            read_from: Release only the messages from these offsets up to the checkpoint, by segment id. If it
                is empty, an existing subscription keeps its position.
            engine: Shows the reader as a job of this engine, which counts as running for the next minute.
            interval_ms: The time between the job's triggers or checkpoints, at most a day.
            finished: The job has completed a scheduled run, so messages may wait two days for the next one.

        Raises:
            SubscriptionTypeMismatch: The existing subscription has an incompatible type.
            InvalidParameter: The subscription has consumers, or a position is past the end of its segment.
            TopicDeleted: The topic was recreated.
            DatabaseRolledBack: Messages before the checkpoint were lost.
        """
        hold = {**checkpoint.to_json(), "readFrom": read_from, "engine": engine, "intervalMs": interval_ms}
        path = _path(topic, subscription, "checkpoint")
        return cast("rest.RetentionHold", self._object("PUT", path, json={**hold, "finished": finished}))

    def get_subscription_replication(
        self, topic: TopicName | str, subscription: str
    ) -> rest.SubscriptionReplication:
        """Return whether a subscription is replicated, and when it last exchanged progress with a peer.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
        """
        return cast(
            "rest.SubscriptionReplication", self._object("GET", _path(topic, subscription, "replication"))
        )

    def enable_subscription_replication(self, topic: TopicName | str, subscription: str) -> None:
        """Share a subscription's acknowledgements with the topic's peers, which create it if necessary.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
            SubscriptionTypeMismatch: It is a CHECKPOINT group. Use `export_checkpoint` instead.
            InvalidParameter: The topic already has 256 replicated subscriptions.
        """
        self._call("PUT", _path(topic, subscription, "replication"))

    def disable_subscription_replication(self, topic: TopicName | str, subscription: str) -> None:
        """Stop sending and applying a subscription's acknowledgements. The peers keep their subscriptions.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
        """
        self._call("DELETE", _path(topic, subscription, "replication"))

    def export_checkpoint(self, topic: TopicName | str, checkpoint: Checkpoint) -> str:
        """Convert a checkpoint to text that `import_checkpoint` accepts on any replica of the topic.

        Raises:
            InvalidParameter: A position is past the end of its segment.
            TopicDeleted: The topic was recreated.
            DatabaseRolledBack: Messages before the checkpoint were lost.
        """
        portable = self._json("POST", topic_path(topic, "exportCheckpoint"), json=checkpoint.to_json())
        return json.dumps(portable, separators=(",", ":"))

    def import_checkpoint(self, topic: TopicName | str, exported: str) -> Checkpoint:
        """Convert the result of `export_checkpoint` to a checkpoint of this installation.

        Each position is the segment's first unread message. A reader can repeat later messages.

        Raises:
            InvalidParameter: `exported` is not JSON.
            MalformedBody: It is not an exported checkpoint.
        """
        try:
            request: Json = {"portable": load_shallow_json(exported)}
        except ValueError as error:
            problem = "it must be the text that the export returned"
            raise InvalidParameter(parameter="exported", value=exported[:100], problem=problem) from error

        # A large import takes several requests, each of which continues from the previous result.
        path = topic_path(topic, "importCheckpoint")
        while True:
            response = self._json("POST", path, json=request)
            if response["complete"]:
                return checkpoint_from_json(response["checkpoint"])
            request["start"] = response["checkpoint"]

    def pause_subscription(
        self,
        topic: TopicName | str,
        subscription: str,
        *,
        until_ms: int | None = None,
        keep_longer: bool = True,
        preview: bool = False,
    ) -> rest.PausePreview | None:
        """Stop the delivery to all consumers of a subscription, and wait until every node has done so.

        The consumers stay connected, and finish the messages that they have started. Pulsar's clients
        also process what they have prefetched.
        An existing pause that lasts at least as long stays, with its author.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            until_ms: The Unix time in milliseconds at which the delivery resumes by itself. The default is
                to wait for `resume_subscription`.
            keep_longer: Pass `False` to replace the end of an existing pause, even with an earlier one.
            preview: Only return the warnings about other pauses, the TTL, quotas and prefetched messages.

        Returns:
            The warnings if `preview` is set, otherwise `None`.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
            SubscriptionNotPausable: A Spark, Flink or Beam job holds the subscription, or it is reserved.
            PauseUnconfirmed: The pause is stored, but a node has not applied it yet. Repeat the call.
        """
        params: Json = {} if until_ms is None else {"untilMs": until_ms}
        params["keepLonger"] = keep_longer
        if preview:
            params["preview"] = "true"
        response = self._call("POST", _path(topic, subscription, "pause"), params=params)
        return cast("rest.PausePreview", decode_body(response)) if preview else None

    def resume_subscription(
        self, topic: TopicName | str, subscription: str, *, preview: bool = False
    ) -> rest.ResumePreview | None:
        """Resume the delivery, whoever has paused the subscription.

        With `preview`, return a warning for each other role whose pause would end instead.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
        """
        params = {"preview": "true"} if preview else {}
        response = self._call("POST", _path(topic, subscription, "resume"), params=params)
        return cast("rest.ResumePreview", decode_body(response)) if preview else None

    def seek(
        self, topic: TopicName | str, subscription: str, start: int | Checkpoint, *, preview: bool = False
    ) -> rest.SeekPreview | None:
        """Move a subscription to a time or checkpoint, atomically across all segments.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            start: Unix time in milliseconds or a `Checkpoint`. Segments missing from a checkpoint are
                rewound to their beginning.
            preview: Return the planned cursor moves without applying them.

        Returns:
            The planned moves if `preview` is set, otherwise `None`.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
            SubscriptionTypeMismatch: The existing subscription has an incompatible type.
            SegmentNotFound: The segment does not exist.
            PositionInvalid: A checkpoint position is outside its segment.
        """
        return self._move(
            topic,
            subscription,
            "seek",
            _timestamp_params(start),
            preview=preview,
            body=_checkpoint_body(start),
        )

    def copy_position(
        self, topic: TopicName | str, subscription: str, *, source: str, preview: bool = False
    ) -> rest.SeekPreview | None:
        """Reset a subscription so that it has exactly the messages that another has not acknowledged.

        Args:
            topic: The topic name.
            subscription: The subscription to move.
            source: The subscription whose position is copied. The caller must be allowed to use it too.
            preview: Return the planned cursor moves without applying them.

        Raises:
            SubscriptionNotFound: Either subscription does not exist.
            PositionNotCopyable: The source has messages that the subscription could not receive.
            KeyRangesApart: The source's key ranges are too far apart to be compared.
        """
        return self._move(topic, subscription, "seek", {"positionOf": source}, preview=preview)

    def clear_backlog(
        self, topic: TopicName | str, subscription: str, *, preview: bool = False
    ) -> rest.SeekPreview | None:
        """Skip all unacknowledged messages of a subscription.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            preview: Return the planned cursor moves without applying them.

        Returns:
            The planned moves if `preview` is set, otherwise `None`.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
            SubscriptionTypeMismatch: The existing subscription has an incompatible type.
        """
        return self._move(topic, subscription, "skip-all", {}, preview=preview)

    def undo_seek(
        self,
        topic: TopicName | str,
        subscription: str,
        *,
        moved_at_ms: int | None = None,
        preview: bool = False,
    ) -> rest.UndoPreview | None:
        """Return a subscription to where it was before its last `seek`, `clear_backlog` or `skip`.

        This can repeat finished messages, and cannot bring back deleted ones. The preview counts both.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            moved_at_ms: The time of the move that a preview has shown. No other move is then undone.
            preview: Return the planned cursor moves without applying them.

        Returns:
            The planned moves if `preview` is set, otherwise `None`.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
            UndoUnavailable: No move is recorded, or the last one is not that of `moved_at_ms`.
        """
        params = {} if moved_at_ms is None else {"movedAtMs": moved_at_ms}
        return cast(
            "rest.UndoPreview | None", self._move(topic, subscription, "undo", params, preview=preview)
        )

    def skip(
        self,
        topic: TopicName | str,
        subscription: str,
        count: int = 1,
        *,
        message: rest.MessageId | None = None,
        preview: bool = False,
    ) -> rest.SeekPreview | None:
        """Skip a subscription's next messages, starting with ancestor segments, or one chosen message.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            count: The maximum number of messages.
            message: The `segmentId` and `offset` of the only message to skip, such as a stuck one.
            preview: Return the planned cursor moves without applying them.

        Returns:
            The planned moves if `preview` is set, otherwise `None`.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
            SubscriptionTypeMismatch: The existing subscription has an incompatible type.
            InvalidParameter: `message` is not in the backlog, or an open transaction has acknowledged it.
        """
        params: Json = {"count": count}
        if message is not None:
            params |= {"segmentId": message["segmentId"], "offset": message["offset"]}
        return self._move(topic, subscription, "skip", params, preview=preview)

    def peek(self, topic: TopicName | str, subscription: str, *, count: int = 10) -> list[rest.PeekedMessage]:
        """Read a subscription's next messages without consuming them.

        Args:
            topic: The topic name.
            subscription: The subscription name.
            count: The maximum number of messages.

        Returns:
            The messages, with their values truncated and encoded in Base64. For an attached topic, they start
            shortly before the oldest unacknowledged one, and some may have been acknowledged.
        """
        params = {"count": count}
        return page_items(self._json("GET", _path(topic, subscription, "peek"), params=params), "messages")

    def list_blocked_keys(
        self, topic: TopicName | str, subscription: str, *, limit: int = 100, offset: int = 0
    ) -> rest.BlockedKeyPage:
        """List the keys whose messages wait for a retry or for a consumer. This needs `read`.

        Args:
            topic: The topic name.
            subscription: The name of a stream subscription.
            limit: The most keys to return, up to 100.
            offset: The `nextOffset` of the previous page.

        Returns:
            A page of keys, the failing ones first. To skip a key's oldest `message`, pass it to `skip`.
        """
        path = _path(topic, subscription, "blockedKeys")
        params = {"limit": limit, "offset": offset}
        return cast("rest.BlockedKeyPage", self._json("GET", path, params=params))

    def retry_blocked_keys(
        self, topic: TopicName | str, subscription: str, *, key_id: str | None = None
    ) -> rest.RetriedKeys:
        """Retry failed keys now, except those whose handler timed out and may still run.

        Args:
            topic: The topic name.
            subscription: The name of a stream subscription.
            key_id: A `keyId` from `list_blocked_keys`. The default is all keys.

        Returns:
            `retried` counts the keys that were waiting for their retry.
        """
        path = _path(topic, subscription, "blockedKeys", "retry")
        params = {} if key_id is None else {"keyId": key_id}
        return cast("rest.RetriedKeys", self._json("POST", path, params=params))

    def release_blocked_key(self, topic: TopicName | str, subscription: str, key_id: str) -> None:
        """Take a key from a consumer that holds only messages that have expired or were skipped.

        If that consumer still handles them, it may finish after the key's later messages.

        Args:
            topic: The topic name.
            subscription: The name of a stream subscription.
            key_id: The `keyId` of a key in the state `held_after_drop`.

        Raises:
            InvalidParameter: The consumer holds a message that is still in the backlog.
        """
        self._call("POST", _path(topic, subscription, "blockedKeys", "release"), params={"keyId": key_id})

    def create_dead_letter_topic(self, topic: TopicName | str, subscription: str) -> None:
        """Create a subscription's default dead-letter topic, unless it exists. Workers call this.

        It needs `produce` and `consume` on `topic`. Every role with both can then produce to the new topic.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
            TopicDeleted: The dead-letter topic was deleted. Only `create_topic` creates it again.
            DeadLetterFailed: The topic has too many dead-letter topics, or the name belongs to another topic.
        """
        self._call("PUT", _path(topic, subscription, "deadLetterTopic"))

    def redrive(
        self,
        topic: TopicName | str,
        subscription: str,
        *,
        dead_letter_topic: TopicName | str | None = None,
        max_messages: int | None = None,
        all_subscriptions: bool = False,
        from_subscription: str | None = None,
        on_progress: Callable[[rest.Redrive], None] | None = None,
    ) -> rest.Redrive:
        """Publish a subscription's dead letters to its topic again.

        Each dead letter is published once, even if the call is interrupted or repeated. Dead letters that
        arrive during the call are left for the next one. Only this subscription gets the messages, with
        the original's id in the property `redrive-of`.

        Args:
            topic: The topic on which the messages failed.
            subscription: The subscription on which they failed.
            dead_letter_topic: Defaults to `<topic>-<subscription>-DLQ`.
            max_messages: The most messages to publish. The default is all.
            all_subscriptions: Whether the topic's other subscriptions get the messages too.
            from_subscription: Give `subscription` the dead letters of this one instead of its own, as after a
                blue-green switch. It may have been deleted, and it names the default dead-letter topic.
            on_progress: Called with the totals after each request. `AsyncAdmin` calls it in a worker thread.

        Returns:
            The totals of this call.

        Raises:
            TopicNotFound: The topic or the dead-letter topic does not exist.
            SubscriptionNotFound: The subscription does not exist.
            SubscriptionTypeMismatch: It is a checkpoint group.
            Forbidden: The role lacks `produce` on the topic or `consume` on the dead-letter topic.
        """
        path = _path(topic, subscription, "redrive")
        params = _redrive_params(dead_letter_topic, from_subscription, all_subscriptions=all_subscriptions)
        redriven = skipped = 0

        while True:
            if max_messages is not None:
                params["maxMessages"] = min(max_messages - redriven, REDRIVE_PAGE_MESSAGES)
            result = cast("rest.Redrive", self._object("POST", path, params=params))

            # Each response counts one page, but the caller gets the totals.
            redriven += result["redriven"]
            skipped += result["skipped"]
            result.update({"redriven": redriven, "skipped": skipped})

            if on_progress is not None:
                on_progress(result)
            if not result["remaining"] or redriven == max_messages:
                return result
            params["beforeMs"] = result["beforeMs"]

    def redrive_selected(
        self,
        topic: TopicName | str,
        subscription: str,
        messages: Sequence[Mapping[str, Any]],
        *,
        dead_letter_topic: TopicName | str | None = None,
        all_subscriptions: bool = False,
        from_subscription: str | None = None,
    ) -> rest.SelectedRedrive:
        """Publish chosen dead letters again. A later `redrive` publishes all others, and not these.

        Args:
            topic: The topic on which the messages failed.
            subscription: The subscription on which they failed.
            messages: 1 to 1,000 objects with a `segmentId` and an `offset` in the dead-letter topic, such as
                those from `browse_messages`. One can have `edited`, as in `resend_message`.
            dead_letter_topic: Defaults to `<topic>-<subscription>-DLQ`.
            all_subscriptions: Whether the topic's other subscriptions get the messages too.
            from_subscription: As in `redrive`.

        Returns:
            The totals of this call. `skipped` counts the dead letters that had already been redriven.

        Raises:
            InvalidParameter: A dead letter does not exist, or came from another subscription.
            SubscriptionNotFound: The subscription does not exist.
            Forbidden: The role lacks `produce` on the topic or `consume` on the dead-letter topic.
        """
        params = _redrive_params(dead_letter_topic, from_subscription, all_subscriptions=all_subscriptions)
        fields = ("segmentId", "offset", "edited")
        selection = [{field: message[field] for field in fields if field in message} for message in messages]
        body = {"messages": selection}
        path = _path(topic, subscription, "redriveSelected")

        redriven = 0
        while True:
            result = cast("rest.SelectedRedrive", self._object("POST", path, params=params, json=body))
            redriven += result["redriven"]
            if not result["remaining"]:
                return {"redriven": redriven, "skipped": len(messages) - redriven, "remaining": 0}

    def redrive_by_reason(
        self,
        topic: TopicName | str,
        subscription: str,
        reason: str,
        *,
        dead_letter_topic: TopicName | str | None = None,
        all_subscriptions: bool = False,
        from_subscription: str | None = None,
        preview: bool = False,
        on_progress: Callable[[rest.ReasonRedrive], None] | None = None,
    ) -> rest.ReasonRedrive:
        """Like `redrive`, for the dead letters of one reason. The others wait for a later redrive.

        Args:
            topic: The topic on which the messages failed.
            subscription: The subscription on which they failed.
            reason: A `reason` from `count_failure_reasons`, such as `TimeoutError: order *`.
            dead_letter_topic: Defaults to `<topic>-<subscription>-DLQ`.
            all_subscriptions: Whether the topic's other subscriptions get the messages too.
            from_subscription: As in `redrive`.
            preview: Only count the dead letters that would be published.
            on_progress: Called with the totals after each request. `AsyncAdmin` calls it in a worker thread.

        Returns:
            The totals of this call.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
            Forbidden: The role lacks `produce` on the topic or `consume` on the dead-letter topic.
        """
        path = _path(topic, subscription, "redriveByReason")
        params = _redrive_params(dead_letter_topic, from_subscription, all_subscriptions=all_subscriptions)
        params.update(reason=reason, preview="true" if preview else "false")
        redriven = skipped = scanned = 0

        while True:
            result = cast("rest.ReasonRedrive", self._object("POST", path, params=params))

            # Each response counts one page, but the caller gets the totals.
            redriven += result["redriven"]
            skipped += result["skipped"]
            scanned += result["scanned"]
            result.update({"redriven": redriven, "skipped": skipped, "scanned": scanned})

            if on_progress is not None:
                on_progress(result)
            if not result["remaining"]:
                return result

            params["beforeMs"] = result["beforeMs"]
            if result["cursor"] is not None:
                params["cursor"] = result["cursor"]

    def get_stats(self, topic: TopicName | str) -> rest.TopicStats:
        """Return a topic's layout and rates, and the backlog and consumers of each subscription."""
        return cast("rest.TopicStats", self._object("GET", topic_path(topic, "stats")))

    def _move(
        self,
        topic: TopicName | str,
        subscription: str,
        action: str,
        params: Json,
        *,
        preview: bool,
        body: Json | None = None,
    ) -> rest.SeekPreview | None:
        if preview:
            params = {**params, "preview": "true"}
        response = self._call("POST", _path(topic, subscription, action), params=params, json=body)
        return cast("rest.SeekPreview", decode_body(response)) if preview else None


def _path(topic: TopicName | str, subscription: str, *suffix: str) -> str:
    return topic_path(topic, "subscriptions", subscription, *suffix)


def _redrive_params(
    dead_letter_topic: TopicName | str | None, from_subscription: str | None, *, all_subscriptions: bool
) -> Json:
    params: Json = {} if dead_letter_topic is None else {"deadLetterTopic": str(dead_letter_topic)}
    params["allSubscriptions"] = "true" if all_subscriptions else "false"
    if from_subscription is not None:
        params["fromSubscription"] = from_subscription
    return params


def _timestamp_params(start: Edge | int | Checkpoint) -> Json:
    return {"timestamp": start} if isinstance(start, int) else {}


def _checkpoint_body(start: Edge | int | Checkpoint) -> Json | None:
    return start.to_json() if isinstance(start, Checkpoint) else None
