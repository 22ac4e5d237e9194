"""Published, browsed and traced messages, and positions in a topic."""

from typing import Literal, NotRequired, TypedDict

from scalable.domain.producers import DeduplicationExpiry
from scalable.domain.trace import MessageState
from scalable.wire.rest.common import (
    HashRange,
    MessageId,
    MessageLabels,
    Page,
    PulsarLocation,
    SegmentState,
    SubscriptionKind,
)


class PublishedId(MessageId, PulsarLocation):
    """The location of a message that was just stored."""


class Published(TypedDict):
    """The locations of the stored messages, in request order."""

    messageIds: list[PublishedId]


class MessageValue(TypedDict, total=False):
    """A payload. It has `value` if it is UTF-8 text or null, and `valueBase64` otherwise."""

    value: str | None
    valueBase64: str


class BrowsedMessage(MessageId, PulsarLocation, MessageValue, MessageLabels):
    """A message. It has `value` if it is UTF-8 text or null, and `valueBase64` otherwise.

    `sizeBytes` is the length of the value before truncation. With `decode`, `decoded` is the whole value as
    text, after gzip and its schema. It is null if neither applies, or for the reason in `decodingProblem`.
    A copy that a redrive stored for one subscription has its name in `redrivenFor`.
    """

    key: str | None
    sizeBytes: int
    truncated: bool
    properties: dict[str, str]
    eventTimeMs: int
    publishedAtMs: int
    storedAtMs: int
    deliverAtMs: int
    decoded: NotRequired[str | None]
    decodingProblem: NotRequired[str | None]
    redrivenFor: NotRequired[str]


class MessagePage(TypedDict):
    """A page of messages, which can be short or empty even if `hasMore` is true.

    `cursor` continues after this page. `tailCursor` reads the messages stored after this request. `skipped`
    is true if messages may be missing because they are corrupt or were deleted during the scan.

    `scanned` counts the messages that this request passed, and `remaining` those that are left. `undecoded`
    counts those that did not match a search, but whose values are encrypted, binary, too large or malformed.
    Pulsar cannot count messages, so for an attached topic `remainingExact` is false, and `remaining` 0 or 1.

    Up to `heldBack` further messages are hidden, because they belong to an open transaction or follow one.
    `handled` says which dead letters of this page were redriven or discarded, by `SEGMENT_ID:OFFSET`.
    """

    messages: list[BrowsedMessage]
    cursor: str
    tailCursor: str
    hasMore: bool
    skipped: bool
    scanned: int
    remaining: int
    remainingExact: NotRequired[bool]
    heldBack: NotRequired[int]
    handled: NotRequired[dict[str, Literal["redriven", "discarded"]]]
    undecoded: int


class MaskedMessage(TypedDict):
    """The visible parts of a message. `key` is absent if it is hidden.

    `value` is JSON text. It is `{}` if no field is visible, and also if the value cannot be decoded.
    `storedAtMs` is rounded down to the second.
    """

    id: str
    storedAtMs: int
    key: NotRequired[str | None]
    value: str
    properties: dict[str, str]


class MaskedPage(TypedDict):
    """Like `MessagePage`. The messages of one second are sorted by their visible parts.

    No message shows more than `visibleFields`. A caller with the read permission who asks for an `id` also
    gets that message's `position`.
    """

    messages: list[MaskedMessage]
    visibleFields: list[str]
    cursor: str
    tailCursor: str
    hasMore: bool
    skipped: bool
    scanned: int
    remaining: int
    undecoded: int
    heldBack: int
    position: NotRequired[MessageId]


class FailedMessage(MessageId):
    """A dead letter. `reason` is null if it has none."""

    storedAtMs: int
    reason: str | None


class FailureReason(TypedDict):
    """The dead letters whose reasons differ only in ids, numbers and times, which `reason` shows as `*`.

    Those without a reason have `(no reason)`. `messages` includes those that have been `redriven` or
    `discarded`.
    """

    reason: str
    messages: int
    redriven: int
    discarded: int
    newest: FailedMessage


class FailureReasonPage(TypedDict):
    """The reasons in one page of dead letters, most frequent first. Add up the pages for the whole topic.

    The other fields are those of `MessagePage`.
    """

    reasons: list[FailureReason]
    cursor: str
    hasMore: bool
    skipped: bool
    scanned: int
    remaining: int


class Discard(TypedDict):
    """The progress of a discard. In a preview, `discarded` counts the dead letters that it would give up.

    With a reason, `remaining` counts the dead letters that are left to search. Repeat the request with
    `beforeMs` and `cursor` until it is 0.
    """

    discarded: int
    remaining: int
    beforeMs: int
    cursor: str | None


class SelectedDiscard(TypedDict):
    """`skipped` counts the dead letters that had already been redriven, discarded or deleted."""

    discarded: int
    skipped: int


