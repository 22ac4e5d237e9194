"""The JSON responses of the REST API. The server, the OpenAPI schema and `Admin` all use these types.

Keys that end in `AtMs` hold Unix time in milliseconds, and null is None. A newer server may add keys.
"""

from typing import Any, Literal, NotRequired, TypedDict

from scalable.domain.attached import Mode
from scalable.domain.diagnosis import ProblemKind, Severity
from scalable.domain.migration import SubscriptionMode, WarningKind
from scalable.domain.producers import DeduplicationExpiry
from scalable.domain.quotas import QuotaAction, QuotaLimit
from scalable.domain.reports import Cause
from scalable.domain.storage import StorageBackend, StorageSource
from scalable.domain.subscriptions.blocked_keys import KeyState, WaitReason
from scalable.domain.subscriptions.jobs import Engine
from scalable.domain.subscriptions.pending import Bound
from scalable.domain.trace import MessageState
from scalable.domain.transactions import AbortReason, TransactionState
from scalable.domain.webhooks import DeliveryState, EventType, Format

Action = Literal["produce", "consume", "read", "lookup", "admin", "replicate", "metrics"]
ClusterState = Literal["CONNECTING", "CONNECTED", "STALE", "DETACHING"]
ComponentKind = Literal[
    "node",
    "worker",
    "beat",
    "autoscaler",
    "diagnosis",
    "task",
    "spark",
    "postgres",
    "valkey",
    "pulsar",
    "disk",
]
ComponentStatus = Literal["healthy", "starting", "stalled", "down", "paused", "failing", "full", "saturated"]
LinkState = Literal["replicating", "unreachable", "stopped", "waiting", "paused", "gap"]
MappingKind = Literal["group", "certificate", "token"]
ProcessKind = Literal["node", "worker", "beat", "replicator", "spark", "postgres", "valkey", "pulsar"]
RateBasis = Literal["history", "width", "unknown"]
SegmentState = Literal["ACTIVE", "SEALED"]
SessionName = Literal["CONNECTED", "GRACE", "UNKNOWN"]
SubscriptionKind = Literal["STREAM", "QUEUE", "CHECKPOINT"]
TopicState = Literal["STEADY", "RESHAPING"]


# Shared types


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


# Problems


class Problem(TypedDict):
    """Something that needs attention, with a sentence that describes it and one that says what to do.

    `resource` is the affected topic, namespace or tenant, and is empty for a service. `details` has a `cause`
    and the measured values. `id` stays the same while the problem lasts. It is null for a service that has
    only just failed.
    """

    id: int | None
    kind: ProblemKind
    severity: Severity
    summary: str
    fix: str
    startedAtMs: int
    resource: str
    topic: str | None
    subscription: str | None
    details: dict[str, Any]


class Diagnosis(Page):
    """A page of problems: failed services, and then the most urgent. `counts` has the totals by kind.

    If `stale` is true, topics have not been diagnosed since `checkedAtMs`, and `status` is not `healthy`.
    """

    status: Literal["healthy", "starting", "warning", "critical"]
    stale: bool
    checkedAtMs: int | None
    counts: dict[str, int]
    problems: list[Problem]
    total: int


class Diagnosed(TypedDict):
    """The most urgent `problem` and its kind. Without one, a stale diagnosis gives the status `unknown`."""

    status: Literal["healthy", "unknown", ProblemKind]
    problem: Problem | None


class Thresholds(TypedDict, total=False):
    """The values at which problems start. -1 means off."""

    lagSeconds: int
    blockedSeconds: int
    overloadSeconds: int
    deadLetters: int
    quotaPercent: int
    replicationLagSeconds: int


class ThresholdSettings(TypedDict):
    """The thresholds that a topic or namespace sets, those that a topic's namespace sets, and the result."""

    thresholds: Thresholds
    inherited: Thresholds
    effective: Thresholds


# Autoscaling


class Decision(TypedDict):
    """A logged autoscale decision. `explanation` has its measurements, its guards and a `summary`."""

    id: int
    atMs: int
    action: str | None
    rule: str
    segmentIds: list[int]
    explanation: dict[str, Any]
    operationId: str | None


class DecisionPage(Page):
    """A page of autoscale decisions, newest first."""

    decisions: list[Decision]


class EffectivePolicy(TypedDict):
    """The effective policy, the source of each field, and any constraints that it violates."""

    policy: dict[str, Any]
    sources: dict[str, str]
    violations: list[str]


class DecisionPreview(TypedDict):
    """The decision that the autoscaler would make now, and the policy that it used."""

    decision: dict[str, Any]
    policy: EffectivePolicy


class TopicDecision(Decision):
    """A logged autoscale decision and its topic."""

    topic: str


class TopicDecisionPage(Page):
    """A page of autoscale decisions across topics, newest first."""

    decisions: list[TopicDecision]


class ScalingWindow(TypedDict):
    """A schedule that raises the minimum segment count. `description` puts `cron` into words.

    `scope` is the namespace or topic that defines it, or null for the server's default. `id` changes with
    every edit. `enabled` is false if that scope has autoscaling off. The openings are those of `cron`, so
    the last one can precede the window's creation.
    """

    id: str
    scope: str | None
    name: str
    cron: str
    timeZone: str
    durationSeconds: int
    minSegments: int
    description: str
    enabled: bool
    open: bool
    lastOpeningMs: int | None
    nextOpeningMs: int | None


class ScalingWindowPage(Page):
    """A page of scaling windows: the server's, then those of namespaces, then those of topics."""

    windows: list[ScalingWindow]


class Annotation(TypedDict):
    """A period in a topic's history, or an instant if `toMs` is null. A period in progress ends now.

    Where a time range has too many layout changes to list, one period stands for `count` of the same kind.
    """

    kind: Literal["SPLIT", "MERGE", "REBUCKET", "POLICY", "WINDOW", "NO_AUTOSCALING", "LIMITED_AUTOSCALING"]
    fromMs: int
    toMs: int | None
    text: str
    count: NotRequired[int]


