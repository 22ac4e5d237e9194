"""The classic (`persistent://`) topics of an attached cluster: their figures, and advice on migrating them.

They have no mirrors. See docs/design/pulsar.md.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

from msgspec import Struct
from msgspec.structs import force_setattr

from scalable.domain.attached.classic_names import Library, blocks_migration, is_system_topic, split_partition
from scalable.domain.attached.topics import RemoteClient
from scalable.domain.attached.untrusted import MAX_AMOUNT, Amount, Rate, clean_fields, clean_keys
from scalable.domain.errors import InvalidName
from scalable.domain.names import NamespaceName, TopicName

MAX_TOPICS = 20_000
"""Per cluster. A partitioned topic counts once."""

Sort = Literal["name", "partitions", "published", "delivered", "backlog", "storage", "reasons"]

# Names


class ListedTopic(NamedTuple):
    """`parts` has the names under which the brokers report the topic: its partitions', or else its own."""

    is_partitioned: bool
    parts: list[str]


class Listing(NamedTuple):
    """A namespace's classic topics by name, and the number of those whose names are not valid here."""

    topics: dict[str, ListedTopic]
    invalid_count: int

    def without_migrated(self, scalable_topics: Mapping[str, Collection[int]]) -> Listing:
        """`scalable_topics` has each of the namespace's scalable topics, with its old partitions' indexes.

        Pulsar lists a migrated topic's partitions until it prunes them, and its partitioned name for ever.
        Any other partition under that name is no part of the scalable topic, and stays.
        """
        topics = dict(self.topics)
        for name in topics.keys() & scalable_topics.keys():
            listed, old_indexes = topics[name], scalable_topics[name]
            if parts := [part for part in listed.parts if (split_partition(part)[1] or 0) not in old_indexes]:
                topics[name] = listed._replace(parts=parts)
            else:
                del topics[name]
        return Listing(topics, self.invalid_count)


def group_partitions(namespace: NamespaceName, names: Iterable[str], partitioned: Collection[str]) -> Listing:
    """Combine Pulsar's two lists, without system topics. `names` has plain topics and single partitions."""
    found = {name: ListedTopic(True, []) for name in partitioned}
    for name in names:
        parent, index = split_partition(name)
        if index is not None and parent in partitioned:
            found[parent].parts.append(name)
        else:
            found.setdefault(name, ListedTopic(False, [name]))

    topics = {}
    invalid_count = 0
    for name in sorted(found):
        try:
            if not is_system_topic(TopicName(namespace.tenant, namespace.namespace, name)):
                topics[name] = found[name]
        except InvalidName:
            invalid_count += 1
    return Listing(topics, invalid_count)


# What Pulsar reports
#
# A broker's report and a topic's own stats have these fields in common.


class _Struct(Struct, frozen=True, rename="camel"):
    pass


class ClientStats(RemoteClient, frozen=True):
    producer_name: str | None = None
    consumer_name: str | None = None
    metadata: dict[str, str] | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        clean_fields(self, "producer_name", "consumer_name")


class SubscriptionStats(_Struct, frozen=True):
    """`msg_backlog` counts entries. `type` is "None" until a consumer has connected to the loaded topic."""

    type: str | None = None
    msg_backlog: Amount = 0
    msg_rate_out: Rate = 0
    consumers: tuple[ClientStats, ...] = ()

    def __post_init__(self) -> None:
        clean_fields(self, "type")


class PartitionStats(_Struct, frozen=True):
    """The stats of one partition, or of a topic that has none."""

    msg_rate_in: Rate = 0
    msg_throughput_in: Rate = 0
    msg_rate_out: Rate = 0
    msg_in_counter: Amount = 0
    storage_size: Amount = 0
    publishers: tuple[ClientStats, ...] = ()
    subscriptions: dict[str, SubscriptionStats] = {}

    def __post_init__(self) -> None:
        force_setattr(self, "subscriptions", clean_keys(self.subscriptions))

    @property
    def has_taken_messages(self) -> bool:
        """Only a topic's own stats have the counter, which starts again when a broker loads the topic."""
        return self.msg_in_counter > 0 or self.storage_size > 0


