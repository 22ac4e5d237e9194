"""Events that services publish after a transaction commits.

Delivery is best effort. Events carry only identifiers, so listeners read the current state from the
database.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from django.db import transaction

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Event:
    """Base class for notifications of a committed change."""


@dataclass(frozen=True, slots=True)
class TopicChanged(Event):
    """A topic changed in a way that watchers can see. `revision` is the first to include the change."""

    incarnation: int
    name: str
    revision: int


@dataclass(frozen=True, slots=True)
class TopicDeleted(Event):
    incarnation: int
    name: str


@dataclass(frozen=True, slots=True)
class NamespaceChanged(Event):
    """A namespace gained or lost a topic, or a topic's properties changed."""

    tenant: str
    namespace: str


@dataclass(frozen=True, slots=True)
class NamespacePolicyChanged(Event):
    """A namespace's autoscale policy changed. This also affects how its topics are sampled."""

    tenant: str
    namespace: str


@dataclass(frozen=True, slots=True)
class OperationRequested(Event):
    """An operation is ready for a worker."""

    operation_id: str


@dataclass(frozen=True, slots=True)
class OperationChanged(Event):
    """An operation entered another phase or ended."""

    operation_id: str
    incarnation: int
    has_ended: bool


@dataclass(frozen=True, slots=True)
class SegmentAppended(Event):
    incarnation: int
    segment_id: int


@dataclass(frozen=True, slots=True)
class StableOffsetsAdvanced(Event):
    """A transaction that wrote to these segments ended, so their readers may be able to continue."""

    incarnation: int
    segment_ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class SegmentTrimmed(Event):
    """A segment's oldest messages were deleted."""

    incarnation: int
    segment_id: int


@dataclass(frozen=True, slots=True)
class SegmentTerminated(Event):
    """A segment stopped accepting messages."""

    incarnation: int
    segment_id: int


@dataclass(frozen=True, slots=True)
class AssignmentChanged(Event):
    """A subscription's segments changed owners."""

    subscription_id: int
    incarnation: int


@dataclass(frozen=True, slots=True)
class QueueChanged(Event):
    """A segment of a QUEUE subscription has messages to redeliver, or has been drained."""

    subscription_id: int
    segment_id: int


@dataclass(frozen=True, slots=True)
class PausesChanged(Event):
    """A subscription was paused or resumed."""


@dataclass(frozen=True, slots=True)
class ConsumersChanged(Event):
    """A consumer joined or left, so the autoscaler should evaluate the topic."""

    incarnation: int


@dataclass(frozen=True, slots=True)
class ConnectionsEvicted(Event):
    """An operator has disconnected a consumer, whose nodes must close its connections."""


@dataclass(frozen=True, slots=True)
class ProducerLeaseEnded(Event):
    """An exclusive producer has left or has been replaced."""

    incarnation: int


@dataclass(frozen=True, slots=True)
class AccessChanged(Event):
    """A grant, a tenant's admin roles or a token revocation changed."""


@dataclass(frozen=True, slots=True)
class NodeStopped(Event):
    """A node has released its leases, and no longer serves its segments."""


@dataclass(frozen=True, slots=True)
class JobRequested(Event):
    """A batch job is ready for a worker."""

    job_id: str


@dataclass(frozen=True, slots=True)
class ScheduleRunRequested(Event):
    """An operator requested an extra run of a periodic task."""

    name: str


@dataclass(frozen=True, slots=True)
class WebhookDue(Event):
    """A webhook may have a delivery for a worker to send."""

    name: str


Listener = Callable[[Event], None]
_listeners: list[Listener] = []


def add_listener(listener: Listener) -> None:
    """Register a listener for all events. It runs on the committing thread and must not block."""
    if listener not in _listeners:
        _listeners.append(listener)


def publish(event: Event) -> None:
    """Deliver an event when the current transaction commits. A rollback discards the event."""
    transaction.on_commit(partial(deliver, event), robust=True)


def deliver(event: Event) -> None:
    """Deliver the event of a change that has committed. Unlike `publish`, it works on the event loop."""
    for listener in tuple(_listeners):
        try:
            listener(event)
        except Exception:
            # A failing listener must not affect the caller or the other listeners.
            logger.exception("Event listener failed for %s", event)
