"""Follow one key through a topic's segments and subscriptions."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple
from uuid import UUID

from msgspec.structs import replace

from scalable.domain.access import Subject
from scalable.domain.errors import InvalidName, SubscriptionNotFound, TopicDeleted, TopicNotFound
from scalable.domain.keyspace import bucket_hash, key_hash, segment_hash
from scalable.domain.names import TopicName
from scalable.domain.segments import Segment
from scalable.domain.subscriptions import dead_letters
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.claimants import to_name
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.pending import Location, PendingKey
from scalable.domain.trace import MessageState
from scalable.metadata import pending, subscriptions, topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.metadata.topics import TopicRecord
from scalable.services.decoding import Scan
from scalable.services.messages.browse import BrowsedMessage, Filters, MessagePage, browse
from scalable.services.subscriptions.backlog import read_backlogs
from scalable.storage.registry import get_storage
from scalable.storage.types import OffsetState, SegmentKey

MAX_MESSAGES = 100
MAX_SUBSCRIPTIONS = 100
MAX_DEAD_LETTERS = 1_000
"""How many of the key's dead letters one request reads from each dead-letter topic."""


class DeadLetter(NamedTuple):
    topic: TopicName
    segment_id: int
    offset: int


class Delivery(NamedTuple):
    """A message's state in one subscription. `scalable.wire.rest.TracedDelivery` describes the fields."""

    state: MessageState
    deliveries: int = 0
    consumer: str | None = None
    due_at_ms: int | None = None
    transaction_id: UUID | None = None
    dead_letter: DeadLetter | None = None


@dataclass(frozen=True, slots=True)
class Trace:
    """A page of a key's messages, and for each of them its deliveries by subscription name.

    `unchecked` names the subscriptions in which an acknowledged message may be a dead letter. `omitted`
    counts those beyond the limit.
    """

    path: list[Segment]
    page: MessagePage
    deliveries: list[dict[str, Delivery]]
    subscriptions: Sequence[SubscriptionRecord]
    unchecked: frozenset[str]
    omitted: int


def trace(
    *,
    name: TopicName,
    key: str,
    count: int,
    may_read: Callable[[TopicName], bool],
    backward: bool = False,
    cursor: str | None = None,
    subscription: str | None = None,
    dead_letter_topic: TopicName | None = None,
    subject: Subject | None = None,
    decode: bool = False,
) -> Trace:
    """Trace up to `count` messages. Those of open and aborted transactions have no value or properties.

    Dead letters are looked for in `dead_letter_topic`, or else in each subscription's default, if the caller
    `may_read` that topic.

    Raises SubscriptionNotFound, or any error of `browse`.
    """
    incarnation = subscriptions.get_incarnation(name)
    listed = subscriptions.list_for_topic(incarnation)
    if subscription is not None:
        listed = [record for record in listed if record.name == subscription]
        if not listed:
            raise SubscriptionNotFound(subscription=subscription)

    page = browse(
        name=name,
        filters=Filters(key=key),
        count=count,
        backward=backward,
        cursor=cursor,
        uncommitted=True,
        subject=subject,
        decode=decode,
    )
    page.messages[:] = map(_conceal_uncommitted, page.messages)

    topic = topics.read(name)
    shown = listed[:MAX_SUBSCRIPTIONS]
    if topic.incarnation != incarnation:
        raise TopicDeleted(topic=str(name))
    deliveries = list(_Deliveries(topic, shown, key).describe(page.messages)) if page.messages else []

    # A worker acknowledges after it has stored the dead letter, so reading in this order misses none.
    letters = _DeadLetters(name, key, may_read, dead_letter_topic)
    unchecked_names = set()
    for record in shown:
        if record.type is not SubscriptionType.CHECKPOINT:
            is_complete = letters.mark(record.name, page.messages, deliveries)
            if not is_complete:
                unchecked_names.add(record.name)

    hash16 = segment_hash(key_hash(key))
    path = [
        segment for _, segment in sorted(topic.layout.segments.items()) if segment.hash_range.contains(hash16)
    ]
    return Trace(path, page, deliveries, shown, frozenset(unchecked_names), omitted=len(listed) - len(shown))


