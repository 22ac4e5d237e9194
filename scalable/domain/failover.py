"""Decide whether a topic's applications can move to this installation. See docs/design/replication.md.

A *source* is an installation that replicates a topic to this one. It describes its side of the topic, and
says up to which time it has sent everything. Both facts are stored here, so they outlive the source.
"""

import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from math import inf
from typing import Annotated, Literal, NamedTuple

from msgspec import Meta, Struct

from scalable.domain.access import EVERY_ROLE, MAX_SUBSCRIPTION_ROLES, Permission, find_username, workers_role
from scalable.domain.names import TopicName
from scalable.domain.quotas import QuotaLimit
from scalable.domain.retention import INFINITE_RETENTION_SECONDS, is_past_retention
from scalable.domain.schemas import Strategy
from scalable.domain.write_pauses import describe_writers

# What a source says about its topic

MAX_DESCRIBED_SUBSCRIPTIONS = 500
MAX_DEAD_LETTER_TOPICS = 500
MAX_GAP_DETAIL_CHARACTERS = 500
MAX_WAITING_TOPICS = 20

Number = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Positive = Annotated[int, Meta(ge=1, le=2**63 - 1)]
Line = Annotated[str, Meta(max_length=MAX_GAP_DETAIL_CHARACTERS, pattern=r"^[^\x00]*$")]
Role = Annotated[Line, Meta(min_length=1)]


class TopicSettings(Struct, frozen=True, kw_only=True, rename="camel"):
    """The settings in effect for a topic that decide which messages it keeps or accepts. None is no limit."""

    retention_seconds: Annotated[int, Meta(ge=INFINITE_RETENTION_SECONDS, le=2**63 - 1)]
    has_default_retention: bool
    message_ttl_seconds: Positive | None
    storage_bytes: Positive | None
    backlog_bytes: Positive | None
    drops_oldest: bool
    max_message_bytes: Positive
    schema_strategy: Strategy
    deduplicates: bool
    properties_digest: Line


class SubscriptionDescription(Struct, frozen=True, rename="camel"):
    """A subscription, and whether it shares its acknowledgements with the peers.

    Only a replicated subscription lists its `roles`.
    """

    name: Line
    type: Literal["STREAM", "QUEUE", "CHECKPOINT"]
    is_replicated: bool
    has_conflict: bool
    is_paused: bool = False
    roles: Annotated[tuple[Role, ...], Meta(max_length=MAX_SUBSCRIPTION_ROLES)] = ()


class DeadLetterTopic(Struct, frozen=True, rename="camel"):
    """A dead-letter or retry topic in the namespace of the described topic.

    `subscription` is null if the application chose the name, which then does not tell whose failures it has.
    A topic `is_sent` if its link to the peer has started, and is neither paused nor stopped.
    """

    name: Line
    subscription: Line | None
    has_rule: bool
    is_sent: bool


class TopicDescription(Struct, frozen=True, kw_only=True, rename="camel"):
    """A source's side of a topic.

    `is_replica` says that replication created the topic there. Its `settings` are null until it has received
    those of the original. `gaps` has the details of the link's unacknowledged gaps. `waiting_topics` names
    other topics of the namespace whose links do not run, so the peer may never have heard of them.

    `peer_name` is what the source calls the receiver. A stored description of version 0.5 lacks it, and the
    dead-letter topics and the pauses and roles of subscriptions.
    """

    is_replica: bool
    settings: TopicSettings | None
    subscriptions: Annotated[
        tuple[SubscriptionDescription, ...], Meta(max_length=MAX_DESCRIBED_SUBSCRIPTIONS)
    ]
    gaps: Annotated[tuple[Line, ...], Meta(max_length=32)]
    waiting_topics: Annotated[tuple[Line, ...], Meta(max_length=MAX_WAITING_TOPICS)] = ()
    peer_name: Line | None = None
    dead_letter_topics: Annotated[tuple[DeadLetterTopic, ...], Meta(max_length=MAX_DEAD_LETTER_TOPICS)] = ()


