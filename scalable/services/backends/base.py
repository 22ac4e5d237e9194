"""The actions that both local and attached topics have."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

from scalable.domain.access import Subject
from scalable.domain.attached.topics import PulsarId
from scalable.domain.schemas import SchemaVersion
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.services.effects.seeks import MovePreview
from scalable.services.messages.browse import NO_SEARCH, Filters, MessagePage
from scalable.services.messages.publish import Append, NewMessage, Published
from scalable.services.messages.search import Search
from scalable.services.subscriptions.cursors import Start
from scalable.services.subscriptions.peek import PeekResult
from scalable.storage.types import TransactionRef


@dataclass(frozen=True, slots=True, kw_only=True)
class PageRequest:
    """The arguments of `browse`. `pulsar_id` is a lower bound, like the offset of a local topic."""

    filters: Filters
    count: int
    search: Search = NO_SEARCH
    pulsar_id: PulsarId | None = None
    subject: Subject | None = None
    backward: bool = False
    cursor: str | None = None
    decode: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionRequest:
    """`create_subscription`'s arguments. An attached topic has only `kind`, `start` and `create_only`."""

    kind: SubscriptionType
    start: Start
    exclusive: bool
    holds_pruning: bool
    replicated: bool
    roles: Sequence[str]
    create_only: bool = False


class TopicBackend(Protocol):
    """One topic. The caller has checked the capability and the permission.

    Each method raises TopicNotFound. For an attached topic, it also raises PulsarUnavailable, PulsarRefused
    or CredentialUnreadable. A change there can also raise PulsarOutcomeUnknown or PulsarChangeIgnored.
    """

    def browse(self, request: PageRequest) -> MessagePage:
        """Return a page of messages. Raises TopicDeleted, SegmentNotFound or InvalidParameter."""

    def peek(self, subscription: str, *, count: int, heads: bool) -> PeekResult:
        """Return a subscription's next messages. Raises SubscriptionNotFound or BacklogAgeUnknown."""

    def get_schema(self, version: int | None = None) -> SchemaVersion:
        """Return the latest version, or a given one. Raises SchemaNotFound."""

    def list_schemas(self, *, limit: int, offset: int) -> list[SchemaVersion]:
        """Return the versions that are not deleted, oldest first."""

    def get_schema_history(self) -> list[SchemaVersion]:
        """Return all versions that are known, oldest first."""

    def create(
        self, *, initial_segments: int, properties: Mapping[str, str], recreate: bool, subject: Subject
    ) -> None:
        """Create the topic. Raises the errors of `lifecycle.create_topic`."""

    def delete(self, *, incarnation: int, force: bool, expected_epoch: int | None, actor: str) -> None:
        """Delete this incarnation of the topic. Raises the errors of `lifecycle.delete_topic`."""

    def publish(
        self,
        messages: Sequence[NewMessage],
        *,
        append: Append | None,
        transaction: TransactionRef | None,
        subject: Subject,
    ) -> Published:
        """Store all messages or none. An attached topic takes one at a time, outside of transactions."""

    def create_subscription(
        self, subscription: str, request: SubscriptionRequest, *, subject: Subject
    ) -> None:
        """Create a subscription, unless it exists."""

    def delete_subscription(self, subscription: str, *, force: bool, subject: Subject) -> None:
        """Raises SubscriptionNotFound, and SubscriptionInUse or ConsumersConnected."""

    def seek(self, subscription: str, start: Start, *, preview: bool, subject: Subject) -> MovePreview | None:
        """Move a subscription, or return the preview. Raises SubscriptionNotFound or ConsumersConnected."""

    def clear_backlog(self, subscription: str, *, preview: bool, subject: Subject) -> MovePreview | None:
        """Skip all waiting messages, or return the preview. Raises SubscriptionNotFound."""