def _conceal_uncommitted(message: BrowsedMessage) -> BrowsedMessage:
    if message.outcome == "committed":
        return message
    return message._replace(record=replace(message.record, value=None, properties={}))


class _Deliveries:
    """Reads the state of a key's messages from the cursors, the assignments and the open transactions."""

    def __init__(self, topic: TopicRecord, listed: Sequence[SubscriptionRecord], key: str) -> None:
        self._topic = topic
        self._subscriptions = {record.name: record for record in listed}
        self._bucket_hash = bucket_hash(key_hash(key))
        self._segment_hash = segment_hash(key_hash(key))

        # Queues have neither an order nor owners.
        ordered = [record for record in listed if record.type is not SubscriptionType.QUEUE]
        backlogs = read_backlogs(topic, ordered)
        self._backlogs = {record.name: backlog for record, backlog in zip(ordered, backlogs, strict=True)}
        self._owners = subscriptions.ownerships_by_subscription(
            [record.subscription_id for record in ordered]
        )

        self._pending: dict[str, PendingKey] = {}
        for record in ordered:
            if self._backlogs[record.name].set_aside:
                for pending_key in pending.read_keys(record.subscription_id, [key_hash(key)]):
                    self._pending[record.name] = pending_key

        self._pins = get_storage().find_pins(incarnation=topic.incarnation)
        self._now_ms = milliseconds(database_now())

    def describe(self, messages: Sequence[BrowsedMessage]) -> Iterator[dict[str, Delivery]]:
        """Yield each message's deliveries. A subscription or segment that was just deleted is left out."""
        deliveries: dict[Location, dict[str, Delivery]] = {}
        for segment_id in {message.segment_id for message in messages} & self._topic.layout.segments.keys():
            segment = self._topic.layout.get(segment_id)
            messages_by_offset = {
                message.offset: message for message in messages if message.segment_id == segment_id
            }
            store = SegmentKey(self._topic.incarnation, segment_id)
            states = get_storage().offset_states(
                store, cursors=self._subscriptions, offsets=messages_by_offset, bucket_hash=self._bucket_hash
            )

            for (name, offset), state in sorted(states.items()):
                delivery = self._describe(
                    messages_by_offset[offset], self._subscriptions[name], segment, state
                )
                deliveries.setdefault((segment_id, offset), {})[name] = delivery

        return (deliveries.get((message.segment_id, message.offset), {}) for message in messages)

    def _describe(
        self, message: BrowsedMessage, subscription: SubscriptionRecord, segment: Segment, state: OffsetState
    ) -> Delivery:
        is_queue = subscription.type is SubscriptionType.QUEUE
        if message.outcome != "committed":
            is_open = message.outcome == "open"
            return Delivery("uncommitted" if is_open else "aborted", transaction_id=message.transaction_id)
        if state.is_excluded:
            return Delivery("excluded")

        if state.is_acknowledged:
            # A trim moves the cursor of a stream past the batches that it keeps for queues.
            may_be_missed = state.is_trimmed and not is_queue and subscription.missed_messages
            return Delivery("expired" if may_be_missed else "acknowledged")
        if state.reserved_by:
            return Delivery("acknowledging", state.deliveries, transaction_id=state.reserved_by)

        if blocker := self._find_blocker(message, in_ancestors=not is_queue):
            return Delivery("blocked", transaction_id=blocker)
        if is_queue:
            return self._describe_job(message, state)
        return self._describe_ordered(subscription, (segment.segment_id, message.offset), state)

    def _describe_ordered(
        self, subscription: SubscriptionRecord, location: Location, state: OffsetState
    ) -> Delivery:
        if subscription.has_deferred and state.due_at_ms:
            return Delivery("delayed", due_at_ms=state.due_at_ms)

        if pending_key := self._pending.get(subscription.name):
            delivery = self._describe_pending(pending_key, location)
            if delivery is not None:
                return delivery

        segment_id, _ = location
        single_hash = KeyRange(segment_id, (self._bucket_hash, self._bucket_hash))
        if self._backlogs[subscription.name].find_blockers(single_hash).segments:
            return Delivery("waiting_for_parent")
        return Delivery("unacknowledged", consumer=self._find_owner(subscription, segment_id))

    def _describe_pending(self, key: PendingKey, location: Location) -> Delivery | None:
        failures = key.attempt.failures if key.attempt and key.attempt.location == location else 0
        if key.held_until and location <= key.held_until:
            return Delivery("delivered", failures, key.holder)
        if failures and key.due_at_ms > self._now_ms:
            return Delivery("delayed", failures, due_at_ms=key.due_at_ms)
        if failures:
            return Delivery("waiting", failures)
        is_blocked = key.has_waiting and (key.held_until or key.attempt)
        return Delivery("waiting_for_key", consumer=key.holder) if is_blocked else None

    def _find_owner(self, subscription: SubscriptionRecord, segment_id: int) -> str | None:
        """Return the consumer that owns the key, if any.

        In a stream, that can be in another segment: a pending message of a drained range goes to the key's
        owner in a descendant.
        """
        segments = self._topic.layout.segments
        for key, ownership in self._owners[subscription.subscription_id].owned.items():
            segment = segments.get(key.segment_id)
            if not ownership.owner or segment is None:
                continue

            has_key = key.has_hash(self._bucket_hash) and segment.hash_range.contains(self._segment_hash)
            if has_key and (key.segment_id == segment_id or subscription.type is SubscriptionType.STREAM):
                return ownership.owner
        return None

    def _describe_job(self, message: BrowsedMessage, state: OffsetState) -> Delivery:
        if state.claimant is not None:
            return Delivery("delivered", state.deliveries, to_name(state.claimant), state.due_at_ms)
        due_at_ms = state.due_at_ms or message.header.deliver_at_ms
        if due_at_ms > self._now_ms:
            return Delivery("delayed", state.deliveries, due_at_ms=due_at_ms)
        return Delivery("waiting", state.deliveries)

    def _find_blocker(self, message: BrowsedMessage, *, in_ancestors: bool) -> UUID | None:
        """Return the open transaction behind which a message waits, if any."""
        if in_ancestors and self._pins:
            pinned_ids = self._pins.keys() & self._topic.layout.ancestors(message.segment_id)
            if pinned_ids:
                return self._pins[min(pinned_ids)].transaction_id

        pin = self._pins.get(message.segment_id)
        return pin.transaction_id if pin and pin.offset <= message.offset else None