# Settings


def keeps_longer(retention_seconds: int, other_seconds: int) -> bool:
    """Compare two retention periods, either of which can be infinite."""
    if other_seconds == INFINITE_RETENTION_SECONDS:
        return False
    return retention_seconds == INFINITE_RETENTION_SECONDS or retention_seconds > other_seconds


class Difference(NamedTuple):
    """A setting's name, and its two values as text."""

    setting: str
    here: str
    there: str

    def describe(self, source: str) -> str:
        return f"The {self.setting} is {self.here} here and {self.there} on {source}."


def compare_settings(here: TopicSettings, source: TopicDescription) -> Iterator[Difference]:
    """Yield the settings with which this side would lose, refuse or repeat messages, unlike the source."""
    there = source.settings
    if there is None:
        return

    # A replica has no quotas, and keeps at least its default retention. Nobody chose those values, so the
    # original need not match them.
    is_retention_chosen = not (source.is_replica and there.has_default_retention)
    if is_retention_chosen and keeps_longer(there.retention_seconds, here.retention_seconds):
        yield Difference("retention", _period(here.retention_seconds), _period(there.retention_seconds))

    for name, limit_here, limit_there in (
        ("storage quota", here.storage_bytes, there.storage_bytes),
        ("backlog quota", here.backlog_bytes, there.backlog_bytes),
    ):
        is_limit_chosen = limit_there is not None or not source.is_replica
        if is_limit_chosen and (limit_here or inf) < (limit_there or inf):
            yield Difference(name, _size(limit_here), _size(limit_there))

    have_quotas = all(side.storage_bytes or side.backlog_bytes for side in (here, there))
    if have_quotas and here.drops_oldest and not there.drops_oldest:
        yield Difference("quota action", "drop_oldest", "reject")
    if here.message_ttl_seconds != there.message_ttl_seconds:
        yield Difference("message TTL", _period(here.message_ttl_seconds), _period(there.message_ttl_seconds))
    if here.max_message_bytes < there.max_message_bytes:
        yield Difference("message size limit", _size(here.max_message_bytes), _size(there.max_message_bytes))
    if here.schema_strategy != there.schema_strategy:
        yield Difference("schema strategy", here.schema_strategy.value, there.schema_strategy.value)
    if there.deduplicates and not here.deduplicates:
        yield Difference("deduplication for Pulsar's producers", "off", "on")


def _period(seconds: int | None) -> str:
    if seconds is None or seconds == INFINITE_RETENTION_SECONDS:
        return "unlimited"
    return _in_largest_unit(seconds, {"d": 86_400, "h": 3_600, "min": 60}, "s")


def _size(size_bytes: int | None) -> str:
    if size_bytes is None:
        return "unlimited"
    return _in_largest_unit(size_bytes, {"GiB": 2**30, "MiB": 2**20, "KiB": 2**10}, "bytes")


def _in_largest_unit(value: int, units: Mapping[str, int], smallest_unit: str) -> str:
    """Never round, because two different values must not look the same."""
    for unit, size in units.items():
        if value and value % size == 0:
            return f"{value // size:,} {unit}"
    return f"{value:,} {smallest_unit}"


# Readiness

MAX_BEHIND_MS = 30_000
"""An idle link reports every 15 seconds, so a healthy topic is always complete up to a later time."""
SETTINGS_FIX = (
    "Give both sides the same setting. Choose the longer period or the higher limit,"
    " because the other choice deletes or refuses messages. Change it on the topic itself: a replica has"
    " values of its own, which override those of its namespace."
)
NOT_CHECKED = (
    "Whether the applications can reach this installation, and have tokens or certificates for it.",
    "The permissions of producers, of users, and of consumers whose role no subscription names.",
    "Topics without a replication rule, except for dead-letter topics in a replicated topic's namespace.",
    "Whether the nodes, rate limits and autoscaling policies here allow the applications' load.",
    "What has changed on a source since its last shipment.",
)
"""What can still stop an application although its topics are ready."""
QUOTA_NAMES: Mapping[QuotaLimit, str] = {
    "storage": "topic's storage quota",
    "backlog": "topic's backlog quota",
    "total_storage": "namespace's storage quota",
    "tenant_storage": "tenant's storage limit",
    "disk": "database's disk",
}

