"""Decide whether a topic's applications can move to this installation. See docs/design/failover.md.

A *source* is an installation that replicates a topic to this one. It describes its side of the topic, and
says up to which time it has sent everything. Both facts are stored here, so they outlive the source.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from math import inf
from typing import Annotated, Literal, NamedTuple

from msgspec import Meta, Struct

from scalable.domain.retention import INFINITE_RETENTION_SECONDS, is_past_retention
from scalable.domain.schemas import Strategy

# What a source says about its topic

MAX_DESCRIBED_SUBSCRIPTIONS = 500
MAX_GAP_DETAIL_CHARACTERS = 500
MAX_WAITING_TOPICS = 20

Number = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Positive = Annotated[int, Meta(ge=1, le=2**63 - 1)]
Line = Annotated[str, Meta(max_length=MAX_GAP_DETAIL_CHARACTERS, pattern=r"^[^\x00]*$")]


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
    """A subscription, and whether it shares its acknowledgements with the peers."""

    name: Line
    type: Literal["STREAM", "QUEUE", "CHECKPOINT"]
    is_replicated: bool
    has_conflict: bool


class TopicDescription(Struct, frozen=True, kw_only=True, rename="camel"):
    """A source's side of a topic.

    `is_replica` says that replication created the topic there. Its `settings` are null until it has received
    those of the original. `gaps` has the details of the link's unacknowledged gaps. `waiting_topics` names
    other topics of the namespace whose links do not run, so the peer may never have heard of them.
    """

    is_replica: bool
    settings: TopicSettings | None
    subscriptions: Annotated[
        tuple[SubscriptionDescription, ...], Meta(max_length=MAX_DESCRIBED_SUBSCRIPTIONS)
    ]
    gaps: Annotated[tuple[Line, ...], Meta(max_length=32)]
    waiting_topics: Annotated[tuple[Line, ...], Meta(max_length=MAX_WAITING_TOPICS)] = ()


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
    "checkpoint_group",
    "properties",
    "replay_deleted",
    "paused",
]
NOTES: frozenset[RiskCause] = frozenset({"checkpoint_group", "properties", "replay_deleted", "paused"})
"""These can be present in a correct set-up, so they do not change a topic's readiness."""


class Risk(NamedTuple):
    """Something that a failover would lose, repeat or refuse, and what to do about it."""

    cause: RiskCause
    summary: str
    fix: str


class Replica(NamedTuple):
    """This installation's side of a topic, and what one source has said about its own.

    Every message that the source confirmed before `complete_at_ms` is here, unless it is in a gap.
    That time and the `description` are None until the link has sent them.
    """

    source: str
    complete_at_ms: int | None
    description: TopicDescription | None
    settings: TopicSettings
    subscriptions: Mapping[str, SubscriptionDescription]
    paused_subscriptions: Sequence[str] = ()


def find_risks(replica: Replica, *, now_ms: int) -> list[Risk]:
    """Return what stands against moving a topic's applications here from its source."""
    source = replica.source
    description = replica.description
    risks = list(_check_completeness(replica, now_ms))
    for name in replica.paused_subscriptions:
        summary = f"Subscription {name} is paused here, so its consumers would receive nothing."
        risks.append(Risk("paused", summary, "Resume it when its consumers have moved here."))
    if description is None:
        return risks

    gap_fix = f"Review the gap on {source}. Let the consumers finish its messages where they are stored."
    risks += [Risk("gap", f"The link from {source} has a gap. {gap}", gap_fix) for gap in description.gaps]

    differences = compare_settings(replica.settings, description)
    risks += [Risk("setting", difference.describe(source), SETTINGS_FIX) for difference in differences]
    if description.settings and description.settings.properties_digest != replica.settings.properties_digest:
        fix = "Copy the properties if consumers select topics by them, or Pulsar's clients count partitions."
        risks.append(Risk("properties", f"The topic has other properties on {source}.", fix))

    for subscription in description.subscriptions:
        if risk := _check_subscription(source, subscription, replica.subscriptions.get(subscription.name)):
            risks.append(risk)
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


def _check_subscription(
    source: str, there: SubscriptionDescription, here: SubscriptionDescription | None
) -> Risk | None:
    name = there.name
    if not there.is_replicated and here is not None and not here.is_replicated:
        return None  # Each side has consumers of its own.

    if there.type == "CHECKPOINT":
        summary = f"Checkpoint group {name} exists only on {source}."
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
    return None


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