Partitions = Mapping[int, PartitionStats]
"""By index. A topic without partitions has only index 0."""


# Summaries

MAX_CLIENT_NAMES = 5


class Figures(_Struct, frozen=True):
    """`msg_backlog` adds up the entries that all subscriptions have yet to acknowledge."""

    msg_rate_in: float
    byte_rate_in: float
    msg_rate_out: float
    msg_backlog: int
    storage_size: int


def add_figures(partitions: Collection[PartitionStats]) -> Figures:
    backlogs = (cursor.msg_backlog for partition in partitions for cursor in partition.subscriptions.values())
    return Figures(
        msg_rate_in=round(sum(partition.msg_rate_in for partition in partitions), 3),
        byte_rate_in=round(sum(partition.msg_throughput_in for partition in partitions), 3),
        msg_rate_out=round(sum(partition.msg_rate_out for partition in partitions), 3),
        msg_backlog=_add_amounts(backlogs),
        storage_size=_add_amounts(partition.storage_size for partition in partitions),
    )


def _add_amounts(amounts: Iterable[int]) -> int:
    return max(0, min(sum(amounts), MAX_AMOUNT))


class Subscription(NamedTuple):
    """A subscription over all partitions. `type` is None if Pulsar does not know it."""

    name: str
    type: str | None
    msg_backlog: int
    msg_rate_out: float
    consumer_count: int


def list_subscriptions(partitions: Partitions) -> list[Subscription]:
    cursors_by_name = defaultdict(list)
    for partition in partitions.values():
        for name, cursor in partition.subscriptions.items():
            cursors_by_name[name].append(cursor)

    return [
        Subscription(
            name=name,
            type=next((cursor.type for cursor in cursors if cursor.type not in {None, "None"}), None),
            msg_backlog=_add_amounts(cursor.msg_backlog for cursor in cursors),
            msg_rate_out=round(sum(cursor.msg_rate_out for cursor in cursors), 3),
            consumer_count=max(len(cursor.consumers) for cursor in cursors),
        )
        for name, cursors in sorted(cursors_by_name.items())
    ]


class ClientGroup(_Struct, frozen=True):
    """The producers, or one subscription's consumers, that have the same host and library.

    Pulsar lists a client once per partition, and can give it another name and port in each. `count` and
    `names` are therefore those of the partition that has the most.
    """

    subscription: str | None
    host: str
    version: str
    blocks_migration: bool
    count: int
    names: list[str]

    @property
    def library(self) -> Library:
        return Library.from_version(self.version)


def group_clients(partitions: Partitions) -> list[ClientGroup]:
    """Return the connected clients. Those that block a migration come first, the hardest cases on top."""
    groups: dict[_ClientKey, ClientGroup] = {}
    for partition in partitions.values():
        for key, names in _name_clients(partition).items():
            if key not in groups or len(names) > groups[key].count:
                groups[key] = ClientGroup(*key, count=len(names), names=sorted(names)[:MAX_CLIENT_NAMES])

    def rank(group: ClientGroup) -> tuple[bool, bool, str, str]:
        can_follow = bool(group.library.has_v5_client)
        return not group.blocks_migration, can_follow, group.subscription or "", group.host

    return sorted(groups.values(), key=rank)


class _ClientKey(NamedTuple):
    subscription: str | None
    host: str
    version: str
    blocks_migration: bool


def _name_clients(partition: PartitionStats) -> dict[_ClientKey, list[str]]:
    clients: list[tuple[str | None, ClientStats]] = [(None, producer) for producer in partition.publishers]
    for name, cursor in partition.subscriptions.items():
        clients += [(name, consumer) for consumer in cursor.consumers]

    names = defaultdict(list)
    for subscription, client in clients:
        host = (client.address or "").removeprefix("/").rpartition(":")[0]
        is_blocking = blocks_migration(client.metadata or {})
        key = _ClientKey(subscription, host, client.client_version or "", is_blocking)
        names[key].append(client.producer_name or client.consumer_name or "")
    return names


