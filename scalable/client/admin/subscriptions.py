"""Admin operations for subscriptions."""

from __future__ import annotations

from typing import Literal

from scalable.client.admin.http import Json, RestClient, decode_body, page_items, topic_path
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint

Kind = Literal["STREAM", "QUEUE", "CHECKPOINT"]
Edge = Literal["earliest", "latest"]


class SubscriptionAdmin(RestClient):
    """Subscription methods of `Admin`."""

    def create_subscription(
        self,
        topic: TopicName | str,
        subscription: str,
        *,
        kind: Kind = "STREAM",
        start: Edge | int | Checkpoint = "earliest",
        key_shared: bool = False,
        holds_pruning: bool = True,
    ) -> None:
        """Create a subscription on every segment, if it is new: an existing one stays as it is.

        Raises SubscriptionTypeMismatch, TopicNotFound, InvalidName, SegmentNotFound, PositionInvalid.
        """
        params: Json = {"type": kind}
        if isinstance(start, str):
            params["initialPosition"] = start
        if key_shared:
            params["keyShared"] = "true"
        if not holds_pruning:
            params["holdsPruning"] = "false"
        params |= _timestamp_params(start)
        self._call("PUT", _path(topic, subscription), params=params, json=_checkpoint_body(start))

    def list_subscriptions(self, topic: TopicName | str) -> list[Json]:
        """List the topic's subscriptions: name, type and settings."""
        return page_items(self._json("GET", topic_path(topic, "subscriptions")), "subscriptions")

    def get_subscription(self, topic: TopicName | str, subscription: str) -> Json:
        """Give a subscription with its backlog by segment and its consumers; raises SubscriptionNotFound."""
        return self._object("GET", _path(topic, subscription))

    def delete_subscription(self, topic: TopicName | str, subscription: str) -> None:
        """Delete a subscription with its cursors, which ends its consumers; raises SubscriptionNotFound."""
        self._call("DELETE", _path(topic, subscription))

    def get_assignments(self, topic: TopicName | str, subscription: str) -> Json:
        """Give the consumers with what each owns, under which generation; raises SubscriptionNotFound."""
        return self._object("GET", _path(topic, subscription, "assignments"))

    def seek(
        self, topic: TopicName | str, subscription: str, start: int | Checkpoint, *, preview: bool = False
    ) -> Json | None:
        """Go on from a time or a checkpoint, in all segments or in none; a preview only tells the moves.

        Raises SubscriptionNotFound, SubscriptionTypeMismatch, SegmentNotFound, PositionInvalid.
        """
        return self._move(
            topic,
            subscription,
            "seek",
            _timestamp_params(start),
            preview=preview,
            body=_checkpoint_body(start),
        )

    def clear_backlog(
        self, topic: TopicName | str, subscription: str, *, preview: bool = False
    ) -> Json | None:
        """Skip all messages that there are; raises SubscriptionNotFound, SubscriptionTypeMismatch."""
        return self._move(topic, subscription, "skip-all", {}, preview=preview)

    def skip(
        self, topic: TopicName | str, subscription: str, count: int, *, preview: bool = False
    ) -> Json | None:
        """Skip the next messages, those of ancestors first; raises as `clear_backlog`."""
        return self._move(topic, subscription, "skip", {"count": count}, preview=preview)

    def peek(self, topic: TopicName | str, subscription: str, *, count: int = 10) -> list[Json]:
        """Give the next messages with the beginnings of their values in base64; nothing is moved."""
        params = {"count": count}
        return page_items(self._json("GET", _path(topic, subscription, "peek"), params=params), "messages")

    def get_stats(self, topic: TopicName | str) -> Json:
        """Give layout, rates, and all subscriptions with backlogs, waits and consumers."""
        return self._object("GET", topic_path(topic, "stats"))

    def _move(
        self,
        topic: TopicName | str,
        subscription: str,
        action: str,
        params: Json,
        *,
        preview: bool,
        body: Json | None = None,
    ) -> Json | None:
        params = {**params, **({"preview": "true"} if preview else {})}
        response = self._call("POST", _path(topic, subscription, action), params=params, json=body)
        return dict(decode_body(response)) if preview else None


def _path(topic: TopicName | str, subscription: str, *suffix: str) -> str:
    return topic_path(topic, "subscriptions", subscription, *suffix)


def _timestamp_params(start: Edge | int | Checkpoint) -> Json:
    return {"timestamp": start} if isinstance(start, int) else {}


def _checkpoint_body(start: Edge | int | Checkpoint) -> Json | None:
    return start.to_json() if isinstance(start, Checkpoint) else None