Readiness = Literal["not_ready", "unknown", "ready"]
READINESS_BY_URGENCY: tuple[Readiness, ...] = ("not_ready", "unknown", "ready")
RiskCause = Literal[
    "unknown",
    "behind",
    "missing_topic",
    "gap",
    "setting",
    "missing_subscription",
    "conflict",
    "unreplicated_subscription",
    "paused_on_source",
    "dead_letters",
    "permission",
    "quota",
    "replay",
    "separate_consumers",
    "possible_dead_letters",
    "checkpoint_group",
    "properties",
    "replay_deleted",
    "paused",
]
NOTES: frozenset[RiskCause] = frozenset(
    {
        "separate_consumers",
        "possible_dead_letters",
        "checkpoint_group",
        "properties",
        "replay_deleted",
        "paused",
    }
)
"""These can be present in a correct set-up, so they do not change a topic's readiness."""


class Risk(NamedTuple):
    """Something that a failover would lose, repeat or refuse, and what to do about it."""

    cause: RiskCause
    summary: str
    fix: str


class Replica(NamedTuple):
    """This installation's side of a topic, and what one source has said about its own.

    Every message that the source confirmed before `complete_at_ms` is here, unless it is in a gap.
    That time and the `description` are None until the source has sent them.

    `consumed_subscriptions` have consumers here, and the `reached_limits` reject producers here.
    The two functions take the name of a topic in the same namespace. `is_allowed` tells whether a role has a
    permission on that topic here, and `is_visible` whether the caller of the check may learn of the topic.
    """

    topic: TopicName
    source: str
    complete_at_ms: int | None
    description: TopicDescription | None
    settings: TopicSettings
    subscriptions: Mapping[str, SubscriptionDescription]
    consumed_subscriptions: Collection[str]
    reached_limits: Sequence[QuotaLimit]
    is_allowed: Callable[[str, Permission, str], bool]
    is_visible: Callable[[str], bool]
    paused_writers: Collection[str] = ()

    def path_of(self, topic_name: str) -> str:
        return f"{self.topic.tenant}/{self.topic.namespace}/{topic_name}"


def find_risks(replica: Replica, *, now_ms: int) -> list[Risk]:
    """Return what stands against moving a topic's applications here from its source."""
    source = replica.source
    description = replica.description
    risks = [*_check_completeness(replica, now_ms), *_check_local_state(replica)]
    if description is None:
        return risks

    risks += _check_omissions(source, description)

    gap_fix = f"Review the gap on {source}. Let the consumers finish its messages where they are stored."
    risks += [Risk("gap", f"The link from {source} has a gap. {gap}", gap_fix) for gap in description.gaps]

    differences = compare_settings(replica.settings, description)
    risks += [Risk("setting", difference.describe(source), SETTINGS_FIX) for difference in differences]
    if description.settings and description.settings.properties_digest != replica.settings.properties_digest:
        fix = "Copy the properties if consumers select topics by them, or Pulsar's clients count partitions."
        risks.append(Risk("properties", f"The topic has other properties on {source}.", fix))

    for subscription in description.subscriptions:
        if risk := _check_subscription(replica, subscription):
            risks.append(risk)
        else:
            risks += _check_copy(replica, subscription)

    for dead_letter_topic in description.dead_letter_topics:
        if dead_letter_topic.is_sent:
            risks += _check_dead_letter_access(replica, dead_letter_topic)
        elif dead_letter_topic.subscription or replica.is_visible(dead_letter_topic.name):
            risks.append(_describe_left_behind(replica, dead_letter_topic, description.peer_name or "PEER"))
    return risks