class Annotations(TypedDict):
    """Up to 500 annotations, oldest first. If `truncated` is true, some may be missing."""

    annotations: list[Annotation]
    truncated: bool


class PolicyRun(TypedDict):
    """A policy's segment count and busiest segment at each step. Rates are in messages per second.

    `splitThreshold` is the incoming rate at which a segment reaches the first of the policy's split
    thresholds. `overloadedMs` is the time for which a segment was above it.
    """

    segments: list[int]
    busiestMsgRateIn: list[float]
    splitThreshold: float
    meanSegments: float
    overloadedMs: int
    splits: int
    merges: int


class Simulation(TypedDict):
    """Two policies on the recorded load. Each list has the maximum of every `stepMs` since `fromMs`.

    `actual` is what really happened, measured against the current policy's threshold.
    """

    fromMs: int
    stepMs: int
    msgRateIn: list[float]
    actual: PolicyRun
    current: PolicyRun
    proposed: PolicyRun


# Topics and their layouts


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


class Topic(TypedDict):
    """A topic's metadata, with its segments keyed by id."""

    name: str
    incarnation: int
    epoch: int
    revision: int
    nextSegmentId: int
    segments: dict[str, Segment]
    properties: dict[str, str]
    autoScalePolicy: dict[str, Any] | None
    createdAtMs: int


class ListedStats(TypedDict):
    """A topic's last measurement, with the total backlog and the largest lag of its subscriptions."""

    measuredAtMs: int
    msgRateIn: float
    msgRateOut: float
    msgBacklog: int
    lagMs: int
    lagging: bool
    storageSize: int


class TopicSummary(Diagnosed):
    """A topic's state and key statistics."""

    name: str
    namespace: str
    epoch: int
    activeSegments: int
    sealedSegments: int
    createdAtMs: int
    state: TopicState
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


class Rates(TypedDict):
    """Rates in messages and bytes per second."""

    msgRateIn: float
    bytesRateIn: float
    msgRateOut: float
    bytesRateOut: float


class PlannedSegment(TypedDict):
    """A segment that the change would create. Its id will differ if another change comes first."""

    segmentId: int
    hashRange: HashRange
    entryBucketSplits: list[int]
    estimatedRates: Rates | None


class KeyRange(TypedDict):
    """The messages of a segment whose bucket hashes, the low 16 bits of the key hash, are within `hashes`."""

    segmentId: int
    hashes: HashRange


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


class OperationPage(Page):
    """A page of operations, newest first."""

    operations: list[Operation]


# Settings


class EffectiveValue(TypedDict):
    """The value in effect, in seconds, and the level that sets it."""

    value: float
    source: Literal["topic", "namespace", "default"]


class RetentionSetting(TypedDict):
    """The retention set at this level (null if inherited) and the value in effect."""

    retentionSeconds: int | None
    effective: EffectiveValue


class SessionGraceSetting(TypedDict):
    """The session grace set at this level (null if inherited) and the value in effect."""

    sessionGraceSeconds: float | None
    effective: EffectiveValue


class StoragePolicy(TypedDict):
    """The backend for new batches, the level that selects it, and the retained bytes in each backend."""

    backend: StorageBackend
    source: StorageSource
    pulsarConfigured: bool
    postgresBytes: int
    pulsarBytes: int


class Quota(TypedDict, total=False):
    """The limits that a topic sets. A missing key is inherited, and -1 means no limit."""

    storageBytes: int | None
    backlogBytes: int | None
    action: QuotaAction | None
    messageTtlSeconds: int | None
    subscriptionExpirySeconds: int | None


class NamespaceQuota(Quota, total=False):
    """The default limits of each topic. `totalStorageBytes` limits all topics together."""

    totalStorageBytes: int | None


class EffectiveQuota(TypedDict):
    """The limits in effect. Null means no limit."""

    storageBytes: int | None
    backlogBytes: int | None
    action: QuotaAction
    messageTtlSeconds: int | None
    subscriptionExpirySeconds: int | None
    totalStorageBytes: int | None


class SubscriptionUsage(TypedDict):
    """The backlog that counts towards the quota, and the messages deleted before they were acknowledged."""

    backlogBytes: int
    missedMessages: int


class TopicUsage(TypedDict):
    """A topic's size and largest backlog, and the counts of what its limits have deleted."""

    storageBytes: int
    backlogBytes: int
    droppedMessages: int
    expiredMessages: int
    trimmedMessages: int
    expiredSubscriptions: int
    subscriptions: dict[str, SubscriptionUsage]


class NamespaceUsage(TypedDict):
    """The size of a namespace and of its 20 largest topics, in bytes."""

    storageBytes: int
    largestTopics: dict[str, int]


class QuotaStatus(TypedDict):
    """A topic's own and effective limits, its usage, and the limits that now reject producers."""

    quota: Quota
    effective: EffectiveQuota
    usage: TopicUsage
    blockedBy: list[QuotaLimit]


class NamespaceQuotaStatus(TypedDict):
    """A namespace's limits, its usage, and the limits that now reject all its producers."""

    quota: NamespaceQuota
    usage: NamespaceUsage
    blockedBy: list[QuotaLimit]


class LimitUse(TypedDict):
    """A limit and its use. `limit` is null if there is none, and `isDefault` is false if it was set here.

    The use of a limit that applies per node is that of the busiest node.
    """

    limit: int | None
    used: int
    isDefault: bool


class Limits(TypedDict):
    """The limits of a tenant or namespace, by name."""

    limits: dict[str, LimitUse]


# Load


