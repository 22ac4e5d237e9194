"""Response types for producers."""

from typing import Any

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.schemas.common import Page
from scalable.domain.producers import DeduplicationExpiry
from scalable.storage.types import ProducerRecord


class ProducerStateBody(Body):
    """A producer's deduplication state. `lastUsedAtMs` can lag its last message by 10 seconds.

    `role` is null for state that is older than the separation by role.
    """

    producer_name: str
    role: str | None
    last_sequence: int
    expiry: DeduplicationExpiry
    last_used_at_ms: int


class ProducerStatePage(Page):
    """A page of producers, sorted by name and role."""

    producers: list[ProducerStateBody]


class ProducerQuery(Query):
    """Without `role`, the request applies to the producers of all roles that have this name."""

    role: str | None = None


def serialize_producer(producer: ProducerRecord) -> dict[str, Any]:
    return {
        "producerName": producer.name,
        "role": producer.role or None,
        "lastSequence": producer.last_sequence,
        "expiry": producer.expiry,
        "lastUsedAtMs": producer.used_at_ms,
    }
