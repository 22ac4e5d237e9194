"""The backend of the topics that this server stores."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from scalable.domain.access import Subject
from scalable.domain.errors import InvalidParameter, TopicNotFound
from scalable.domain.names import TopicName, has_outer_spaces, reject_outer_spaces
from scalable.domain.schemas import SchemaVersion
from scalable.metadata.subscriptions import find_by_name
from scalable.services.backends.base import PageRequest, SubscriptionRequest
from scalable.services.effects.seeks import MovePreview, preview_move
from scalable.services.messages.browse import MessagePage, browse
from scalable.services.messages.failure_reasons import find_handled
from scalable.services.messages.publish import Append, NewMessage, Published, publish
from scalable.services.schemas import registry
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.subscriptions.cursors import Start
from scalable.services.subscriptions.peek import PeekResult, peek, peek_heads
from scalable.services.subscriptions.seek import clear_backlog, seek
from scalable.services.topics import lifecycle as topics
from scalable.storage.types import TransactionRef


class LocalBackend:
    def __init__(self, name: TopicName) -> None:
        self._name = name

    def browse(self, request: PageRequest) -> MessagePage:
        if request.pulsar_id:
            problem = "only attached topics have such ids, so use offset"
            raise InvalidParameter(parameter="pulsarId", value=str(request.pulsar_id), problem=problem)

        page = browse(
            name=self._name,
            filters=request.filters,
            count=request.count,
            search=request.search,
            subject=request.subject,
            backward=request.backward,
            cursor=request.cursor,
            decode=request.decode,
        )
        return replace(page, handled=find_handled(self._name, page.messages))

    def peek(self, subscription: str, *, count: int, heads: bool) -> PeekResult:
        read = peek_heads if heads else peek
        return read(name=self._name, subscription=subscription, count=count)

    def get_schema(self, version: int | None = None) -> SchemaVersion:
        return registry.get_schema(topic=self._name, version=version)

    def list_schemas(self, *, limit: int, offset: int) -> list[SchemaVersion]:
        return registry.list_schemas(topic=self._name, limit=limit, offset=offset)

    def get_schema_history(self) -> list[SchemaVersion]:
        return registry.get_history(topic=self._name)

    def create(
        self, *, initial_segments: int, properties: Mapping[str, str], recreate: bool, subject: Subject
    ) -> None:
        if has_outer_spaces(self._name.name) and not self._exists():
            reject_outer_spaces(self._name.name, "topic")

        topics.create_topic(
            name=self._name,
            initial_segments=initial_segments,
            properties=properties,
            recreate=recreate,
            actor=subject.role,
        )

    def _exists(self) -> bool:
        try:
            topics.get_topic(name=self._name)
        except TopicNotFound:
            return False
        return True

    def delete(self, *, incarnation: int, force: bool, expected_epoch: int | None, actor: str) -> None:
        topics.delete_topic(
            name=self._name, incarnation=incarnation, force=force, expected_epoch=expected_epoch, actor=actor
        )

    def publish(
        self,
        messages: Sequence[NewMessage],
        *,
        append: Append | None,
        transaction: TransactionRef | None,
        subject: Subject,
    ) -> Published:
        return publish(
            name=self._name, messages=messages, append=append, transaction=transaction, subject=subject
        )

    def create_subscription(
        self, subscription: str, request: SubscriptionRequest, *, subject: Subject
    ) -> None:
        if has_outer_spaces(subscription) and find_by_name(self._name, subscription) is None:
            reject_outer_spaces(subscription, "subscription")

        subscriptions.create_subscription(
            name=self._name,
            subscription=subscription,
            kind=request.kind,
            start=request.start,
            exclusive=request.exclusive,
            holds_pruning=request.holds_pruning,
            replicated=request.replicated,
            roles=request.roles,
            create_only=request.create_only,
            subject=subject,
        )

    def delete_subscription(self, subscription: str, *, force: bool, subject: Subject) -> None:
        subscriptions.delete_subscription(
            name=self._name, subscription=subscription, force=force, subject=subject
        )

    def seek(self, subscription: str, start: Start, *, preview: bool, subject: Subject) -> MovePreview | None:
        result = seek(
            name=self._name, subscription=subscription, start=start, preview=preview, subject=subject
        )
        return preview_move(result, start)

    def clear_backlog(self, subscription: str, *, preview: bool, subject: Subject) -> MovePreview | None:
        return preview_move(
            clear_backlog(name=self._name, subscription=subscription, preview=preview, subject=subject)
        )
