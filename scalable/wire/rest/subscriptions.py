"""Subscriptions, their consumers and their blocked keys."""

from typing import Literal, NotRequired, TypedDict

from scalable.domain.subscription_actions import SubscriptionAction
from scalable.domain.subscriptions.blocked_keys import KeyState, WaitReason
from scalable.domain.subscriptions.pauses import WarningCode
from scalable.domain.subscriptions.pending import Bound
from scalable.domain.subscriptions.undo import SeekKind
from scalable.wire.rest.common import (
    FigureFlags,
    KeyRange,
    Leader,
    MessageId,
    MessageLabels,
    Page,
    PulsarLocation,
    SegmentState,
    SubscriptionKind,
)

SessionName = Literal["CONNECTED", "GRACE", "UNKNOWN"]


class Pause(TypedDict):
    """While it lasts, no consumer gets messages. Without `untilMs`, it lasts until someone resumes it.

    `by` is the role that chose its end.
    """

    sinceMs: int
    untilMs: int | None
    by: str


class PauseWarning(TypedDict):
    """A consequence of a pause or a rate limit, with a sentence that describes it."""

    code: WarningCode
    message: str


class PausePreview(TypedDict):
    """What a pause would cost at the current rates. A pause without an end reaches every limit.

    Clients that ignore pauses, such as Pulsar's, may hold up to `prefetchedMessages`, and would still
    process those. The number is null until every node has counted them.
    """

    warnings: list[PauseWarning]
    prefetchedMessages: int | None


class ResumePreview(TypedDict):
    """Names the pauses of other roles that a resume would end."""

    warnings: list[PauseWarning]


class SubscriptionSettings(TypedDict):
    """The settings of a subscription.

    Only its `roles` and the topic's administrators may consume or change it. `*` stands for every role with
    the consume permission. An `exclusive` STREAM subscription gives each segment to one consumer (PIP-468).
    """

    type: SubscriptionKind
    roles: list[str]
    exclusive: bool
    holdsPruning: bool
    replicated: bool
    pause: NotRequired[Pause | None]
    rateLimit: NotRequired[int | None]
    createdAtMs: int


class Subscription(SubscriptionSettings):
    """A subscription and its settings."""

    name: str


class SubscriptionList(TypedDict):
    """The subscriptions of a topic, sorted by name."""

    subscriptions: list[Subscription]


class BlockingAncestor(TypedDict):
    """An ancestor segment whose messages must be acknowledged before its descendant is delivered."""

    segmentId: int
    unackedMessages: int


class SubscriptionSegment(TypedDict):
    """A subscription's backlog in one segment, and the ancestors that block its delivery.

    `backlogSize` is an estimate in stored bytes. `unackedMessages` counts delivered, unacknowledged
    messages. It is null unless the subscription is a QUEUE. `waitsFor` lists the oldest 20 of the
    `ancestorCount` blocking ancestors, and `ancestorBacklog` counts the messages in all of them.
    """

    msgBacklog: int
    backlogSize: int
    unackedMessages: int | None
    position: int
    endOffset: int
    consumerCount: int
    waitsFor: list[BlockingAncestor]
    ancestorBacklog: int
    ancestorCount: int


class ConsumerConnection(TypedDict):
    """A consumer and the state of its session."""

    consumerName: str
    connected: bool | None
    session: SessionName
    registeredAtMs: int


class ConsumerSegments(ConsumerConnection):
    """A registered consumer, or a connected queue consumer or reader.

    `connected` is null if the topic's leader could not be reached. A `standby` consumer has no current or
    pending assignment.
    """

    standby: bool
    segmentIds: list[int]


class ConsumerStats(ConsumerSegments):
    """A consumer, its IP address, and the role that it has authenticated as. Null means unknown.

    Only a Pulsar client has a version, and a port in its address. `clientId` tells the consumers of a queue
    apart, which may share a name.
    """

    clientVersion: str | None
    address: str | None
    role: str | None
    clientId: NotRequired[str | None]