def describe_missing_topic(source: str) -> Risk:
    summary = f"{source} should replicate this topic, but the topic is missing here or has received nothing."
    return Risk("missing_topic", summary, f"Read the state and the reason of its link on {source}.")


def judge(risks: Iterable[Risk]) -> Readiness:
    causes = {risk.cause for risk in risks} - NOTES
    if causes - {"unknown"}:
        return "not_ready"
    return "unknown" if causes else "ready"


def _check_completeness(replica: Replica, now_ms: int) -> Iterator[Risk]:
    source = replica.source
    complete_at_ms = replica.complete_at_ms
    if complete_at_ms is None or replica.description is None:
        summary = f"{source} has not said up to which time the topic is complete."
        yield Risk("unknown", summary, f"Check that the link runs on {source}.")
    elif complete_at_ms > now_ms:
        summary = "The clock here was set back, so the age of the last shipment is not known."
        yield Risk("unknown", summary, "Wait for the next shipment.")
    elif now_ms - complete_at_ms > MAX_BEHIND_MS:
        fix = (
            f"If {source} is running, check its replication status and its open transactions. If it no longer"
            " replicates the topic, forget it as a source. If it is lost, fail over, and let the producers"
            " send again from the time up to which the topic is complete."
        )
        yield Risk("behind", f"The latest messages of {source} may be missing.", fix)


def _check_local_state(replica: Replica) -> Iterator[Risk]:
    for limit in replica.reached_limits:
        summary = f"The {QUOTA_NAMES[limit]} is full here, so producers would be rejected."
        command = _command("problems", f"{replica.topic.tenant}/{replica.topic.namespace}")
        yield Risk("quota", summary, f"Raise the limit or free some space. See {command}.")

    for role in replica.paused_writers:
        summary = f"{describe_writers(role)} are paused here, so producers would be rejected."
        yield Risk("paused", summary, "Resume the writes before the producers move here.")

    for name, subscription in replica.subscriptions.items():
        if subscription.is_paused:
            summary = f"Subscription {name} is paused here, so its consumers would receive nothing."
            yield Risk("paused", summary, "Resume it when its consumers have moved here.")


def _check_omissions(source: str, description: TopicDescription) -> Iterator[Risk]:
    if description.peer_name is None:
        summary = (
            f"It is unknown whether {source} has paused subscriptions, has changed their roles,"
            " or has dead-letter topics that stay behind."
        )
        yield Risk("unknown", summary, f"Check these on {source}, or upgrade that installation.")

    if len(description.subscriptions) == MAX_DESCRIBED_SUBSCRIPTIONS:
        summary = f"{source} describes only the first {MAX_DESCRIBED_SUBSCRIPTIONS} subscriptions."
        yield Risk("unknown", summary, f"Check on {source} that no application needs the others here.")


def _check_subscription(replica: Replica, there: SubscriptionDescription) -> Risk | None:
    """Return why no subscription here follows the one on the source, or None if one does."""
    source = replica.source
    name = there.name
    here = replica.subscriptions.get(name)

    if there.type == "CHECKPOINT":
        summary = f"The position of checkpoint group {name} on {source} is not replicated."
        return Risk("checkpoint_group", summary, "Export its checkpoint regularly, and import it here.")

    if there.has_conflict or (here is not None and here.has_conflict):
        summary = f"Subscription {name} has a conflict, so it does not follow the one on {source}."
        return Risk("conflict", summary, "Read the conflict in the subscription's replication status.")

    if here is None:
        summary = f"Subscription {name} exists only on {source}, so its consumers would lose their place."
        fix = f"Enable its replication on {source}."
        return Risk("missing_subscription", summary, fix)

    if here.is_replicated != there.is_replicated:
        summary = f"Subscription {name} is replicated on only one side, so it does not follow {source}."
        # Enabling it on the second side would count whatever either has acknowledged for both.
        fix = "Delete the one that no consumer needs, and enable the replication of the other."
        return Risk("conflict", summary, fix)

    if here.is_replicated:
        return None

    outcome = f"Consumers that move from {source} would repeat or skip messages."
    fix = f"If they are to move, delete the subscription here, and then enable its replication on {source}."
    if name in replica.consumed_subscriptions:
        summary = f"Subscription {name} is not replicated, and has consumers of its own here. {outcome}"
        return Risk("separate_consumers", summary, fix)

    summary = f"Subscription {name} exists on both sides, but is not replicated. {outcome}"
    return Risk("unreplicated_subscription", summary, f"{fix} Otherwise start its own consumers here.")


