"""What a migration in place keeps and loses, and what the topic's applications must change."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field

from scalable.domain.in_place_migration.snapshot import COPIED_POLICIES, LOST_POLICIES, Snapshot, name_some
from scalable.domain.migration import SubscriptionMode
from scalable.domain.names import TopicName
from scalable.domain.versions import is_older

TESTED_VERSION = "5.0.2"
"""The names of the new segments are internal to Pulsar, so each release must be tested."""


@dataclass(frozen=True, slots=True)
class Outlook:
    """The lists have whole sentences. `producers` and `consumers` count those of the busiest partition."""

    subscriptions: dict[str, SubscriptionMode | None] = field(default_factory=dict)
    producers: int = 0
    consumers: int = 0
    kept: list[str] = field(default_factory=list)
    lost: list[str] = field(default_factory=list)
    applications: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)


def describe_migration(
    topic: TopicName, snapshot: Snapshot, *, retry_backlogs: Mapping[str, int], versions: Collection[str]
) -> Outlook:
    """`topic` is the name in Pulsar. `retry_backlogs` has its retry and dead-letter topics, by name."""
    subscriptions = {name: snapshot.advise_consumer(name) for name in snapshot.subscriptions}
    return Outlook(
        subscriptions=subscriptions,
        producers=max((len(partition.publishers) for partition in snapshot.partitions), default=0),
        consumers=max((len(partition.consumers) for partition in snapshot.partitions), default=0),
        kept=list(_list_kept(snapshot)),
        lost=list(_list_lost(snapshot)),
        applications=list(_list_changes(topic, snapshot, subscriptions, retry_backlogs)),
        notes=list(_list_notes(snapshot, versions)),
    )


def _list_kept(snapshot: Snapshot) -> Iterator[str]:
    yield "The messages, the schema and the topic's permissions in Pulsar."

    if names := snapshot.subscriptions:
        backlog = sum(cursor.msg_backlog for name in names for cursor in snapshot.list_cursors(name))
        entries = "1 entry" if backlog == 1 else f"{backlog:,} entries"
        yield f"The positions and backlogs ({entries}) of the subscriptions: {name_some(names)}."

    if copied := [label for name, label in COPIED_POLICIES.items() if name in snapshot.policies]:
        yield f"The topic's own policies: {', '.join(copied)}."


def _list_lost(snapshot: Snapshot) -> Iterator[str]:
    yield "Classic clients can no longer send, and get no new messages. Stopped ones cannot be detected."

    if lost := [label for name, label in LOST_POLICIES.items() if name in snapshot.policies]:
        yield (
            f"The topic's own policies: {', '.join(lost)}. They bind only the old partitions, and the new"
            " segments get the namespace's."
        )

    cursors = [cursor for partition in snapshot.partitions for cursor in partition.subscriptions.values()]
    if snapshot.has_properties:
        yield "The topic's properties."
    if any(cursor.subscription_properties for cursor in cursors):
        yield "The subscriptions' properties."


def _list_changes(
    topic: TopicName,
    snapshot: Snapshot,
    subscriptions: Mapping[str, SubscriptionMode | None],
    retry_backlogs: Mapping[str, int],
) -> Iterator[str]:
    yield "Every application needs Java's V5 client. Other languages have none."
    yield (f"Use topic://{topic.path} only afterwards. Until then, that name creates a second, empty topic.")
    if snapshot.partition_count > 1:
        yield (
            "Stop the producers before, and start their V5 versions after. An earlier switch can put a key"
            " into a second partition, and out of order. Pulsar does not report a producer's hashing scheme."
        )
    else:
        yield (
            "Producers can switch to the V5 client beforehand, with the persistent:// name. With one"
            " partition, each key stays in order."
        )
    yield (
        "Stop any tool that creates the classic topic or its partitions. They would take messages again,"
        " which no subscription of the scalable topic gets."
    )
    yield (
        "Afterwards, create each new subscription here before its consumers start, or start them at the"
        " earliest position. Otherwise, a stream consumer skips messages."
    )

    def select(mode: SubscriptionMode | None) -> str:
        return name_some(name for name, advised in subscriptions.items() if advised == mode)

    if queues := select("QUEUE"):
        yield (
            f"Use queue consumers for {queues}. They too can switch beforehand. If they stay connected, they"
            " may receive some messages twice."
        )
    if streams := select("STREAM"):
        yield f"Use stream consumers for {streams}. Stop the old ones before, and start the new ones after."
    if unknown := select(None):
        yield (
            f"Pulsar does not report the type of {unknown}. Use a queue consumer in place of a Shared one,"
            " and otherwise a stream consumer."
        )

    if subscriptions:
        yield "Stream consumers receive delayed messages at once. Only queue consumers wait for them."
        yield f"The default dead-letter topic of all subscriptions becomes topic://{topic.path}-DLQ."
    for name, entries in retry_backlogs.items():
        yield f"{name} stays classic, with a backlog of {entries:,} entries. V5 consumers do not read it."


def _list_notes(snapshot: Snapshot, versions: Collection[str]) -> Iterator[str]:
    yield "Deleting the scalable topic later also deletes the old partitions."
    yield "Pulsar's autoscaler starts. By default, it merges idle segments after about five minutes."

    if snapshot.inherited.has_transactions and snapshot.producers:
        yield (
            "Pulsar counts a topic's transactions only since it has loaded the topic. If a connected producer"
            " uses any, stop it first."
        )
    if newer := [version for version in versions if is_older(TESTED_VERSION, version)]:
        yield f"The migration was tested with Pulsar {TESTED_VERSION}, and not with {name_some(newer)}."
