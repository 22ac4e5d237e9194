"""Topics, their layouts, and the operations that change them."""

from typing import Any, Literal, NotRequired, TypedDict

from scalable.domain.write_pauses import WriteWarningCode
from scalable.wire.described import PolicyOverrideJson
from scalable.wire.rest.autoscaling import Decision
from scalable.wire.rest.common import FigureFlags, HashRange, KeyRange, Page, Rates, SegmentState
from scalable.wire.rest.diagnosis import Diagnosed

RateBasis = Literal["history", "width", "unknown"]
TopicState = Literal["STEADY", "RESHAPING"]


class Segment(TypedDict):
    """A segment. While it is ACTIVE, `sealedAtEpoch` is 0 and `sealedAtMs` is -1."""

    segmentId: int
    hashRange: HashRange
    state: SegmentState
    parentIds: list[int]
    childIds: list[int]
    createdAtEpoch: int
    sealedAtEpoch: int
    createdAtMs: int
    sealedAtMs: int
    entryBucketSplits: list[int]


class Refusal(TypedDict):
    """The error that a request gets if it needs a capability that the topic lacks."""

    code: str
    reason: str
    hint: str


class Topic(TypedDict):
    """A topic's metadata, with its segments keyed by id.

    `capabilities` names what the topic can do, such as `seek`, whatever the caller's permissions are.
    `refusals` has the other capabilities, each with the reason. Only an attached topic lacks any.
    """

    name: str
    incarnation: int
    epoch: int
    revision: int
    nextSegmentId: int
    segments: dict[str, Segment]
    properties: dict[str, str]
    autoScalePolicy: PolicyOverrideJson | None
    createdAtMs: int
    capabilities: NotRequired[list[str]]
    refusals: NotRequired[dict[str, Refusal]]


class ListedStats(FigureFlags):
    """A topic's last measurement, with the total backlog and the largest lag of its subscriptions.

    It is `lagging` if one of them is. If `ratesKnown` or `lagKnown` is false, those fields are 0.
    If `lagExact` is false, the lag may be only a lower bound.
    """

    measuredAtMs: int
    msgRateIn: float
    msgRateOut: float
    ratesKnown: NotRequired[bool]
    msgBacklog: int
    lagMs: int
    lagKnown: NotRequired[bool]
    lagExact: NotRequired[bool]
    lagging: bool
    storageSize: int


class TopicSummary(Diagnosed):
    """A topic's state and key statistics.

    `retentionSeconds` is the retention in effect: -1 for forever, and null for an attached topic.
    """

    name: str
    namespace: str
    epoch: int
    activeSegments: int
    sealedSegments: int
    createdAtMs: int
    state: TopicState
    writesPaused: NotRequired[bool]
    retentionSeconds: NotRequired[int | None]
    msgRateIn: float
    properties: dict[str, str]
    lastDecision: Decision | None
    stats: ListedStats | None


class TopicSummaryPage(Page):
    """A page of topic summaries. If `totalExact` is false, at least 10,000 topics match."""

    topics: list[TopicSummary]
    total: int
    totalExact: bool


class SegmentNode(TypedDict):
    """A current or pruned segment.

    `sealedAtMs` is -1 while the segment is ACTIVE. `prunedAtMs` and `endOffset` are set once it is PRUNED.
    """

    segmentId: int
    hashRange: HashRange
    state: Literal["ACTIVE", "SEALED", "PRUNED"]
    createdAtEpoch: int
    sealedAtEpoch: int
    createdAtMs: int
    sealedAtMs: int
    prunedAtMs: int | None
    endOffset: int | None


class LineageEdge(TypedDict):
    """An edge from a sealed segment to one of its children."""

    parentId: int
    childId: int


class Lineage(TypedDict):
    """The segment DAG. `prunedTotal` counts all recorded pruned segments, including those not returned."""

    epoch: int
    nodes: list[SegmentNode]
    edges: list[LineageEdge]
    prunedTotal: int