class Loads(TypedDict):
    """Rates by segment id, as of the pipeline's watermark. `known` is false if the watermark is stale."""

    watermarkMs: int | None
    known: bool
    segments: dict[str, dict[str, float]]


class LoadRollup(Rates):
    """Mean and peak incoming messages per second, for each 1/32 of a segment's hash range.

    The rollup covers `spanMs` from `minuteMs`. The mean is taken over the `observedMs` that have data.
    The four rates are means for the whole segment.
    """

    segmentId: int
    minuteMs: int
    spanMs: int
    observedMs: int
    mean: list[float]
    max: list[float]


class LoadHistory(TypedDict):
    """Load rollups, oldest first."""

    rollups: list[LoadRollup]


class ReporterLease(TypedDict):
    """The active load reporter. `token` increases whenever another one takes over."""

    holder: str
    token: int


class ReportOutcome(TypedDict):
    """The number of entries that were written, were unchanged, or named an unknown segment."""

    written: int
    unchanged: int
    unknown: int


# Subscriptions and topic statistics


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
    """A consumer and its IP address. Only a Pulsar client has a version, and a port in its address."""

    clientVersion: str | None
    address: str | None


class SubscriptionStats(SubscriptionSettings):
    """A subscription's backlog and consumers.

    If `backlogExact` is false, `msgBacklog` is an estimate, because the key ranges' cursors are too
    far apart to count. `backlogSize` and `unackedMessages` are totals over all segments.
    `missedMessages` counts the unacknowledged messages that were ever deleted, and `skippedMessages` those
    that a skip or a seek has passed.

    As in Pulsar, a topic's statistics also list its connected readers, as subscriptions that are not
    `durable`. The server does not know their positions, so those and their backlogs are 0.
    """

    durable: bool
    msgBacklog: int
    backlogExact: bool
    backlogSize: int
    unackedMessages: int | None
    missedMessages: int
    skippedMessages: int
    segments: dict[str, SubscriptionSegment]
    consumers: list[ConsumerStats]


class Leader(TypedDict):
    """The topic's leader and its term. `url` is null if the topic has no leader."""

    term: int
    url: str | None


class LayoutSegmentLoad(TypedDict):
    """A segment's reported rates per second. `ageSeconds` is the time since they last changed materially."""

    msgRateIn: float
    byteRateIn: float
    msgRateOut: float
    byteRateOut: float
    ageSeconds: float


class LayoutSegment(TypedDict):
    """A segment in the layout. `storageSize` is in bytes. `nodeUrl` serves its stream reads.

    `ownerBroker` is Pulsar's name for `nodeUrl`. The times are in ISO 8601 format.
    """

    name: str
    state: SegmentState
    terminated: bool
    createdAt: str
    sealedAt: str | None
    ownerBroker: str | None
    parentIds: list[int]
    childIds: list[int]
    entryBuckets: int
    nodeUrl: str | None
    storageSize: int
    load: LayoutSegmentLoad | None


class LastOperation(TypedDict):
    """The newest split, merge or rebucket, in Pulsar's terms. `segmentIds` are its parents."""

    operation: str
    trigger: Literal["manual", "auto"]
    status: Literal["running", "success", "failure"]
    segmentIds: list[int]
    error: str | None


class AutoScaleStats(EffectivePolicy):
    """The effective policy, and the time of the last layout change of each kind in ISO 8601 format."""

    lastSplitAt: str | None
    lastMergeAt: str | None
    lastRebucketAt: str | None


class Layout(TypedDict):
    """The current layout, with its segments keyed by id."""

    epoch: int
    lastOperation: LastOperation | None
    segments: dict[str, LayoutSegment]


class ProducerStats(TypedDict):
    """A producer that sets sequence ids, or a connected Pulsar producer, and its last stored sequence id.

    A V5 producer counts in each segment, so this is its highest id. It is -1 if none is stored.
    """

    producerName: str
    lastSequence: int
    clientVersion: NotRequired[str]
    address: NotRequired[str]


class ConnectedProducer(TypedDict):
    """A producer that is connected to any node. Only a Pulsar client has a version and an address."""

    producerName: str
    connectedAtMs: int
    clientVersion: str | None
    address: str | None


class TopicStats(TypedDict):
    """A topic's layout, rates, sizes in bytes and subscriptions (PIP-483, ScalableTopicStats).

    `backlogSize` is the sum of each segment's largest backlog. `producers`, `connectedProducers` and the
    queue consumers are each limited to the first 1,000 by name. `controllerBroker` is the leader's URL.
    `loadKnown` is false if the rates are stale.
    """

    layout: Layout
    controllerBroker: str | None
    autoScale: AutoScaleStats
    loadKnown: bool
    msgRateIn: float
    byteRateIn: float
    msgRateOut: float
    byteRateOut: float
    averageMsgSize: float
    storageSize: int
    backlogSize: int
    producers: list[ProducerStats]
    connectedProducers: list[ConnectedProducer]
    subscriptions: dict[str, SubscriptionStats]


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


class AcknowledgementWait(TypedDict):
    """Others wait until a consumer acknowledges.

    It holds `count` of their `keys`, or must finish `count` key ranges for a `handover` or a later `segment`.
    """

    consumer: str
    reason: WaitReason
    count: int


class SubscriptionDetails(SubscriptionStats):
    """A subscription and its key ranges. If `blockedLimitReached` names a limit, healthy keys wait too."""

    keyRanges: list[KeyRangeStats]
    keyRangeLimitReached: bool
    blockedKeys: int
    failingKeys: int
    blockedLimitReached: Bound | None
    acknowledgementWaits: list[AcknowledgementWait]


class MessageId(TypedDict):
    """The location of a stored message."""

    segmentId: int
    offset: int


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
    """The effect that a seek or skip would have."""

    epoch: int
    backlogBefore: int
    backlogAfter: int
    segments: list[SegmentSeekPreview]


