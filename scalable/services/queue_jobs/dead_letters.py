"""Turn a message into a dead letter for an operator, as the SDK's worker would.

One transaction stores the copy and acknowledges the original, so no failure or repeat loses or doubles it.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import astuple
from functools import cached_property
from typing import Literal, NamedTuple

from django.conf import settings
from django.db import transaction
from msgspec.structs import replace

from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.errors import (
    BatchInvalid,
    DeadLetterTopicUnknown,
    InvalidName,
    InvalidParameter,
    TopicNotFound,
)
from scalable.domain.keyspace import bucket_hash
from scalable.domain.names import TopicName
from scalable.domain.schemas import UNKNOWN_VERSION
from scalable.domain.subscriptions import dead_letters
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.blocked_keys import BlockedKey
from scalable.domain.subscriptions.pending import Location, identify_delayed, identify_key
from scalable.metadata import pending, subscriptions
from scalable.metadata.schemas import requires_version
from scalable.metadata.stats_schedule import schedule_measurement_on_commit
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services import audit, capabilities, quotas
from scalable.services.access import authorization
from scalable.services.controller.blocked_keys import describe_keys
from scalable.services.messages import appends
from scalable.services.messages.copies import copy_message
from scalable.services.messages.decoder import schema_key
from scalable.services.messages.publish import NewMessage, Published, publish
from scalable.services.messages.values import WriterSchemas
from scalable.services.subscriptions import seek
from scalable.services.subscriptions.access import access_subscription
from scalable.services.subscriptions.counting import read_batch
from scalable.services.subscriptions.cursors import lock_cursors
from scalable.services.topics.dead_letters import create_default_topic
from scalable.storage.registry import get_storage
from scalable.storage.types import AppendRequest, AppendResult, SegmentKey
from scalable.wire.records.batch import MAX_PROPERTIES, Record, decode_batch
from scalable.wire.records.header import BatchAttributes, decode_header

NO_ERROR = "Kept as a dead letter by an operator"
REPLICATED_WARNING = "The subscription is replicated, so this also counts as acknowledged on its peers."


class DeadLetterTopic:
    """Where a subscription's dead letters go: the `stated` topic, or else the default one if it exists.

    Workers can be configured with any topic, which the server cannot know. It therefore creates the default
    topic only if the caller states its name.

    The constructor raises DeadLetterTopicUnknown, TopicNotFound, Forbidden, InvalidParameter or an error of
    `create_default_topic`.
    """

    def __init__(
        self, source: TopicName, subscription: str, stated: TopicName | None, subject: Subject
    ) -> None:
        self._source = source
        self._subscription = subscription
        self._subject = subject
        self._schemas = WriterSchemas(source, subject)

        default = None
        with suppress(InvalidName):  # The name can be too long.
            default = dead_letters.default_topic(source, subscription)
        self._is_missing = default is not None and stated in {None, default} and not _exists(default)

        name = stated or default
        if name is None or (stated is None and self._is_missing):
            raise DeadLetterTopicUnknown(subscription=subscription, default_topic=str(default or ""))
        if name == source:
            raise InvalidParameter(
                parameter="deadLetterTopic", value=str(name), problem="it must be another topic"
            )
        self.name = name

        # A role that may produce to and consume from the source gets access to the topic that it creates.
        scope = Scope(*astuple(source if self._is_missing else name))
        authorization.require(subject=subject, permission=Permission.PRODUCE, scope=scope)
        capabilities.require(Capability.REDRIVE, scope)

        if name != default:
            subscriptions.get_incarnation(name)
        elif not self._is_missing:
            # This creates nothing, but refuses a name that belongs to another topic's dead letters.
            create_default_topic(name=source, subscription=subscription, subject=subject)

    def create(self) -> None:
        """Call this before `copy`."""
        if self._is_missing:
            create_default_topic(name=self._source, subscription=self._subscription, subject=self._subject)
            # Somebody else may have created it meanwhile, without a grant.
            scope = Scope(*astuple(self.name))
            authorization.require(subject=self._subject, permission=Permission.PRODUCE, scope=scope)

    def copy(
        self,
        location: Location,
        record: Record,
        attributes: BatchAttributes,
        attempts: int,
        error: str | None,
    ) -> NewMessage:
        """Return a message's dead letter. It states its origin, unless that would make it too large."""
        version = self._schemas.renumber(schema_key(record, attributes, stored_at_ms=0), self.name)
        if version is None and self._requires_version:
            version = UNKNOWN_VERSION
        plain = copy_message(record, attributes).with_version(version)

        properties = dict(record.properties)
        properties.pop(dead_letters.ORIGINAL_SCHEMA_VERSION, None)  # It would be one of another topic.
        properties |= {
            dead_letters.ORIGINAL_TOPIC: str(self._source),
            dead_letters.ORIGINAL_SUBSCRIPTION: self._subscription,
            dead_letters.ORIGINAL_MESSAGE_ID: "{}:{}".format(*location),
            dead_letters.DELIVERIES: str(attempts),
            dead_letters.FAILURE_REASON: error or NO_ERROR,
        }
        described = plain._replace(record=replace(plain.record, properties=properties))

        has_room = (
            len(properties) <= MAX_PROPERTIES and described.size_bytes <= settings.SCALABLE_MAX_MESSAGE_BYTES
        )
        return described if has_room else plain

    @cached_property
    def _requires_version(self) -> bool:
        return requires_version(subscriptions.get_incarnation(self.name))

    def store(
        self, copies: Sequence[NewMessage], finish: Callable[[], AbstractContextManager[None]]
    ) -> Published:
        """Publish the copies inside `finish`, in one transaction with it. Raises an error of `publish`."""

        def append(name: TopicName, request: AppendRequest) -> list[AppendResult]:
            # Both steps can wait, for an eviction or for Pulsar, so they precede the locks.
            quotas.admit(request.incarnation, [batch.payload for batch in request.batches])
            request = appends.upload(request)
            with transaction.atomic(), finish():
                return appends.append(name, request, admitted=True)

        return publish(name=self.name, messages=copies, append=append, subject=self._subject)