class _DeadLetters:
    """Finds a key's dead letters. A cursor shows them only as acknowledged."""

    def __init__(
        self, name: TopicName, key: str, may_read: Callable[[TopicName], bool], chosen: TopicName | None
    ) -> None:
        self._name = name
        self._key = key
        self._may_read = may_read
        self._chosen = chosen
        self._budget = Scan()

    def mark(
        self, subscription: str, messages: Sequence[BrowsedMessage], deliveries: Sequence[dict[str, Delivery]]
    ) -> bool:
        """Change the deliveries of dead letters, and return whether the search was complete."""
        acknowledged = [
            (message, states)
            for message, states in zip(messages, deliveries, strict=True)
            if subscription in states and states[subscription].state == "acknowledged"
        ]
        if not acknowledged:
            return True

        letters, is_complete = self._find(
            subscription, since_ms=min(message.stored_at_ms for message, _ in acknowledged)
        )

        for message, states in acknowledged:
            if letter := letters.get(f"{message.segment_id}:{message.offset}"):
                states[subscription] = Delivery("dead_lettered", dead_letter=letter)
        return is_complete

    def _find(self, subscription: str, *, since_ms: int) -> tuple[Mapping[str, DeadLetter], bool]:
        """Return the dead letters by the id of their original message."""
        try:
            topic = self._chosen or dead_letters.default_topic(self._name, subscription)
            if not self._may_read(topic) or self._budget.is_spent:
                return {}, False
            filters = Filters(key=self._key, since_ms=since_ms)
            page = browse(name=topic, filters=filters, count=MAX_DEAD_LETTERS, budget=self._budget)
        except InvalidName, TopicNotFound:
            if self._chosen:
                raise
            return {}, True  # A worker creates the default topic with its first dead letter.

        letters = {}
        for letter in page.messages:
            properties = letter.record.properties
            if dead_letters.names_origin(properties, self._name, subscription):
                original_id = properties.get(dead_letters.ORIGINAL_MESSAGE_ID, "")
                letters[original_id] = DeadLetter(topic, letter.segment_id, letter.offset)
        return letters, not (page.has_more or page.skipped)