class MessageLabels(TypedDict):
    """A message's Pulsar producer, and the version of its schema. An `encrypted` value is ciphertext."""

    producerName: str | None
    schemaVersion: int | None
    encrypted: bool


class PeekedMessage(MessageLabels):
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
    """The next messages. `complete` is false if the scan reached its limit before it found enough."""

    messages: list[PeekedMessage]
    complete: bool


class Redrive(TypedDict):
    """The progress of a redrive. `skipped` counts dead letters that came from another subscription.

    Repeat the request with `beforeMs` until `remaining` is 0. This leaves out messages that fail again.
    """

    redriven: int
    skipped: int
    remaining: int
    beforeMs: int


class SelectedRedrive(TypedDict):
    """`skipped` counts the selected dead letters that an earlier redrive or the retention has passed.

    Repeat the request until `remaining` is 0.
    """

    redriven: int
    skipped: int
    remaining: int


# Segment statistics


class SegmentConsumer(TypedDict):
    """The owner of a segment or of one of its entry buckets, or a connected queue consumer."""

    consumerName: str


class SegmentProducer(TypedDict):
    """A connected producer of Pulsar's V5 client, which opens one for each segment."""

    producerName: str


class SegmentSubscriptionStats(TypedDict):
    """A subscription's state in one segment. `consumers` are those that read the segment."""

    type: SubscriptionKind
    msgBacklog: int
    backlogExact: bool
    backlogSize: int
    position: int
    endOffset: int
    consumers: list[SegmentConsumer]


class SegmentStats(TypedDict):
    """A segment's hash range, offsets, size in bytes, load and subscriptions.

    The rates come from the last load report. `loadKnown` is false if that report is stale or missing.
    `nodeUrl`, or `ownerBroker` in Pulsar's terms, is the node that serves the segment's stream reads.
    """

    name: str
    segmentId: int
    hashRange: HashRange
    state: SegmentState
    terminated: bool
    startOffset: int
    stableOffset: int
    endOffset: int
    topicCreationTimeMs: int
    storageSize: int
    backlogSize: int
    msgRateIn: float
    byteRateIn: float
    msgRateOut: float
    byteRateOut: float
    averageMsgSize: float
    loadKnown: bool
    loadModifiedAtMs: int
    nodeUrl: str | None
    ownerBroker: str | None
    producers: list[SegmentProducer]
    subscriptions: dict[str, SegmentSubscriptionStats]


class LoadMapRow(TypedDict):
    """The highest ratio of a rate to its split threshold in each step, or null without recorded traffic."""

    hashRange: HashRange
    fromMs: int
    toMs: int
    ratios: list[float | None]


class LoadMap(TypedDict):
    """Load in steps of `stepMs` from `fromMs`. Narrow segments share a row, which shows the hottest."""

    fromMs: int
    toMs: int
    stepMs: int
    watermarkMs: int | None
    rows: list[LoadMapRow]


class SplitPoints(TypedDict):
    """Boundaries that divide a segment's recent incoming messages equally, or its width if it had none."""

    boundaries: list[int]
    basis: Literal["history", "width"]


class SegmentBacklogSummary(TypedDict):
    """A segment's largest backlog and first three consumers.

    It is `blocked` if a subscription waits for its ancestors, and `blocking` if messages of its descendants
    wait for it.
    """

    segmentId: int
    msgBacklog: int
    storageSize: int
    nodeUrl: str | None
    blocked: bool
    blocking: bool
    consumers: list[str]
    consumerCount: int


class SubscriptionBacklog(TypedDict):
    """A subscription's backlog in one segment, and in all the ancestors that must drain first.

    `waitsFor` lists the oldest 20 of them. `lagging` and `clearsInSeconds` describe the whole subscription,
    as in `SubscriptionSummary`.
    """

    name: str
    msgBacklog: int
    consumers: list[str]
    waitsFor: list[int]
    ancestorBacklog: int
    ancestorCount: int
    lagging: bool
    clearsInSeconds: int | None


class Backlogs(TypedDict):
    """One summary per segment, and the subscriptions of the selected segment.

    `storageSize` is the topic's, and `totals` has each subscription's whole backlog, from the same snapshot.
    """

    storageSize: int
    totals: dict[str, int]
    segments: list[SegmentBacklogSummary]
    subscriptions: list[SubscriptionBacklog]


# Summaries and history


class StreamJob(TypedDict):
    """The job that holds a subscription. It is `running` if it was seen in the last minute.

    A scheduled job that has completed its run is `finished` instead, until the next one starts.
    `intervalMs` is the time between its triggers or checkpoints.
    """

    engine: Engine
    lastSeenAtMs: int
    intervalMs: int
    running: bool
    finished: NotRequired[bool]


class SubscriptionSummary(Diagnosed):
    """A subscription. `lagMs` is the age of its oldest unacknowledged message.

    It is `lagging` from its topic's threshold, plus two intervals of a running `job`.
    The stats are null until the first measurement.
    `suggestedConsumers` would handle the incoming rate and clear the backlog in five minutes, at 80% load.
    If `backlogExact` is false, `msgBacklog` is an estimate. `clearsInSeconds` estimates when the backlog
    is gone at the current rates. It is null unless the subscription is lagging and the backlog is shrinking.
    It is also null if a key, a consumer or a transaction holds up the backlog.
    """

    name: str
    topic: str
    type: SubscriptionKind
    exclusive: bool
    consumerCount: int
    job: StreamJob | None
    msgBacklog: int | None
    backlogExact: bool
    lagMs: int | None
    lagSeconds: float | None
    suggestedConsumers: int
    msgAckRate: float | None
    lagging: bool
    clearsInSeconds: int | None


class SubscriptionSummaryPage(Page):
    """A page of subscriptions, and the number of matches."""

    subscriptions: list[SubscriptionSummary]
    total: int