class SubscriptionStats(SubscriptionSettings, FigureFlags):
    """A subscription's backlog and consumers.

    If `backlogExact` is false, `msgBacklog` is an estimate, because the key ranges' cursors are too
    far apart to count. `backlogSize` and `unackedMessages` are totals over all segments.
    `missedMessages` counts the unacknowledged messages that were ever deleted, and `skippedMessages` those
    that a skip or a seek has passed.

    As in Pulsar, a topic's statistics also list its connected readers, as subscriptions that are not
    `durable`. The server does not know their positions, so those and their backlogs are 0.
    For an attached topic, `offsetsKnown` is false: positions, offsets, registration times and the counts of
    missed and skipped messages are then 0.
    """

    durable: bool
    offsetsKnown: NotRequired[bool]
    msgBacklog: int
    backlogExact: bool
    backlogSize: int
    unackedMessages: int | None
    missedMessages: int
    skippedMessages: int
    segments: dict[str, SubscriptionSegment]
    consumers: list[ConsumerStats]


class KeyRangeStats(KeyRange):
    """A key range's consumer and backlog. A queue's ranges are whole segments without an owner.

    It has passed `msgPending` messages of its backlog, which are held, delayed or behind a blocked key.
    `position` and `lagMs` are the offset and the age of the oldest of the others. `retainedBytes`
    is the segment's size from there on, including other keys. `waitsFor` lists the oldest 20 of the
    `ancestorCount` segments in which the same keys must drain first. `ancestorBacklog` is their backlog.
    """

    owner: str | None
    nextOwner: str | None
    msgBacklog: int
    msgPending: int
    position: int
    lagMs: int | None
    retainedBytes: int | None
    drained: bool
    waitsFor: list[int]
    ancestorCount: int
    ancestorBacklog: int


class NewSubscriptionPreview(TypedDict):
    """The type and roles that a new subscription would get. Administrators can use it without a role."""

    type: SubscriptionKind
    roles: list[str]
    warnings: list[str]


class DisconnectPreview(TypedDict):
    """What disconnecting a consumer would do. Only a queue knows the consumer's `unackedMessages`."""

    unackedMessages: int | None
    otherConsumers: int
    warnings: list[str]


class AcknowledgementWait(TypedDict):
    """Others wait until a consumer acknowledges.

    It holds `count` of their `keys`, or must finish `count` key ranges for a `handover` or a later `segment`.
    """

    consumer: str
    reason: WaitReason
    count: int


class LastMove(TypedDict):
    """A subscription's last reset, clearing or skip, which can be undone. It passed `skipped` messages."""

    kind: SeekKind
    movedAtMs: int
    skipped: NotRequired[int]


class RefusedActions(TypedDict):
    """Actions that the caller cannot take on a subscription, and why."""

    actions: list[SubscriptionAction]
    reason: str


class SubscriptionActions(TypedDict):
    """What the caller can do with a subscription. `configure` changes its other settings and its roles."""

    allowedActions: NotRequired[list[SubscriptionAction]]
    refusedActions: NotRequired[list[RefusedActions]]


class SubscriptionDetails(SubscriptionStats, SubscriptionActions):
    """A subscription and its key ranges. If `blockedLimitReached` names a limit, healthy keys wait too."""

    keyRanges: list[KeyRangeStats]
    keyRangeLimitReached: bool
    blockedKeys: int
    failingKeys: int
    blockedLimitReached: Bound | None
    acknowledgementWaits: list[AcknowledgementWait]
    lastMove: LastMove | None


class BlockedKey(TypedDict):
    """A key whose messages wait. `message` is the oldest, and `attempts` counts its failures.

    `key` has up to 1,024 characters. It is null if that message has no key, is unreadable, or is beyond what
    one request decodes. Unless `backlogExact` is true, the key has more than `msgPending` pending messages.
    """

    keyId: str
    key: str | None
    state: KeyState
    holder: str | None
    attempts: int
    lastError: str | None
    nextRetryAtMs: int | None
    message: MessageId | None
    msgPending: int
    backlogExact: bool


class BlockedKeyPage(Page):
    """A page of blocked keys, the failing ones first."""

    keys: list[BlockedKey]
    total: int