class DeadLetterId(MessageId):
    """The location of a dead letter."""

    topic: str


class TracedDelivery(TypedDict):
    """A message's state in one subscription.

    `deliveries` counts a queue's attempts or a stream worker's failures while the message is unacknowledged.
    `consumer` has the message or its key. `dueAtMs` is the end of a claim or a delay.
    `transactionId` wrote the message, blocks it or will acknowledge it.
    """

    state: MessageState
    deliveries: int
    consumer: str | None
    dueAtMs: int | None
    transactionId: str | None
    deadLetter: DeadLetterId | None


class TracedMessage(BrowsedMessage):
    """A message and its state by subscription. Unless it is `committed`, it has no value or properties."""

    outcome: Literal["committed", "open", "aborted"]
    subscriptions: dict[str, TracedDelivery]


class TracedSegment(TypedDict):
    """A segment that holds or held a key."""

    segmentId: int
    state: SegmentState
    hashRange: HashRange
    createdAtMs: int
    sealedAtMs: int | None


class TracedSubscription(TypedDict):
    """A subscription. Unless `deadLettersChecked`, an acknowledged message may be a dead letter.

    The check covers the request's `deadLetterTopic`, or else the queue's default one.
    """

    name: str
    type: SubscriptionKind
    deadLettersChecked: bool


class KeyTrace(TypedDict):
    """A page of a key's messages. `path` has the key's retained segments, oldest first.

    `omittedSubscriptions` counts those beyond the first 100. The other fields are those of `MessagePage`.
    """

    path: list[TracedSegment]
    subscriptions: list[TracedSubscription]
    omittedSubscriptions: int
    messages: list[TracedMessage]
    cursor: str
    hasMore: bool
    skipped: bool
    scanned: int
    remaining: int


class HotKey(TypedDict):
    """A key's fraction of the sampled messages and of their bytes. Null stands for messages without a key."""

    key: str | None
    messages: int
    share: float
    byteShare: float


class HotKeys(TypedDict):
    """A segment's busiest keys, by the larger of their shares in its newest messages.

    The sampled messages were stored from `fromMs` to `toMs`. Both are null if the segment is empty.
    """

    segmentId: int
    keys: list[HotKey]
    sampledMessages: int
    fromMs: int | None
    toMs: int | None


class SkippedBatch(TypedDict):
    """A batch that readers now pass. It has `count` messages from `offset` onward."""

    segmentId: int
    offset: int
    count: int
    problem: str


class SegmentLoss(TypedDict):
    """A segment's lost batches. They lie from `firstOffset` up to `endOffset`, possibly among intact ones."""

    segmentId: int
    batches: int
    messages: int
    firstOffset: int
    endOffset: int


class LostBatches(TypedDict):
    """Batches whose payloads Pulsar has lost.

    Unless `nextSegmentId` is null, the request ran out of time. Repeat it with that id as `fromSegmentId`.
    """

    segments: list[SegmentLoss]
    nextSegmentId: int | None


class ProducerState(TypedDict):
    """A producer's deduplication state. `lastUsedAtMs` can lag its last message by 10 seconds.

    `role` is null for state that is older than the separation by role.
    """

    producerName: str
    role: str | None
    lastSequence: int
    expiry: DeduplicationExpiry
    lastUsedAtMs: int


class ProducerStatePage(Page):
    """A page of producers, sorted by name and role."""

    producers: list[ProducerState]


class SegmentPosition(TypedDict):
    """A segment's offsets, state, parents and children."""

    startOffset: int
    stableOffset: int
    endOffset: int
    state: SegmentState
    terminated: bool
    parentIds: list[int]
    childIds: list[int]


class TopicPositions(TypedDict):
    """The offsets of segments, keyed by segment id.

    `segmentCount` includes the retained segments that the request left out.
    """

    incarnation: int
    epoch: int
    timeline: int
    segmentCount: int
    segments: dict[str, SegmentPosition]


class Checkpoint(TypedDict):
    """The next offset to read, by segment id. `timeline` and `restored` are omitted if they are 0."""

    incarnation: int
    positions: dict[str, int]
    timeline: NotRequired[int]
    restored: NotRequired[int]


class OldestUnread(TypedDict):
    """When the oldest message after a checkpoint was stored, or null if there is none.

    It can belong to an open transaction. `nowMs` is the database's time just before the search.
    `producersClosed` is true if all that had written to the topic by then are known to have nothing left to
    send.
    """

    storedAtMs: int | None
    nowMs: int
    producersClosed: bool


class RetentionHold(TypedDict):
    """The subscription's position, and the given segments whose unread messages had already been deleted."""

    checkpoint: Checkpoint
    skippedSegmentIds: list[int]
