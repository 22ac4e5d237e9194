"""List, delete and expire the deduplication state of producers."""

from collections.abc import Sequence

from django.conf import settings
from django.db import transaction

from scalable.domain.names import TopicName
from scalable.domain.producers import DeduplicationExpiry
from scalable.metadata.subscriptions.subscriptions import get_incarnation
from scalable.services.audit import log as audit_log
from scalable.storage.base import ProducerRecord
from scalable.storage.registry import get_storage

PRODUCERS_PER_DELETE = 1_000
MAX_DELETES_PER_SWEEP = 100


def list_producers(*, name: TopicName, limit: int, offset: int) -> Sequence[ProducerRecord]:
    """Return a page of producers, sorted by name and role. Raises TopicNotFound."""
    return get_storage().producers(incarnation=get_incarnation(name), limit=limit, offset=offset)


def delete_producer(*, name: TopicName, producer: str, role: str | None) -> None:
    """Delete a producer's state, if it has any. A `role` of None means all roles. Raises TopicNotFound."""
    with transaction.atomic():
        if get_storage().delete_producer(incarnation=get_incarnation(name), producer=producer, role=role):
            audit_log.record("producer.delete", name, before={"producer": producer, "role": role})


def close_producer(*, incarnation: int, producer: str, role: str) -> None:
    """Delete a producer's state if it expires on close."""
    get_storage().delete_producer(incarnation=incarnation, producer=producer, role=role, expiry="close")


def expire_producers() -> None:
    """Delete the state of producers that have been idle for too long."""
    _expire("close", settings.SCALABLE_UNNAMED_PRODUCER_EXPIRY_SECONDS)
    _expire("idle", settings.SCALABLE_NAMED_PRODUCER_EXPIRY_SECONDS)


def _expire(expiry: DeduplicationExpiry, idle_seconds: float) -> None:
    for _ in range(MAX_DELETES_PER_SWEEP):
        count = get_storage().expire_producers(
            expiry=expiry, idle_seconds=idle_seconds, limit=PRODUCERS_PER_DELETE
        )
        if count < PRODUCERS_PER_DELETE:
            return