# Reasons to migrate

ReasonKind = Literal["hot_partition", "idle_consumers", "idle_partitions"]

MIN_HOT_RATE = 5
"""Messages a second. Below this, a few messages decide the shares."""
MIN_HOT_SHARE = 0.5
MIN_HOT_SKEW = 1.6
"""The multiple of an even share. With two partitions, one must have 80% of the messages."""
MIN_PARTITIONS_TO_MERGE = 8


class Reason(_Struct, frozen=True):
    """A `measurement`, and what a scalable topic would `gain`. Both are sentences."""

    kind: ReasonKind
    measurement: str
    gain: str


def find_reasons(partitions: Partitions) -> list[Reason]:
    """Return why a topic would gain from a migration. This needs the stats of all its partitions."""
    return [
        *_find_hot_partition(partitions),
        *_find_idle_consumers(list_subscriptions(partitions), len(partitions)),
        *_find_idle_partitions(partitions),
    ]


def _find_hot_partition(partitions: Partitions) -> Iterator[Reason]:
    total_rate = sum(partition.msg_rate_in for partition in partitions.values())
    if total_rate < MIN_HOT_RATE:
        return

    hottest = max(partitions, key=lambda index: partitions[index].msg_rate_in)
    share = partitions[hottest].msg_rate_in / total_rate
    if share > MIN_HOT_SHARE and share * len(partitions) >= MIN_HOT_SKEW:
        yield Reason(
            "hot_partition",
            f"Partition {hottest} gets {share:.0%} of the {total_rate:,.0f} messages a second.",
            "A scalable topic can split a busy range of keys. That does not help if one key has the load.",
        )


def _find_idle_consumers(subscriptions: Sequence[Subscription], partition_count: int) -> Iterator[Reason]:
    # The other types either share a partition among their consumers, or admit only one.
    failover = [subscription for subscription in subscriptions if subscription.type == "Failover"]
    largest = max(failover, key=lambda subscription: subscription.consumer_count, default=None)
    if largest and largest.consumer_count > partition_count:
        yield Reason(
            "idle_consumers",
            f"Only {partition_count:,} of the {largest.consumer_count:,} consumers of {largest.name} can "
            "get messages, because each partition serves one.",
            "A scalable topic can grow with its consumers, and keeps each key in order.",
        )


def _find_idle_partitions(partitions: Partitions) -> Iterator[Reason]:
    idle_count = sum(
        not (partition.msg_rate_in or partition.msg_rate_out) for partition in partitions.values()
    )
    if len(partitions) >= MIN_PARTITIONS_TO_MERGE and 2 * idle_count > len(partitions):
        yield Reason(
            "idle_partitions",
            f"{idle_count:,} of the {len(partitions):,} partitions had no traffic in the last measurement.",
            "A scalable topic merges idle segments, whereas partitions can only be added.",
        )


# A topic's row in the list

MAX_LISTED_BLOCKERS = 3


class Assessment(_Struct, frozen=True):
    """What the stats of all partitions say about a topic. `blockers` has only the first few groups."""

    figures: Figures
    reasons: list[Reason]
    blockers: list[ClientGroup]
    blocker_count: int


def assess(partitions: Partitions) -> Assessment:
    blockers = [group for group in group_clients(partitions) if group.blocks_migration]
    return Assessment(
        figures=add_figures(partitions.values()),
        reasons=find_reasons(partitions),
        blockers=blockers[:MAX_LISTED_BLOCKERS],
        blocker_count=sum(group.count for group in blockers),
    )


class ClassicTopic(NamedTuple):
    """`partition_count` is None for a topic that is not partitioned.

    `assessment` is None if the stats of a partition are missing or too old.
    `strays` are its partitions that have taken messages under the name of a migrated topic.
    """

    name: TopicName
    partition_count: int | None
    assessment: Assessment | None
    strays: tuple[str, ...] = ()