def _exists(name: TopicName) -> bool:
    with suppress(TopicNotFound):
        subscriptions.get_incarnation(name)
        return True
    return False


# A stream's blocked key

KeyOutcome = Literal["kept", "running", "finished"]


class KeptKey(NamedTuple):
    outcome: KeyOutcome
    dead_letter_topic: TopicName
    warnings: Sequence[str] = ()
    published: Published | None = None


class _NotWaiting(Exception):
    def __init__(self, outcome: KeyOutcome) -> None:
        self.outcome = outcome


def keep_blocked_message(
    *,
    name: TopicName,
    subscription: str,
    location: Location,
    dead_letter_topic: TopicName | None,
    preview: bool,
    subject: Subject,
) -> KeptKey:
    """Keep the oldest message of a blocked key as a dead letter, so that the key goes on with the next.

    Nothing changes while a consumer holds the key. A key whose handler has timed out keeps its delay.

    Raises InvalidParameter, BatchInvalid, SubscriptionTypeMismatch, or an error of `access_subscription` or
    of `DeadLetterTopic`.
    """
    record = access_subscription(name, subscription, subject)
    subscriptions.check_type(record, SubscriptionType.STREAM)
    target = DeadLetterTopic(name, subscription, dead_letter_topic, subject)

    segment_id, offset = location
    store = SegmentKey(record.incarnation, segment_id)
    batch = (
        read_batch(store, offset)
        if segment_id in subscriptions.read_layout(record.incarnation).segments
        else None
    )
    if batch is None or offset < batch.base_offset:
        return KeptKey("finished", target.name)

    try:
        attributes, message = (
            decode_header(batch.payload).attributes,
            decode_batch(batch.payload)[offset - batch.base_offset],
        )
    except BatchInvalid as error:
        raise error.stored_at(segment_id, batch.base_offset) from error
    key_id = identify_key(message.key, location)

    @contextmanager
    def finish() -> Iterator[None]:
        # Consumers claim a key under this lock.
        locked = access_subscription(
            name, subscription, subject, lock=True, subscription_id=record.subscription_id
        )
        subscriptions.check_type(locked, SubscriptionType.STREAM)
        yield

        lock_cursors(locked, subscriptions.read_layout(locked.incarnation))
        _require_waiting(locked, location, key_id)
        seek.acknowledge_message(locked, store, offset, key_id)
        subscriptions.mark_active(locked.subscription_id)
        schedule_measurement_on_commit(locked.incarnation)
        after = {"segmentId": segment_id, "offset": offset, "deadLetterTopic": str(target.name)}
        audit.record("subscription.dead_letter_key", f"{name}/subscriptions/{subscription}", after=after)

    try:
        key = _require_waiting(record, location, key_id)
        warnings = [REPLICATED_WARNING] if record.replicated else []
        if key.state == "timed_out":
            warnings.append("Its handler has timed out and may still finish, so the key keeps its delay.")
        if preview:
            return KeptKey("kept", target.name, warnings)

        target.create()
        last_error = key.stored.attempt.error if key.stored.attempt and key.failures else None
        copy = target.copy(location, message, attributes, key.failures, last_error)
        return KeptKey("kept", target.name, warnings, target.store([copy], finish))
    except _NotWaiting as refusal:
        return KeptKey(refusal.outcome, target.name)


def _require_waiting(record: SubscriptionRecord, location: Location, key_id: int) -> BlockedKey:
    """Return the blocked key whose oldest message this is, if no consumer has it."""
    segment_id, offset = location
    states = get_storage().offset_states(
        SegmentKey(record.incarnation, segment_id),
        cursors=[record.name],
        offsets=[offset],
        bucket_hash=bucket_hash(key_id),
    )
    state = states.get((record.name, offset))
    if state is None or state.is_acknowledged:
        raise _NotWaiting("finished")

    # A delayed message is pending under an id of its own, while a consumer can hold its key too.
    keys = describe_keys(
        record, pending.read_keys(record.subscription_id, {key_id, identify_delayed(key_id, location)})
    )
    if state.reserved_by or any(key.stored.holder for key in keys):
        raise _NotWaiting("running")

    for key in keys:
        if key.oldest == location:
            return key
    raise InvalidParameter(
        parameter="offset", value=offset, problem="it is not the oldest message of a blocked key"
    )