class TrafficRates(TypedDict):
    """Stored and delivered messages and bytes per second."""

    msgRateIn: float | None
    byteRateIn: float | None
    msgRateOut: float | None
    byteRateOut: float | None


class Measurement(TrafficRates):
    """Rates per second, the backlog of all subscriptions, and the size in bytes and segments."""

    msgBacklog: int
    storageSize: int
    activeSegments: int


class BlockingTransaction(TypedDict):
    """An open transaction, and the number and age of the messages that wait behind it."""

    transactionId: str
    msgWaiting: int
    waitingMs: int


class StatsSummary(Measurement):
    """A topic's current stats, with up to 1,000 subscriptions. The rates cover 30 seconds.

    Backlogs and lags leave out the messages that wait behind `blockedBy`.
    """

    producerCount: int
    subscriptions: list[SubscriptionSummary]
    blockedBy: BlockingTransaction | None


class ClusterStats(Measurement):
    """Sums over the caller's topics. `measuredAtMs` is the time of the newest measurement."""

    topicCount: int
    subscriptionCount: int
    laggingCount: int
    measuredAtMs: int | None


class StatsPoint(TrafficRates):
    """The step that ends at `timeMs`. Its rates are null until the nodes have reported them.

    Values that were not measured are null too, for example while the server was off.
    """

    timeMs: int
    msgBacklog: int | None
    storageSize: int | None
    activeSegments: int | None


class SubscriptionHistory(TypedDict):
    """A subscription's backlog and lag at each point of the topic's history."""

    msgBacklog: list[int | None]
    lagMs: list[int | None]


class StatsHistory(TypedDict):
    """Points, oldest first. Only the history of a single topic has `subscriptions`."""

    stepMs: int
    points: list[StatsPoint]
    subscriptions: dict[str, SubscriptionHistory]


# Messages


class Published(TypedDict):
    """The locations of the stored messages, in request order."""

    messageIds: list[MessageId]


class MessageValue(TypedDict, total=False):
    """A payload. It has `value` if it is UTF-8 text or null, and `valueBase64` otherwise."""

    value: str | None
    valueBase64: str


class BrowsedMessage(MessageId, MessageValue, MessageLabels):
    """A message. It has `value` if it is UTF-8 text or null, and `valueBase64` otherwise.

    `sizeBytes` is the length of the value before truncation. With `decode`, `decoded` is the whole value as
    text, after gzip and its schema. It is null if neither applies, or for the reason in `decodingProblem`.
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


class MessagePage(TypedDict):
    """A page of messages, which can be short or empty even if `hasMore` is true.

    `cursor` continues after this page. `tailCursor` reads the messages stored after this request. `skipped`
    is true if messages may be missing because they are corrupt or were deleted during the scan.

    `scanned` counts the messages that this request passed, and `remaining` those that are left. `undecoded`
    counts those that did not match a search, but whose values are encrypted, too large or malformed.
    """

    messages: list[BrowsedMessage]
    cursor: str
    tailCursor: str
    hasMore: bool
    skipped: bool
    scanned: int
    remaining: int
    undecoded: int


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

    `segmentCount` includes the retained segments that the request left out. Nodes before 0.4 do not send it.
    """

    incarnation: int
    epoch: int
    timeline: int
    segmentCount: NotRequired[int]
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
    """

    storedAtMs: int | None
    nowMs: int


class RetentionHold(TypedDict):
    """The subscription's position, and the given segments whose unread messages had already been deleted."""

    checkpoint: Checkpoint
    skippedSegmentIds: list[int]


# Schemas. These responses have the shapes of Pulsar's admin API.


class SchemaInfo(TypedDict):
    """A version of a topic's schema. `data` is the definition, and `timestamp` its Unix time in ms."""

    version: int
    type: str
    timestamp: int
    data: str
    properties: dict[str, str]


class PastSchema(SchemaInfo):
    """A version that messages can refer to. Clients are not compared with a `deleted` one."""

    deleted: bool


class SchemaHistory(TypedDict):
    """All versions of a topic's schema, from 0 on."""

    versions: list[PastSchema]


class SchemaPage(Page):
    """A page of schema versions, oldest first."""

    getSchemaResponses: list[SchemaInfo]


class SchemaNumber(TypedDict):
    """The number of a schema version."""

    version: int


class SchemaPruning(TypedDict):
    """The `versions` that were pruned, if it is `done`. Otherwise, send this as the next request's body."""

    done: bool
    versions: list[int]
    pruningId: str
    segmentId: int
    offset: int


class RegisteredSchema(TypedDict):
    """The version that a schema has, or has been given."""

    version: SchemaNumber


class SchemaCompatibility(TypedDict):
    """Whether the topic's strategy allows a schema."""

    compatibility: bool
    schemaCompatibilityStrategy: str


# Transactions


class TransactionTopic(TypedDict):
    """A topic that a transaction uses. The lists are empty once the transaction has ended."""

    topic: str
    writtenSegmentIds: list[int]
    blockedSubscriptions: list[str]
    acknowledgedSubscriptions: list[str]


class TransactionInfo(TypedDict):
    """A transaction. `ageMs` stops growing when it ends."""

    transactionId: str
    owner: str
    state: TransactionState
    abortReason: AbortReason | None
    label: str | None
    epoch: int | None
    attempt: int | None
    startedAtMs: int
    expiresAtMs: int
    endedAtMs: int | None
    ageMs: int
    topics: list[TransactionTopic]


class TransactionPage(Page):
    """A page of the oldest open transactions, or of the most recently ended ones."""

    transactions: list[TransactionInfo]


# Replication


class Installation(TypedDict):
    """This installation. `installationId` changes after a restore, and `lineageId` does not."""

    installationId: str
    lineageId: str


