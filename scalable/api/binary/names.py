"""Parse the topic names and transaction ids of Pulsar's clients."""

import re
from typing import NamedTuple, Protocol
from uuid import UUID

from scalable.domain.errors import FeatureUnsupported
from scalable.domain.names import SEGMENT_SCHEME, TOPIC_SCHEME, SegmentName, TopicName

CLASSIC_SCHEME = "persistent://"
_PARTITION = re.compile(r"-partition-\d+\Z")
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
    if _PARTITION.search(text):
        remedy = "Use the topic's name without -partition-N. The topic scales without partitions."
        raise FeatureUnsupported(feature="partitions", remedy=remedy)
    return Target(TopicName.resolve(text.removeprefix(CLASSIC_SCHEME)), is_classic=True)


class InTransaction(Protocol):
    txnid_least_bits: int
    txnid_most_bits: int


def transaction_id(command: InTransaction) -> UUID:
    return UUID(int=(command.txnid_most_bits & _HALF) << 64 | command.txnid_least_bits & _HALF)
