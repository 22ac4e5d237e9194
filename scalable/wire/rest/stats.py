"""The statistics of topics and segments, and their history."""

from typing import Literal, NotRequired, TypedDict

from scalable.domain.subscriptions.jobs import Engine
from scalable.wire.rest.autoscaling import EffectivePolicy
from scalable.wire.rest.common import FigureFlags, HashRange, Page, SegmentState, SubscriptionKind
from scalable.wire.rest.diagnosis import Diagnosed
from scalable.wire.rest.subscriptions import Pause, SubscriptionActions, SubscriptionStats


class LayoutSegmentLoad(TypedDict):
    """A segment's reported rates per second. `ageSeconds` is the time since they last changed materially."""

    msgRateIn: float
    byteRateIn: float
    msgRateOut: float
    byteRateOut: float
    ageSeconds: float


class LayoutSegment(TypedDict):
    """A segment in the layout. `storageSize` is in bytes. `nodeUrl` serves its stream reads.

    `ownerBroker` is Pulsar's name for `nodeUrl`, or the broker of an attached topic's segment.
    The times are in ISO 8601 format.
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


class TopicStats(FigureFlags):
    """A topic's layout, rates, sizes in bytes and subscriptions (PIP-483, ScalableTopicStats).

    `backlogSize` is the sum of each segment's largest backlog. `producers`, `connectedProducers` and the
    queue consumers are each limited to the first 1,000 by name. `controllerBroker` is the leader's URL.
    `loadKnown` is false if the rates are stale or unknown. If `segmentSizesKnown` is false, each segment's
    `storageSize` is 0. `autoScale` has the policy of an attached cluster while that cluster scales the topic.
    """

    layout: Layout
    controllerBroker: str | None
    autoScale: AutoScaleStats
    loadKnown: bool
    segmentSizesKnown: NotRequired[bool]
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
    """The highest ratio of a rate to its split threshold in each step, or null without recorded traffic.

    The thresholds are those of the step's time. Where they are not known, the ratio is null too, and
    `msgRatesIn` has the incoming messages per second.
    """

    hashRange: HashRange
    fromMs: int
    toMs: int
    ratios: list[float | None]
    msgRatesIn: NotRequired[list[float | None]]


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
    wait for it. `broker` is the Pulsar broker that serves a segment of an attached topic.
    """

    segmentId: int
    msgBacklog: int
    storageSize: int
    nodeUrl: str | None
    broker: NotRequired[str | None]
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


class Backlogs(FigureFlags):
    """One summary per segment, and the subscriptions of the selected segment.

    `storageSize` is the topic's, and `totals` has each subscription's whole backlog, from the same snapshot.
    If `segmentSizesKnown` is false, each segment's `storageSize` is 0.
    """

    storageSize: int
    segmentSizesKnown: NotRequired[bool]
    totals: dict[str, int]
    segments: list[SegmentBacklogSummary]
    subscriptions: list[SubscriptionBacklog]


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


