"""Parse the topic names and transaction ids of Pulsar's clients."""

from hashlib import sha256
from typing import NamedTuple, Protocol
from uuid import UUID

from scalable.domain.errors import FeatureUnsupported, InvalidName
from scalable.domain.names import (
    MAX_NAME_LENGTH,
    SEGMENT_SCHEME,
    TOPIC_SCHEME,
    SegmentName,
    TopicName,
    segment_suffix,
    validate_part,
)
from scalable.domain.partitions import reject_partition
from scalable.wire.records.header import MAX_PRODUCER_NAME_BYTES

CLASSIC_SCHEME = "persistent://"
_KEPT_CHARACTERS = 190
_HALF = (1 << 64) - 1


class Target(NamedTuple):
    """A topic or one of its segments. A classic client sees the whole topic as one log."""

    topic: TopicName
    segment_id: int | None = None
    is_classic: bool = False


def parse_topic(text: str) -> Target:
    """Parse a name with any scheme. Raises InvalidName, InvalidRange or FeatureUnsupported."""
    if text.startswith(SEGMENT_SCHEME):
        segment = SegmentName.parse(text)
        return Target(segment.topic, segment.segment_id)
    if text.startswith(TOPIC_SCHEME):
        return Target(TopicName.parse(text))

    if text.startswith("non-persistent://"):
        raise FeatureUnsupported(feature="non-persistent topics", remedy="Use a persistent:// name.")
    reject_partition(text)
    return Target(TopicName.resolve(text.removeprefix(CLASSIC_SCHEME)), is_classic=True)


def choose_stored_name(producer: str, segment_id: int | None) -> str:
    """Return the name under which a producer is deduplicated and listed, or raise InvalidName.

    Java's dead-letter producers join several names, so a long one is shortened with its hash.
    """
    if len(producer.encode()) > MAX_PRODUCER_NAME_BYTES:
        problem = f"it has more than {MAX_PRODUCER_NAME_BYTES} bytes"
        raise InvalidName(field="producer", value=producer[:MAX_NAME_LENGTH], problem=problem)

    # Each segment's producer counts on its own, so it must not share the sequence ids of another.
    suffix = "" if segment_id is None else segment_suffix(segment_id)
    name = producer.removesuffix(suffix)
    if len(name + suffix) > MAX_NAME_LENGTH:
        name = f"{name[:_KEPT_CHARACTERS]}-{sha256(name.encode()).hexdigest()[:32]}"
    return validate_part(name + suffix, "producer")


class InTransaction(Protocol):
    txnid_least_bits: int
    txnid_most_bits: int


def transaction_id(command: InTransaction) -> UUID:
    high_half = command.txnid_most_bits & _HALF
    low_half = command.txnid_least_bits & _HALF
    return UUID(int=(high_half << 64) | low_half)