class RetriedKeys(TypedDict):
    """The number of keys whose retry delay has ended early."""

    retried: int


class AssignmentUnit(KeyRange):
    """An assigned key range. It moves to `nextOwner` when its owner has finished the messages that it has."""

    generation: int
    nextOwner: str | None


class AssignedConsumer(ConsumerSegments):
    """A consumer and its key ranges."""

    units: list[AssignmentUnit]


class Assignments(TypedDict):
    """The assignment of segments to consumers. `generation` increases with every change.

    `waitsFor` lists the oldest 20 undrained ancestors of each blocked segment.
    """

    epoch: int
    generation: int
    leader: Leader
    consumers: list[AssignedConsumer]
    waitsFor: dict[str, list[int]]


class SegmentSeekPreview(TypedDict):
    """A subscription's position and backlog in one segment, before and after a seek or skip."""

    segmentId: int
    state: SegmentState
    fromPosition: int
    toPosition: int
    backlogBefore: int
    backlogAfter: int


class SeekPreview(TypedDict):
    """The effect that a seek or skip would have.

    If messages from the requested time on have been deleted, `removedUntilMs` is when the newest of them was
    stored. `expiringMessages` counts the skipped messages that retention would delete at once, and is null if
    they could not be counted. `warnings` has both in words, and what a quota would do. The move is `harmful`,
    and should be confirmed, if messages may be deleted or producers rejected because of it.

    An attached topic's preview is `estimated`: it counts entries, and its positions are -1. Pulsar cannot
    tell how much a seek replays. `backlogAfterKnown` is then false, and `backlogAfter` leaves that out.
    """

    epoch: int
    backlogBefore: int
    backlogAfter: int
    segments: list[SegmentSeekPreview]
    removedUntilMs: int | None
    expiringMessages: int | None
    warnings: list[str]
    harmful: bool
    estimated: bool
    backlogAfterKnown: bool


class UndoPreview(SeekPreview):
    """The effect of undoing a `move`.

    `repeatedMessages` were finished, and would be delivered again. `removedMessages` were skipped, and have
    been deleted since. After acknowledgements out of order, both can be too high. `skippedMessages` are
    waiting now, and would be passed. Repeated or skipped messages make an undo `harmful` too.
    """

    move: LastMove
    repeatedMessages: int
    removedMessages: int
    skippedMessages: int


class PeekedMessage(PulsarLocation, MessageLabels):
    """A message. `value` is null or base64, and may be truncated. `sizeBytes` is the full length."""

    segmentId: int
    offset: int
    key: str | None
    value: str | None
    sizeBytes: int
    truncated: bool
    properties: dict[str, str]
    eventTimeMs: int
    publishedAtMs: int
    deliverAtMs: int


class PeekResult(TypedDict):
    """The next messages. `complete` is false if the scan reached its limit before it found enough.

    For an attached topic, only the age of the backlog is known. The messages then start at `sinceMs`, shortly
    before the oldest unacknowledged one, in its segment. Some of them may have been acknowledged.
    """

    messages: list[PeekedMessage]
    complete: bool
    sinceMs: NotRequired[int]


class Redrive(TypedDict):
    """The progress of a redrive. `skipped` counts dead letters that came from another subscription.

    Repeat the request with `beforeMs` until `remaining` is 0. This leaves out messages that fail again.
    """

    redriven: int
    skipped: int
    remaining: int
    beforeMs: int


class ReasonRedrive(TypedDict):
    """The progress of a redrive by reason. In a preview, `redriven` counts those that would be published.

    `skipped` counts this reason's dead letters that came from another subscription. `scanned` counts the dead
    letters of any reason that this request passed, and `remaining` those that are left.
    Repeat the request with `beforeMs` and any `cursor` until `remaining` is 0.
    """

    redriven: int
    skipped: int
    scanned: int
    remaining: int
    beforeMs: int
    cursor: str | None


class SelectedRedrive(TypedDict):
    """`skipped` counts the selected dead letters that an earlier redrive or the retention has passed.

    Repeat the request until `remaining` is 0.
    """

    redriven: int
    skipped: int
    remaining: int
