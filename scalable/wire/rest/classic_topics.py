"""The classic (`persistent://`) topics of attached Pulsar clusters."""

from typing import NotRequired, TypedDict

from scalable.domain.attached.classic_topics import ReasonKind


class ClassicFigures(TypedDict):
    """`msgBacklog` adds up the entries of all subscriptions. An entry can be a batch of messages."""

    msgRateIn: float
    byteRateIn: float
    msgRateOut: float
    msgBacklog: int
    storageSize: int


class ReasonToMigrate(TypedDict):
    """What was measured on a classic topic, and what a scalable topic would gain. Both are sentences."""

    kind: ReasonKind
    measurement: str
    gain: str


class ClassicClients(TypedDict):
    """Connected clients with the same host and library: a `subscription`'s consumers, or else producers.

    `names` has the first few. `language` and `hasV5Client` are null for an unknown library. `remedy` is null
    unless the clients block a migration.
    """

    subscription: str | None
    host: str
    clientVersion: str
    language: str | None
    count: int
    names: list[str]
    blocksMigration: bool
    hasV5Client: bool | None
    remedy: str | None


class ClassicLoss(TypedDict):
    """The problem of a classic topic that takes messages under a migrated topic's name, and what to do."""

    summary: str
    fix: str


class ClassicTopicSummary(TypedDict):
    """A classic topic with all its partitions. `partitionCount` is null if it is not partitioned.

    The fields after it are null if the stats of a partition are missing or old, as for an unloaded topic.
    `blockingClients` has the first few groups, and `blockingClientCount` counts the clients of all.
    """

    namespace: str
    name: str
    partitionCount: int | None
    stats: ClassicFigures | None
    reasons: list[ReasonToMigrate] | None
    blockingClients: list[ClassicClients] | None
    blockingClientCount: int | None
    loss: NotRequired[ClassicLoss | None]


class ClassicTotals(TypedDict):
    """A cluster's classic topics in the namespaces that the caller can look up.

    `topics` includes the `omittedTopics`, which the list lacks. The sums leave out the `unknownTopics`, and
    are null if all are unknown. `notices` has a sentence for each thing that the list lacks.
    """

    cluster: str
    topics: int
    omittedTopics: int
    unknownTopics: int
    msgRateIn: float | None
    msgBacklog: int | None
    reachable: bool
    notices: list[str]


class ClassicTopicPage(TypedDict):
    """`total` counts the matches of the search. `clusters` does not depend on the search."""

    topics: list[ClassicTopicSummary]
    nextOffset: int | None
    total: int
    clusters: list[ClassicTotals]


class ClassicPartition(ClassicFigures):
    """One partition. A topic that is not partitioned has one, with the index 0."""

    index: int


class ClassicSubscription(TypedDict):
    """A subscription over all partitions. `type` is null if no consumer has connected since the last load."""

    name: str
    type: str | None
    msgBacklog: int
    msgRateOut: float
    consumerCount: int


class ClassicTopicDetails(ClassicTopicSummary):
    """A classic topic as Pulsar reports it now. `partitions` lacks those that Pulsar has left out.

    Each list has at most 1,000 items, and `isTruncated` says whether one was cut.
    """

    remoteName: str
    partitions: list[ClassicPartition]
    subscriptions: list[ClassicSubscription]
    clients: list[ClassicClients]
    isTruncated: bool