class PrunedSegmentPage(Page):
    """A page of pruned segments, most recently pruned first."""

    segments: list[SegmentNode]
    total: int


class KeyProgress(TypedDict):
    """A subscription's progress in a segment. `position` and `owner` refer to the key's range."""

    segmentId: int
    position: int
    endOffset: int
    msgBacklog: int
    owner: str | None


class KeyLocation(TypedDict):
    """The segment that holds a key, now or at `atTimeMs`. It is null if the topic did not exist yet.

    `lineage` lists every segment that has held the key, oldest first. `subscriptions` omits pruned
    segments.
    """

    epoch: int
    hash: int
    segmentHash: int
    entryBucketHash: int
    atTimeMs: int | None
    segment: SegmentNode | None
    entryBucket: int | None
    lineage: list[SegmentNode]
    subscriptions: dict[str, list[KeyProgress]]


class PlannedSegment(TypedDict):
    """A segment that the change would create. Its id will differ if another change comes first."""

    segmentId: int
    hashRange: HashRange
    entryBucketSplits: list[int]
    estimatedRates: Rates | None


class Reassignment(KeyRange):
    """A key range that would move to another consumer."""

    fromConsumer: str | None
    toConsumer: str


class LayoutChangePreview(TypedDict):
    """The effect that a split, merge or rebucket would have.

    `ratesBy` says whether the children's rates are estimated from load history or from range width.
    `moves` lists the reassignments that follow once the parents are drained, for up to 100 subscriptions.
    """

    epoch: int
    kind: Literal["SPLIT", "MERGE", "REBUCKET"]
    parentIds: list[int]
    children: list[PlannedSegment]
    ratesBy: RateBasis
    moves: dict[str, list[Reassignment]]
    subscriptionsTotal: int


class Operation(TypedDict):
    """A split, merge or rebucket, with its plan, phase and outcome."""

    operationId: str
    kind: Literal["SPLIT", "MERGE", "REBUCKET"]
    topic: str
    phase: str
    outcome: Literal["SUCCEEDED", "ABORTED", "FAILED"] | None
    plan: dict[str, Any]
    actor: str
    reason: str
    createdAtMs: int
    finishedAtMs: int | None
    timings: dict[str, Any]
    error: dict[str, Any] | None
    epoch: int | None
    attempts: int


class SplitObstacle(TypedDict):
    """Something that prevents a split, in words.

    `guard` is set if it is one of the autoscaler's guards, and `untilMs` if it ends by itself.
    """

    text: str
    guard: str | None
    untilMs: int | None


class SegmentExplanation(TypedDict):
    """Why a segment was sealed, or what prevents its split.

    `operation` sealed the segment or is about to, and names the actor. It is null for a sealed segment if no
    such operation is recorded. `reason` is the measurement on which the autoscaler acted. It is null for a
    manual change, and for one that version 0.4 requested.

    `obstacles` is null unless the segment is active and has no such operation. If it is empty, the
    autoscaler's next evaluation splits the segment.
    """

    segmentId: int
    operation: Operation | None
    reason: str | None
    obstacles: list[SplitObstacle] | None


class OperationPage(Page):
    """A page of operations, newest first."""

    operations: list[Operation]


class WritePause(TypedDict):
    """While it lasts, no node stores a message of `role`, which is `*` for everybody.

    Without `untilMs`, it lasts until someone resumes the writes. `by` is the role that chose its end.
    """

    role: str
    sinceMs: int
    untilMs: int | None
    by: str
    reason: str


class WritePauseList(TypedDict):
    """The pauses of a topic's writes, by role."""

    pauses: list[WritePause]


class WritePauseWarning(TypedDict):
    """A consequence of a pause of writes, with a sentence that describes it."""

    code: WriteWarningCode
    message: str


class WritePausePreview(TypedDict):
    """What a pause of writes would affect. `writers` are the roles that have recently written."""

    warnings: list[WritePauseWarning]
    writers: list[str]
