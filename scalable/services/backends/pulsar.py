"""The backend of attached topics. It calls their cluster within the request, and stores nothing."""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import astuple
from functools import cache, cached_property, partial

from msgspec.structs import replace

from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.attached.segment_stats import RemoteCursor
from scalable.domain.attached.topics import NO_OFFSET, Attachment, user_subscriptions
from scalable.domain.capabilities import Capability
from scalable.domain.errors import (
    BacklogAgeUnknown,
    InvalidParameter,
    PulsarRefused,
    PulsarUnavailable,
    SchemaNotFound,
    SubscriptionNotFound,
    TooManyRequests,
    TopicDeleted,
    TopicNotFound,
)
from scalable.domain.names import TopicName, validate_part
from scalable.domain.schemas import Schema, SchemaVersion
from scalable.domain.subscriptions import dead_letters
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import attached
from scalable.metadata.subscriptions import get_incarnation
from scalable.pulsar import scalable_topics
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.broker import Brokers
from scalable.pulsar.scalable_topics import RemoteTopic
from scalable.pulsar.segments import SegmentReader
from scalable.services import capabilities
from scalable.services.access import authorization
from scalable.services.attached import attempts, topics
from scalable.services.attached.subscriptions import PulsarSubscription
from scalable.services.backends.base import PageRequest, SubscriptionRequest
from scalable.services.backends.pulsar_pages import read_page
from scalable.services.effects.seeks import MovePreview
from scalable.services.messages.browse import BrowsedMessage, Filters, MessagePage
from scalable.services.messages.decoder import NOT_ENCODED, DecodedValue, SchemaKey
from scalable.services.messages.publish import Append, NewMessage, Published, check_sizes
from scalable.services.schemas import registry
from scalable.services.subscriptions.cursors import AtPositions, AtTime, Start
from scalable.services.subscriptions.peek import VALUE_BYTES, PeekedMessage, PeekResult
from scalable.storage.types import TransactionRef
from scalable.utils.threads import ConcurrencyLimit, release_before_waiting

REQUEST_SECONDS = 30
CHECK_SECONDS = 2
"""What remains for checking the topic after a read that has taken all its time."""
AGE_MARGIN_MS = 2_000
"""Pulsar rounds a backlog's age to seconds, and measures it a moment before its answer arrives."""
MAX_ORIGINAL_TOPICS = 8
"""The topics whose schemas one page of dead letters can use. Each takes two requests."""

_reads = ConcurrencyLimit(per_tenant=4, total=6)
"""By cluster. Slow clusters thus leave some of the node's browsing threads to local topics."""


