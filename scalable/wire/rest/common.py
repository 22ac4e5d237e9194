"""The types that responses of several subjects share."""

from typing import Any, Literal, NotRequired, TypedDict

SegmentState = Literal["ACTIVE", "SEALED"]
SubscriptionKind = Literal["STREAM", "QUEUE", "CHECKPOINT"]


class Error(TypedDict):
    """An error. `code` is stable, `fields` has the details, and `hint` suggests a remedy."""

    reason: str
    code: str
    fields: dict[str, Any]
    hint: str


class HashRange(TypedDict):
    """A range of 16-bit hashes, inclusive at both ends."""

    start: int
    end: int


class Page(TypedDict):
    """Base class of paginated responses. `nextOffset` is null on the last page."""

    nextOffset: int | None


class Rates(TypedDict):
    """Rates in messages and bytes per second."""

    msgRateIn: float
    bytesRateIn: float
    msgRateOut: float
    bytesRateOut: float


class KeyRange(TypedDict):
    """The messages of a segment whose bucket hashes, the low 16 bits of the key hash, are within `hashes`."""

    segmentId: int
    hashes: HashRange


class Leader(TypedDict):
    """The topic's leader and its term. `url` is null if the topic has no leader."""

    term: int
    url: str | None


class MessageId(TypedDict):
    """The location of a stored message."""

    segmentId: int
    offset: int


class PulsarLocation(TypedDict, total=False):
    """An attached topic's message has the `offset` -1, and a `pulsarId` of the form `ledger:entry:index`."""

    pulsarId: str


class MessageLabels(TypedDict):
    """A message's Pulsar producer, and the version of its schema. An `encrypted` value is ciphertext."""

    producerName: str | None
    schemaVersion: int | None
    encrypted: bool


class FigureFlags(TypedDict):
    """How to read the figures of attached Pulsar topics. For others, only `backlogKnown` is true.

    With `backlogInEntries`, a backlog counts entries, each of which can be a batch of messages. If a topic
    is `stale`, its figures are null, or the last known ones where null is not allowed. Unless `backlogKnown`,
    a subscription lacks a cursor: its backlog is null, or only a lower bound where null is not allowed.
    In a sum over topics, each of these applies if it applies to any of them.
    """

    backlogInEntries: NotRequired[bool]
    backlogKnown: NotRequired[bool]
    stale: NotRequired[bool]