class Peer(TypedDict):
    """A peer. `links` counts its topics by state. The state, lag and quota ratio are the worst of any."""

    name: str
    url: str
    lineageId: str
    caCertificate: str
    clientCertificate: str
    updatedAtMs: int
    state: LinkState | None
    links: dict[str, int]
    linksWithGaps: int
    msgRate: float
    byteRate: float
    backlogMessages: int
    backlogBytes: int
    lagSeconds: float
    quotaRatio: float


class PeerList(TypedDict):
    """All peers, ordered by name. The list is empty unless the caller can replicate something."""

    peers: list[Peer]


class ReplicationRule(TypedDict):
    """A rule. `scope` is `tenant/namespace` or `tenant/namespace/topic`."""

    scope: str
    peer: str
    paused: bool
    backlogQuotaBytes: int


class ReplicationGap(TypedDict):
    """A difference between the two sides. `messages` is an upper bound, or 0 if the number is unknown."""

    cause: str
    messages: int
    detail: str
    firstAtMs: int
    lastAtMs: int


class ReplicationLink(TypedDict):
    """The replication of one topic to one peer. The backlog and the lag date from `measuredAtMs`."""

    topic: str
    peer: str
    state: LinkState
    reason: str
    msgRate: float
    byteRate: float
    replicatedMessages: int
    backlogMessages: int
    backlogBytes: int
    backlogQuotaBytes: int
    lagSeconds: float
    measuredAtMs: int | None
    gaps: list[ReplicationGap]


class Replication(Page):
    """A page of rules by name, and a page of links with the most urgent states first."""

    rules: list[ReplicationRule]
    links: list[ReplicationLink]


class SubscriptionReplication(TypedDict):
    """The replication status of a subscription.

    `exchangedAtMs` is the last exchange with any peer, to within five seconds. `conflict` explains
    why a peer ignores the subscription. `originStreams` counts the source segments with stored progress.
    That is `truncated` if the acknowledgements here have too many gaps, so a failover would repeat some.
    """

    replicated: bool
    createdByPeer: bool
    exchangedAtMs: int | None
    conflict: str | None
    originStreams: int
    truncated: bool


class ImportedCheckpoint(TypedDict):
    """A local checkpoint. An incomplete one is safe to use, but repeats more messages."""

    checkpoint: Checkpoint
    complete: bool


# Migrations


class MigrationWarning(TypedDict):
    """Something that would change for applications. It prevents the cut-over until resolved or accepted."""

    kind: WarningKind
    message: str


class MigrationSummary(TypedDict):
    """`producers` and `consumers` count the clients of the source's busiest partition.

    A subscription's type is null if Pulsar does not report it, and none was chosen.
    """

    topic: str
    source: str
    segments: int
    subscriptions: dict[str, SubscriptionMode | None]
    producers: int
    consumers: int
    warnings: list[MigrationWarning]


class MigrationPreview(MigrationSummary):
    """The result of a dry run. A Pulsar entry can hold many messages."""

    partitions: int
    entries: int
    sizeBytes: int


class MigrationPartition(TypedDict):
    """The progress of one partition. Its number is also the id of its parent segment."""

    partition: int
    copiedEntries: int
    remainingEntries: int
    copiedMessages: int
    copiedBytes: int
    verifiedMessages: int


class Migration(MigrationSummary):
    """A migration. If it is `blocked`, it waits to be resumed or cancelled, and `error` gives the reason."""

    state: Literal["COPYING", "READY", "VERIFYING", "TERMINATING", "COMPLETED", "CANCELLED"]
    blocked: bool
    error: Error | None
    partitions: list[MigrationPartition]
    createdAtMs: int
    endedAtMs: int | None


class MigrationPage(Page):
    """A page of migrations."""

    migrations: list[Migration]


# Attached Pulsar clusters


class AttachedCluster(TypedDict):
    """An attached cluster. `managedTopics` counts the topics taken over from Pulsar's autoscaler."""

    name: str
    adminUrl: str
    hasToken: bool
    namespaces: list[str]
    mode: Mode
    state: ClusterState
    polledAtMs: int | None
    error: str | None
    topics: int
    staleTopics: int
    managedTopics: int


class AttachedClusterList(TypedDict):
    """All attached clusters, ordered by name."""

    clusters: list[AttachedCluster]


class Attachment(TypedDict):
    """An attached topic. It is `managed` while this server may change its layout.

    Only superusers receive `error`, which can name other tenants.
    """

    cluster: str
    remoteName: str
    mode: Mode
    topicMode: Mode | None
    managed: bool
    stale: bool
    polledAtMs: int | None
    error: str | None


# Access, tenants and namespaces


class RoleGrant(TypedDict):
    """A role's direct grant. `scope` is `tenant`, `tenant/namespace` or `tenant/namespace/topic`."""

    role: str
    scope: str
    actions: list[Action]


class GrantPage(Page):
    """A page of grants, ordered by role and scope."""

    grants: list[RoleGrant]
    total: int


class IssuedToken(TypedDict):
    """A new token. The server cannot show it again."""

    id: str
    role: str
    token: str
    expiresAtMs: int | None


class TokenInfo(TypedDict):
    """The metadata of an issued token.

    The token is revoked with its `issuer`, which is a token's id, a role or empty, and with each of the
    `issuerMappings`, which have the form `KIND/NAME`. Nodes before 0.4 omit both.
    """

    id: str
    role: str
    createdBy: str
    createdAtMs: int
    expiresAtMs: int | None
    revokedAtMs: int | None
    issuer: NotRequired[str]
    issuerMappings: NotRequired[list[str]]


class TokenPage(Page):
    """A page of tokens, newest first."""

    tokens: list[TokenInfo]
    total: int


class Tenant(TypedDict):
    """A tenant's admin roles and allowed clusters (Pulsar's TenantInfo)."""

    adminRoles: list[str]
    allowedClusters: list[str]