class PulsarBackend:
    def __init__(self, name: TopicName) -> None:
        self._name = name
        self._scope = Scope(*astuple(name))
        self._deadline = time.monotonic() + REQUEST_SECONDS

    @cached_property
    def _mirror(self) -> Attachment:
        return attached.read_mirror(get_incarnation(self._name))

    # Messages

    def browse(self, request: PageRequest) -> MessagePage:
        if request.filters.offset:
            problem = "Pulsar's messages have no offsets, so use a time or pulsarId"
            raise InvalidParameter(parameter="offset", value=request.filters.offset, problem=problem)

        with self._reading() as (admin, topic):
            return self._read_page(admin, topic, request)

    def peek(self, subscription: str, *, count: int, heads: bool) -> PeekResult:
        """Start at the time of the oldest unacknowledged message, in its segment.

        Only a consumer of the subscription could learn the exact position, so `heads` has no effect.
        """
        with self._reading() as (admin, topic):
            oldest = self._find_oldest_backlog(admin, validate_part(subscription, "subscription"))
            if oldest is None:
                return PeekResult((), complete=True)

            since_ms, segment_id = oldest
            request = PageRequest(filters=Filters(segment_id, since_ms=since_ms), count=count)
            page = self._read_page(admin, topic, request)

        return PeekResult(tuple(map(_to_peeked, page.messages)), complete=False, since_ms=since_ms)

    def _find_oldest_backlog(self, admin: PulsarAdmin, subscription: str) -> tuple[int, int] | None:
        """Return a time shortly before the oldest unacknowledged message, and the id of its segment."""
        remote_name = self._mirror.remote_name
        stats = scalable_topics.read_stats(admin, remote_name)
        if not stats.is_complete:
            raise PulsarUnavailable(problem="the stats of some segments are missing")
        if subscription not in user_subscriptions(stats):
            raise SubscriptionNotFound(subscription=subscription)

        starts = []
        for segment_id, backlog in stats.subscriptions[subscription].segments.items():
            if not backlog.msg_backlog:
                continue
            if time.monotonic() > self._deadline:
                raise PulsarUnavailable(problem="reading the stats of all segments takes too long")

            asked_at_ms = time.time_ns() // 1_000_000
            cursors = scalable_topics.read_segment_stats(admin, remote_name, segment_id).subscriptions
            age_seconds = cursors.get(subscription, RemoteCursor()).oldest_backlog_message_age_seconds
            if age_seconds < 0:
                raise BacklogAgeUnknown(subscription=subscription)
            starts.append((max(0, asked_at_ms - age_seconds * 1_000 - AGE_MARGIN_MS), segment_id))
        return min(starts, default=None)

    def _read_page(self, admin: PulsarAdmin, topic: RemoteTopic, request: PageRequest) -> MessagePage:
        list_versions = cache(partial(scalable_topics.read_schemas, admin, self._mirror.remote_name))

        originals: dict[TopicName, list[SchemaVersion]] = {}

        @cache
        def read_schema(key: SchemaKey) -> Schema | DecodedValue:
            version, original = key
            if version is None and original:
                if original.topic not in originals and len(originals) < MAX_ORIGINAL_TOPICS:
                    originals[original.topic] = self._read_original_schemas(
                        admin, original.topic, request.subject
                    )
                return _select_by_time(originals.get(original.topic, []), original.stored_at_ms)

            try:
                return NOT_ENCODED if version is None else self._select(list_versions(), version).schema
            except SchemaNotFound as error:
                return DecodedValue(problem=error.reason)

        with Brokers(admin) as brokers:
            readers = {
                segment_id: SegmentReader(brokers, name, deadline=self._deadline)
                for segment_id, name in topic.segment_topics.items()
            }
            return read_page(
                request,
                name=self._name,
                incarnation=self._mirror.incarnation,
                layout=topic.layout,
                readers=readers,
                read_schema=read_schema,
            )

    def _read_original_schemas(
        self, admin: PulsarAdmin, origin: TopicName, subject: Subject | None
    ) -> list[SchemaVersion]:
        """Return the schemas of the topic that a dead letter names, if the subject may see them.

        Any producer can state that name, so it counts only for a mirrored topic of the same namespace.
        """
        if subject is None or not dead_letters.may_follow(self._mirror.remote_name, origin):
            return []

        name = TopicName(self._name.tenant, self._name.namespace, origin.name)
        scope = Scope(*astuple(name))
        try:
            if not authorization.has_permission(subject=subject, permission=Permission.LOOKUP, scope=scope):
                return []

            mirror = attached.read_mirror(get_incarnation(name))
            release_before_waiting()
            versions = scalable_topics.read_schemas(admin, mirror.remote_name)
            attempts.read_topic(admin, mirror)  # The grants do not cover a new topic of the same name.
        except TopicNotFound, TopicDeleted, PulsarRefused:
            return []
        finally:
            release_before_waiting()
        return versions

    # Schemas

    def get_schema(self, version: int | None = None) -> SchemaVersion:
        return self._select(self._read_schemas(), version)

    def list_schemas(self, *, limit: int, offset: int) -> list[SchemaVersion]:
        return registry.check_all(self._read_schemas()[offset : offset + limit])

    def get_schema_history(self) -> list[SchemaVersion]:
        return registry.check_all(self._read_schemas())

    def _read_schemas(self) -> list[SchemaVersion]:
        with self._reading() as (admin, _):
            return scalable_topics.read_schemas(admin, self._mirror.remote_name)

    def _select(self, versions: list[SchemaVersion], version: int | None) -> SchemaVersion:
        matching = [candidate for candidate in versions if version in {None, candidate.version}]
        if not matching:
            wanted = "schema" if version is None else f"schema {version}"
            raise SchemaNotFound(topic=str(self._name), wanted=wanted)
        return registry.check_all(matching[-1:])[0]

    @contextmanager
    def _reading(self) -> Iterator[tuple[PulsarAdmin, RemoteTopic]]:
        """Yield the topic as it is now, because the mirror can lack the segments with the newest messages.

        Raises TopicDeleted if it is not the mirrored topic, before or after the read.
        """
        config = attached.read_config(self._mirror.cluster)
        with (
            _reads.slot(self._mirror.cluster, _too_many_reads),
            PulsarAdmin(config, deadline=self._deadline + CHECK_SECONDS) as admin,
        ):
            release_before_waiting()
            yield admin, attempts.read_topic(admin, self._mirror)
            # A topic that was created again during the read has segments and schemas of the same names.
            attempts.read_topic(admin, self._mirror)

    # Changes

    def create(
        self, *, initial_segments: int, properties: Mapping[str, str], recreate: bool, subject: Subject
    ) -> None:
        if not recreate:
            raise InvalidParameter(parameter="recreate", value=False, problem="Pulsar forgets deleted topics")
        topics.create_topic(
            self._name, initial_segments=initial_segments, properties=properties, subject=subject
        )

    def delete(self, *, incarnation: int, force: bool, expected_epoch: int | None, actor: str) -> None:
        if incarnation != self._mirror.incarnation:
            raise TopicDeleted(topic=str(self._name))
        topics.delete_topic(self._mirror, force=force, expected_epoch=expected_epoch)

    def publish(
        self,
        messages: Sequence[NewMessage],
        *,
        append: Append | None,
        transaction: TransactionRef | None,
        subject: Subject,
    ) -> Published:
        if len(messages) > 1 or transaction:
            capabilities.require(Capability.PRODUCE_BATCHES, self._scope)
        check_sizes(messages)

        segment_id, pulsar_id = topics.send_message(self._mirror, messages[0])
        return Published(self._mirror.incarnation, [(segment_id, NO_OFFSET)], [], pulsar_id)

    def create_subscription(
        self, subscription: str, request: SubscriptionRequest, *, subject: Subject
    ) -> None:
        _check_options(request)
        time_ms = _to_time_ms(request.start)
        with self._open(subscription, subject) as opened:
            opened.create(request.kind, time_ms=time_ms, create_only=request.create_only)

    def delete_subscription(self, subscription: str, *, force: bool, subject: Subject) -> None:
        """Pulsar cannot disconnect a subscription's consumers, so `force` has no effect."""
        with self._open(subscription, subject) as opened:
            opened.delete()

    def seek(self, subscription: str, start: Start, *, preview: bool, subject: Subject) -> MovePreview | None:
        time_ms = _to_time_ms(start)
        with self._open(subscription, subject) as opened:
            if preview:
                return opened.preview_move(time_ms)
            opened.move(time_ms)
        return None

    def clear_backlog(self, subscription: str, *, preview: bool, subject: Subject) -> MovePreview | None:
        return self.seek(subscription, "latest", preview=preview, subject=subject)

    @contextmanager
    def _open(self, subscription: str, subject: Subject) -> Iterator[PulsarSubscription]:
        # As for a local subscription that belongs to no role.
        authorization.require(subject=subject, permission=Permission.ADMIN, scope=self._scope)
        with attempts.connect(self._mirror.cluster) as admin:
            yield PulsarSubscription(admin, self._mirror, subscription)


