"""Response types for producers."""

from typing import Any

from scalable.api.core.parsing import Body
from scalable.api.rest.schemas.common import Page
from scalable.domain.producers import DeduplicationExpiry
from scalable.storage.base import ProducerRecord


class ProducerStateBody(Body):
    """A producer's deduplication state. `lastUsedAtMs` can lag its last message by 10 seconds."""

    producer_name: str
    last_sequence: int
    expiry: DeduplicationExpiry
    last_used_at_ms: int


class ProducerStatePage(Page):
    """A page of producers, sorted by name."""

    producers: list[ProducerStateBody]


def serialize_producer(producer: ProducerRecord) -> dict[str, Any]:
    return {
        "producerName": producer.name,
        "lastSequence": producer.last_sequence,
        "expiry": producer.expiry,
        "lastUsedAtMs": producer.used_at_ms,
    }