class Namespace(TypedDict):
    """A namespace and its policies. A null policy means that the server default applies."""

    scalableTopicAutoScalePolicy: dict[str, Any] | None
    retentionSeconds: int | None
    sessionGraceSeconds: float | None
    deleted: bool
    createdAtMs: int


class EffectiveGrant(TypedDict):
    """The granted and implied permissions on a tenant, namespace or topic."""

    scope: str
    permissions: list[str]


class Identity(TypedDict):
    """The caller. A superuser needs no grants. `readOnly` is true if the node rejects all changes.

    `roles` has `role` and the roles of the caller's groups. `grants` combines their permissions.
    `binaryUrl` is where Pulsar's clients can reach this node, with TLS if it has both listeners.
    """

    role: str
    roles: list[str]
    superuser: bool
    readOnly: bool
    binaryUrl: str | None
    grants: list[EffectiveGrant]


class NamespacePage(Page):
    """A page of namespaces, each as `tenant/namespace`."""

    namespaces: list[str]


class User(TypedDict):
    """A console user. Grants refer to `role`. Only an active user can log in.

    An `external` user logs in through the identity provider, which sent `groups` at the last login.
    Those give the user `mappedRoles`. `superuser` is also true if one of these is a superuser role.
    """

    username: str
    role: str
    displayName: str
    external: bool
    groups: list[str]
    mappedRoles: list[str]
    superuser: bool
    active: bool
    createdAtMs: int
    lastLoginAtMs: int | None


class UserPage(Page):
    """A page of users, ordered by name."""

    users: list[User]
    total: int


class RoleMapping(TypedDict):
    """Gives a role to the members of a group, or to the holder of a certificate or an external token."""

    kind: MappingKind
    name: str
    role: str


class RoleMappingPage(Page):
    """A page of role mappings, ordered by kind and name."""

    mappings: list[RoleMapping]
    total: int


class AuditEvent(TypedDict):
    """A change or a denied attempt. `outcome` is `done` or an error code.

    `address` is the client's IP address, or empty for the server's own actions.
    `actorName` is the current name of a user of the identity provider, and null for other actors.
    `tokenId` is the id of the token that the actor used, or empty. Nodes before 0.4 omit it.
    """

    eventId: int
    atMs: int
    actor: str
    actorName: str | None
    action: str
    target: str
    before: Any
    after: Any
    requestId: str
    outcome: str
    address: str
    tokenId: NotRequired[str]


class AuditEventPage(Page):
    """A page of audit events, newest first."""

    events: list[AuditEvent]


# Cluster


class Component(TypedDict):
    """A component's state. If it is unhealthy, `detail` gives the effect and the remedy."""

    kind: ComponentKind
    name: str
    status: ComponentStatus
    lastSeenAtMs: int | None
    detail: str


class Disk(TypedDict):
    """The database's volume. `availableBytes` is the space left for messages."""

    availableBytes: int
    freeBytes: int
    reusableBytes: int
    walBytes: int


class PipelineQuery(TypedDict):
    """A query of the load pipeline. `lagMs` is the age of its watermark.

    The counts are totals of the samples that it could not use, and of `missing` sample messages.
    """

    query: str
    reportedAtMs: int
    lagMs: int | None
    batchDurationMs: int
    malformed: int
    late: int
    future: int
    missing: int


class Restarts(TypedDict):
    """How often a process was restarted after a failure, and what is known about the last one."""

    kind: ProcessKind
    name: str
    count: int
    lastRestartAtMs: int
    lastError: str


class DatabaseRates(TypedDict):
    """The database's commits per second, including reads, and its server's bytes of WAL per second."""

    commitRate: float
    walByteRate: float


class Health(TypedDict):
    """The cluster's health. Only superusers and the system role receive the details."""

    status: Literal["healthy", "starting", "degraded"]
    autoscalerLastRunMs: int | None
    components: list[Component]
    disk: Disk | None
    database: DatabaseRates | None
    pipeline: list[PipelineQuery]
    restarts: list[Restarts]


class Schedule(TypedDict):
    """A periodic task. It has no next run while it is paused or Celery beat is down.

    A task does not run while its feature is unused. `lastIdleAtMs` is the last time that this was the case.
    """

    name: str
    description: str
    intervalSeconds: float
    nextRunAtMs: int | None
    paused: bool
    runRequested: bool
    lastRunAtMs: int | None
    lastIdleAtMs: int | None
    lastDurationMs: int | None
    runs: int
    failures: int
    consecutiveFailures: int
    lastFailureAtMs: int | None
    lastError: str


class SchedulePage(Page):
    """A page of periodic tasks, ordered by name."""

    schedules: list[Schedule]


class NodeUsage(TypedDict):
    """A live node's means over five seconds. `cpuRatio` is a fraction of one core.

    The node is `saturated` if it was short of CPU for most of the last two minutes.
    """

    cpuRatio: float
    loopDelayMs: float
    connections: int
    msgRateIn: float
    byteRateIn: float
    msgRateOut: float
    byteRateOut: float
    saturated: bool


class Node(TypedDict):
    """A web node. It is `alive` if its last heartbeat is less than `timeoutMs` old."""

    nodeId: str
    url: str
    version: str
    binaryUrls: list[str]
    startedAtMs: int
    heartbeatAgeMs: int
    alive: bool
    topicsLed: int
    usage: NodeUsage | None


class NodePage(Page):
    """A page of nodes, oldest first."""

    nodes: list[Node]
    total: int
    timeoutMs: int


class LedTopic(TypedDict):
    """A topic that the node leads, with the leadership term and its start time."""

    topic: str
    term: int
    sinceMs: int | None


class LedTopicPage(Page):
    """A page of the topics that a node leads, oldest leadership first."""

    topics: list[LedTopic]


# Jobs