def _select_by_time(versions: Sequence[SchemaVersion], time_ms: int) -> Schema | DecodedValue:
    """A dead letter does not state its writer's version, so take the newest one that existed then."""
    if not versions:
        return NOT_ENCODED

    earlier = [version for version in versions if version.created_at_ms <= time_ms]
    return registry.check_all(earlier[-1:] or [versions[0]])[0].schema


def _check_options(request: SubscriptionRequest) -> None:
    unsupported = {
        "type": request.kind is SubscriptionType.CHECKPOINT and request.kind.value,
        "exclusive": request.exclusive,
        "holdsPruning": not request.holds_pruning and "false",
        "replicated": request.replicated,
        "role": list(request.roles),
    }
    for parameter, value in unsupported.items():
        if value:
            problem = "Pulsar's subscriptions have no such option"
            raise InvalidParameter(parameter=parameter, value=value, problem=problem)


def _to_time_ms(start: Start) -> int | None:
    """Return None for the end."""
    if isinstance(start, AtPositions):
        problem = "Pulsar's messages have no offsets, so use a timestamp"
        raise InvalidParameter(parameter="positions", value=None, problem=problem)
    if isinstance(start, AtTime):
        return start.time_ms
    return 0 if start == "earliest" else None


def _too_many_reads(limit: int) -> TooManyRequests:
    return TooManyRequests(limit=limit, limit_name="concurrent reads from Pulsar", retry_after_seconds=1.0)


def _to_peeked(message: BrowsedMessage) -> PeekedMessage:
    value = message.record.value
    return PeekedMessage(
        segment_id=message.segment_id,
        offset=message.offset,
        record=replace(message.record, value=value and value[:VALUE_BYTES]),
        size_bytes=len(value or b""),
        published_at_ms=message.header.published_at_ms,
        deliver_at_ms=message.header.deliver_at_ms,
        attributes=message.header.attributes,
        pulsar_id=message.pulsar_id,
    )