def _check_copy(replica: Replica, there: SubscriptionDescription) -> Iterator[Risk]:
    """Check what a replicated subscription does not share with its peers: its pause and who may use it."""
    source = replica.source
    topic = replica.topic
    name = there.name
    here = replica.subscriptions[name]

    if there.is_paused and not here.is_paused:
        summary = f"Subscription {name} is paused on {source}, but would deliver its messages here."
        command = _command("subscriptions", "pause", topic.path, "-s", name)
        yield Risk("paused_on_source", summary, f"Run {command} here, or resume it on {source}.")

    for role in _list_service_roles(here.roles):
        if not replica.is_allowed(role, Permission.CONSUME, topic.name):
            summary = f"Role {role} of subscription {name} may not consume the topic here."
            # A grant replaces the role's previous one on the topic.
            kept = ["produce"] if replica.is_allowed(role, Permission.PRODUCE, topic.name) else []
            command = _command("permissions", "grant", topic.path, role, *kept, "consume")
            yield Risk("permission", summary, f"Run {command} here, or remove the role on both sides.")

    missing_roles = [
        role
        for role in there.roles
        if role not in here.roles and not replica.is_allowed(role, Permission.ADMIN, topic.name)
    ]
    if missing_roles and EVERY_ROLE not in here.roles:
        summary = f"Subscription {name} has roles on {source} that it lacks here: {', '.join(missing_roles)}."
        command = _command("subscriptions", "set-roles", topic.path, "-s", name, *here.roles, *missing_roles)
        yield Risk("permission", summary, f"Run {command} here.")


def _describe_left_behind(replica: Replica, topic: DeadLetterTopic, peer_name: str) -> Risk:
    source = replica.source
    path = replica.path_of(topic.name)
    if topic.has_rule:
        fix = f"Its link does not run. See {_command('replication', 'status', path)} on {source}."
    else:
        fix = f"Run {_command('replication', 'enable', path, peer_name)} on {source}."

    if topic.subscription is None:
        summary = f"Dead-letter topic {path} stays on {source}. It may have failed messages of this topic."
        return Risk("possible_dead_letters", summary, fix)

    summary = f"The failed messages of subscription {topic.subscription} stay on {source}, in {path}."
    return Risk("dead_letters", summary, fix)


def _check_dead_letter_access(replica: Replica, topic: DeadLetterTopic) -> Iterator[Risk]:
    """Workers get access to a dead-letter topic by creating it, so they have none to its replica."""
    subscription = replica.subscriptions.get(topic.subscription or "")
    if subscription is None:
        return

    for role in _list_service_roles(subscription.roles):
        is_worker = replica.is_allowed(role, Permission.PRODUCE, replica.topic.name)
        if is_worker and not replica.is_allowed(role, Permission.PRODUCE, topic.name):
            path = replica.path_of(topic.name)
            summary = f"Role {role} may not publish its failed messages to {path} here."
            command = _command("permissions", "grant", path, workers_role(replica.topic.name), "produce")
            yield Risk("permission", summary, f"Run {command} here.")


def _list_service_roles(roles: Iterable[str]) -> list[str]:
    """Leave out the users, whose permissions also depend on the groups with which they log in."""
    return [role for role in roles if role != EVERY_ROLE and not find_username(role)]