class JobProgress(TypedDict):
    """Progress of a job. `total` grows as Spark plans more work."""

    done: int
    total: int


class Job(TypedDict):
    """A batch job. `result.files` lists the files that can be downloaded."""

    jobId: str
    kind: str
    state: str
    options: dict[str, Any]
    actor: str
    createdAtMs: int
    startedAtMs: int | None
    endedAtMs: int | None
    attempts: int
    cancelRequested: bool
    stages: JobProgress
    tasks: JobProgress
    result: dict[str, Any] | None
    error: str


class JobPage(Page):
    """A page of jobs, newest first."""

    jobs: list[Job]


# Daily reports


class ReportMeasures(TypedDict):
    """A day's numbers for one topic, or added up over several. Minutes without traffic are left out.

    `peakLoad` is the highest ratio of a segment's rate to its split threshold, and `overloadedMinutes` is the
    time with a segment above 1. `neededHours` are the segment-hours of a perfect fit. `savedHours` compares
    `segmentHours` with keeping the day's highest segment count throughout.
    """

    messages: int
    peakLoad: float
    overloadedMinutes: float
    segmentHours: float
    neededHours: float
    savedHours: float


class ReportSummary(ReportMeasures):
    """A day's totals. A report is `complete` if the whole day had been recorded, and it skipped no file.

    The recorded load lies between `fromMs` and `toMs`. `unreadableFiles` counts skipped history files.
    """

    day: str
    createdAtMs: int
    complete: bool
    fromMs: int
    toMs: int
    stepMs: int
    unreadableFiles: int
    topicCount: int
    overloadedTopicCount: int


class DailyReports(TypedDict):
    """The stored reports, oldest day first. Days follow the server's `SCALABLE_UTC_OFFSET`."""

    today: str
    reports: list[ReportSummary]


class Recommendation(TypedDict):
    """Advice for a topic. `changes` has the fields to add to its policy, if that can help.

    `key` names a hot key to a caller that may read the topic.
    """

    topic: str
    cause: Cause
    advice: str
    finding: str
    changes: dict[str, int | bool]
    key: str | None


class DailyReport(ReportSummary):
    """A day's totals, and the most urgent recommendations for the topics' present policies."""

    recommendations: list[Recommendation]


class ReportPoint(TypedDict):
    """The step that starts at `atMs`. Rates are incoming messages per second.

    The peaks are those of the busiest minute, and the other values are means. `capacity` is the rate at which
    evenly loaded segments would reach their first split threshold.
    """

    atMs: int
    meanRate: float
    peakRate: float
    capacity: float
    segments: float
    peakLoad: float


class ReportKey(TypedDict):
    """The bounds of a key's share of the topic's messages, estimated from samples."""

    key: str
    shareAtLeast: float
    shareAtMost: float


class TopicReport(ReportMeasures):
    """A topic's day. `keys` is empty unless the caller may read the topic.

    `minutes` is the time with traffic. `skew` is the busiest segment's rate divided by the mean.
    It is null if the segments changed in every minute with incoming messages.
    `splitThresholds` are those of the topic's policy when the report was created.
    `complete` is that of the day's report. Nodes of version 0.3 omit it.
    """

    topic: str
    complete: NotRequired[bool]
    minutes: int
    peakRate: float
    skew: float | None
    fewestSegments: int
    mostSegments: int
    splitThresholds: dict[str, float]
    keys: list[ReportKey]
    points: list[ReportPoint]


class TopicReportPage(Page):
    """A page of a report's topics."""

    topics: list[TopicReport]


# Webhooks


class Webhook(TypedDict):
    """A webhook, without its URL and secret. An empty `scope` or `kinds` selects everything.

    `mutedUntilMs` is null unless it is muted. `pending`, `delivered` and `failed` count its deliveries.
    `lastError` is null if the last attempt succeeded.
    """

    name: str
    format: Format
    scope: str
    kinds: list[ProblemKind]
    consoleUrl: str
    mutedUntilMs: int | None
    pending: int
    delivered: int
    failed: int
    lastError: str | None


class WebhookList(TypedDict):
    """The webhooks, sorted by name."""

    webhooks: list[Webhook]


class WebhookSecret(TypedDict):
    """A webhook's signing secret. The server returns it only once."""

    name: str
    secret: str


class WebhookDelivery(TypedDict):
    """One notification. `id` is its `webhook-id` header, and `problem` is null for a test.

    `status` is the HTTP status of the last attempt, or null without a response.
    """

    id: str
    type: EventType
    problem: Problem | None
    createdAtMs: int
    state: DeliveryState
    attempts: int
    lastAttemptAtMs: int | None
    nextAttemptAtMs: int | None
    status: int | None
    error: str | None


class WebhookDeliveryPage(Page):
    """A page of a webhook's deliveries, newest first."""

    deliveries: list[WebhookDelivery]


# Pulsar's paths for classic topics


class Partitions(TypedDict):
    """The partition count that was declared for a topic, or 0. It does not follow the segments."""

    partitions: int


class ClassicSubscriptionStats(TypedDict):
    """A subscription's backlog in messages and bytes, and the `consumerName` of each consumer."""

    msgBacklog: int
    backlogSize: int
    consumers: list[dict[str, str]]


class ClassicStats(TypedDict):
    """A part of `TopicStats`, under the names that Pulsar uses for classic topics."""

    metadata: Partitions
    msgRateIn: float
    msgRateOut: float
    msgThroughputIn: float
    msgThroughputOut: float
    storageSize: int
    backlogSize: int
    publishers: list[dict[str, str]]
    subscriptions: dict[str, ClassicSubscriptionStats]


class BrokerUrls(TypedDict):
    """A node's `pulsar://` and `pulsar+ssl://` URLs. An unused one is empty."""

    brokerUrl: str
    brokerUrlTls: str