class SubscriptionSummary(Diagnosed, FigureFlags, SubscriptionActions):
    """A subscription. `lagMs` is the age of its oldest unacknowledged message.

    If `lagExact` is false, as it can be for an attached topic, the message is at least that old.
    It is `lagging` from `lagThresholdSeconds`, plus two intervals of a running `job`. -1 means never.
    `pace` tells earlier whether its consumers keep up. It is null without consumers or a job, and in a pause.
    The stats are null until the first measurement, and while they are unknown.
    With `backlogInEntries`, `suggestedConsumers` is only the present number, and at least 1.
    `suggestedConsumers` would handle the incoming rate and clear the backlog in five minutes, at 80% load.
    It was kept between `minConsumers`, which includes an open scaling window, and `maxConsumers`.
    `suggestionReason` is a code, such as `falling_behind`, for why it is what it is. `suggestionText` is the
    same as a sentence. Both are null if that is unknown.
    If `backlogExact` is false, `msgBacklog` is an estimate. `clearsInSeconds` estimates when the backlog
    is gone at the current rates. It is null unless the subscription is lagging and the backlog is shrinking.
    It is also null if a key, a consumer or a transaction holds up the backlog.
    A replicated subscription's acknowledgements also reach its `peers`. It is a `standby` if its consumers
    run or last ran on one of them, and null if that is unknown. A standby suggests no consumers, and is not
    `lagging` while that peer is in contact.
    During a `pause`, it is not `lagging`, and `suggestedConsumers` does not change.
    `consumersLastSeenAtMs` is the last measurement that found consumers. It is null while there are some.
    """

    name: str
    topic: str
    type: SubscriptionKind
    exclusive: bool
    pause: NotRequired[Pause | None]
    rateLimit: NotRequired[int | None]
    consumerCount: int
    consumersLastSeenAtMs: NotRequired[int | None]
    job: StreamJob | None
    msgBacklog: int | None
    backlogExact: bool
    lagMs: int | None
    lagSeconds: float | None
    lagExact: NotRequired[bool]
    suggestedConsumers: int
    suggestionReason: NotRequired[str | None]
    suggestionText: NotRequired[str | None]
    minConsumers: NotRequired[int]
    maxConsumers: NotRequired[int | None]
    msgAckRate: float | None
    lagging: bool
    pace: NotRequired[Literal["keeping_up", "behind", "falling_behind"] | None]
    lagThresholdSeconds: NotRequired[int]
    clearsInSeconds: int | None
    standby: NotRequired[bool | None]
    peers: NotRequired[list[str]]


class ListedSubscription(SubscriptionSummary):
    """A subscription in a list across topics.

    `deadLetterTopic` is its default dead-letter topic, if that exists and the caller can look it up.
    `deadLetters` counts that topic's unhandled messages. It is null unless they are a problem.
    """

    topicProperties: NotRequired[dict[str, str]]
    deadLetterTopic: NotRequired[str | None]
    deadLetters: NotRequired[int | None]


class SubscriptionSummaryPage(Page):
    """A page of subscriptions, and the number of matches."""

    subscriptions: list[ListedSubscription]
    total: int


class TrafficRates(TypedDict):
    """Stored and delivered messages and bytes per second."""

    msgRateIn: float | None
    byteRateIn: float | None
    msgRateOut: float | None
    byteRateOut: float | None


class Measurement(TrafficRates, FigureFlags):
    """Rates per second, the backlog of all subscriptions, and the size in bytes and segments.

    The rates are null while they are unknown.
    """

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
    """Sums over the caller's topics. `measuredAtMs` is the time of the newest measurement.

    The rates leave out `unknownRateTopicCount` topics, and are null if that is all of them.
    """

    topicCount: int
    unknownRateTopicCount: NotRequired[int]
    subscriptionCount: int
    laggingCount: int
    measuredAtMs: int | None


class StatsPoint(TrafficRates):
    """The step that ends at `timeMs`. Its rates are null until the nodes have reported them.

    Values that were not measured are null too, for example while the server was off.
    A point is `partial` if the traffic of an attached topic went uncounted during it. One topic's rates are
    then the mean of the remaining time. A sum over topics lacks that traffic.
    """

    timeMs: int
    partial: NotRequired[bool]
    msgBacklog: int | None
    storageSize: int | None
    activeSegments: int | None


class SubscriptionHistory(TypedDict):
    """A subscription's backlog, lag and consumers at each point of the topic's history. Null is unknown.

    For an attached topic, the lag may be only a lower bound, and no consumers are suggested.
    """

    msgBacklog: list[int | None]
    lagMs: list[int | None]
    consumerCount: NotRequired[list[int | None]]
    suggestedConsumers: NotRequired[list[int | None]]


class StatsHistory(TypedDict):
    """Points, oldest first. Only the history of a single topic has `subscriptions`."""

    stepMs: int
    points: list[StatsPoint]
    subscriptions: dict[str, SubscriptionHistory]