def _command(*arguments: str) -> str:
    """Quote the arguments, because tenants and sources choose the names that an operator will paste."""
    return f"`scalable-topics {shlex.join(arguments)}`"


# Where to replay from
#
# A processor acknowledges its inputs and writes results. The acknowledgements and the results travel on
# different links, so an input can be acknowledged here although its result never arrived.

MAX_ADVANCES = 64


class Advance(NamedTuple):
    """By `at_ms`, a peer's progress had moved a subscription past messages stored from `from_ms` on."""

    at_ms: int
    from_ms: int


def add_advance(advances: Sequence[Advance], latest: Advance) -> list[Advance]:
    """Append to a history of bounded length, in which older entries cover longer periods.

    Joining two entries can only move the result of `find_replay_time` back.
    """
    history = [*advances, latest]
    if len(history) <= MAX_ADVANCES:
        return history

    def relative_span(index: int) -> float:
        """Return the time that an entry and its successor would cover together, relative to their age."""
        span_ms = history[index + 1].at_ms - history[index - 1].at_ms
        return span_ms / max(1, latest.at_ms - history[index - 1].at_ms)

    index = min(range(1, len(history) - 1), key=relative_span)
    earlier = history[index]
    later = history[index + 1]
    joined = Advance(at_ms=max(earlier.at_ms, later.at_ms), from_ms=min(earlier.from_ms, later.from_ms))
    history[index : index + 2] = [joined]
    return history


def find_replay_time(
    advances: Iterable[Advance], *, complete_at_ms: int, backlog_from_ms: int | None, is_queue: bool = False
) -> int | None:
    """Return the time to seek to, so that every input is delivered whose result may be missing.

    The results are complete up to `complete_at_ms`. `backlog_from_ms` is when the oldest unacknowledged
    message was stored, which the seek must not skip. Returns None if there is nothing to deliver.
    """
    times_ms = [advance.from_ms for advance in advances if advance.at_ms >= complete_at_ms]

    # A queue applies every acknowledgement at once. A stream's cursor stops at its first unacknowledged
    # message, so the later ones can be acknowledged without an advance.
    if is_queue and not times_ms:
        return None

    if backlog_from_ms is not None:
        times_ms.append(backlog_from_ms)
    return min(times_ms, default=None)


def check_results(
    topic: TopicName,
    subscription: str,
    advances: Iterable[Advance],
    *,
    complete_at_ms: int,
    settled_at_ms: int,
    replay_from_ms: int,
) -> Risk | None:
    """Report the inputs that were acknowledged here by `settled_at_ms`, and whose results may be missing."""
    if not any(complete_at_ms <= advance.at_ms <= settled_at_ms for advance in advances):
        return None

    time_text = datetime.fromtimestamp(replay_from_ms // 1000, UTC).isoformat()
    command = _command("subscriptions", "seek", topic.path, "-s", subscription, "--time", time_text)
    summary = f"Subscription {subscription} would skip inputs whose results may not have arrived."
    fix = (
        "If the source runs, wait until all its topics have caught up, also in other namespaces."
        f" If it is lost and the consumers publish results, run {command} here."
    )
    return Risk("replay", summary, fix)


def check_replay(
    subscription: str,
    advances: Iterable[Advance],
    *,
    complete_at_ms: int,
    retention_seconds: int,
    now_ms: int,
) -> Risk | None:
    """Warn if a replay needs acknowledged messages that are older than the topic's retention."""
    oldest_ms = find_replay_time(advances, complete_at_ms=complete_at_ms, backlog_from_ms=None)
    if oldest_ms is None or not is_past_retention(retention_seconds, since_ms=oldest_ms, now_ms=now_ms):
        return None

    summary = f"Retention may have deleted inputs that a replay of subscription {subscription} would need."
    fix = (
        "If its consumers publish results, keep the topic's messages for longer than they wait."
        " After a loss, send those inputs again."
    )
    return Risk("replay_deleted", summary, fix)
