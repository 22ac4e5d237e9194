"""The rules for topics of attached Pulsar clusters."""

import re
import sys
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple, Self

import msgspec
from msgspec.structs import force_setattr

from scalable.domain.attached.backlogs import TrackedBacklogs, next_inspection_ms, track_backlog
from scalable.domain.attached.obstacles import Obstacle, RetentionObstacle, VersionObstacle, refuse
from scalable.domain.attached.untrusted import Amount, Rate, clean_fields, clean_keys
from scalable.domain.autoscale.policy import DEFAULTS, AutoScalePolicy, EffectivePolicy, resolve
from scalable.domain.errors import ChangeUnsupported, InvalidParameter, TopicNotManaged
from scalable.domain.migration import Position
from scalable.domain.names import TENANT_PREFIX, TopicName, is_attached
from scalable.domain.operations import OperationKind
from scalable.domain.segments import NOT_SEALED_EPOCH
from scalable.domain.stats import Rates, Traffic
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.topics import Layout, LayoutChange, PlannedSegment, Segment

# Names
#
# Tenant `acme` of cluster `prod` is called `pulsar.prod.acme` here.

ACTOR = "pulsar-poller"
"""The audit log's name for what this server does on its own in an attached cluster."""
CLUSTER_PATTERN = "[a-z0-9][a-z0-9_-]{0,39}"
"""A cluster name has no dot, so that two clusters never produce the same tenant name."""
OWN_SUBSCRIPTION_PREFIX = "scalable-topics-"
"""Starts the name of every subscription that this server creates in Pulsar for its own purposes."""
READER_PREFIX = f"{OWN_SUBSCRIPTION_PREFIX}reader-"
_READER = re.compile(f"{READER_PREFIX}[0-9a-f]{{1,12}}")
HOLD = re.compile(f"{OWN_SUBSCRIPTION_PREFIX}hold-[0-9a-f]{{8}}")
"""The name of a *hold*: a subscription without cursors, with which version 0.7 kept sealed segments."""


def validate_cluster(name: str) -> str:
    """Return a valid cluster name, or raise InvalidParameter."""
    if not re.fullmatch(CLUSTER_PATTERN, name):
        problem = "use up to 40 lowercase letters, digits, '-' and '_', starting with a letter or digit"
        raise InvalidParameter(parameter="cluster", value=name, problem=problem)
    return name


def tenant_prefix(cluster: str) -> str:
    return f"{TENANT_PREFIX}{cluster}."


def split_tenant(tenant: str) -> tuple[str, str]:
    """Return the cluster of an attached tenant, and the tenant's name in Pulsar."""
    cluster, _, remote_tenant = tenant.removeprefix(TENANT_PREFIX).partition(".")
    return cluster, remote_tenant


def split_name(name: TopicName) -> tuple[str, TopicName]:
    """Return the cluster of a mirror's name, and the topic's name in Pulsar. Raises InvalidName."""
    cluster, remote_tenant = split_tenant(name.tenant)
    return cluster, replace(name, tenant=remote_tenant)


def local_name(cluster: str, remote: TopicName) -> TopicName:
    """Return the name of a topic's mirror. Raises InvalidName if the tenant becomes too long."""
    return replace(remote, tenant=tenant_prefix(cluster) + remote.tenant)


# Layouts


def find_epoch_offset(remote: Layout) -> int:
    """Return 1 for a migrated topic. Pulsar seals its partitions at epoch 0, which means "active" here."""
    is_migrated = any(_is_partition(segment) for segment in remote.segments.values())
    return 1 if is_migrated else 0


def to_local(remote: Layout, epoch_offset: int) -> Layout:
    """Renumber the epochs of one of Pulsar's layouts."""
    segments = {
        segment_id: replace(
            segment,
            created_epoch=0 if _is_partition(segment) else segment.created_epoch + epoch_offset,
            sealed_epoch=NOT_SEALED_EPOCH if segment.is_active else segment.sealed_epoch + epoch_offset,
        )
        for segment_id, segment in remote.segments.items()
    }
    return Layout(remote.epoch + epoch_offset, remote.next_segment_id, segments)


def _is_partition(segment: Segment) -> bool:
    return not segment.is_active and segment.sealed_epoch == 0


def is_same_topic(first: Layout, second: Layout) -> bool:
    """Return whether two layouts, in either order, can belong to one incarnation of a topic.

    Pulsar has no topic ids, but a segment keeps its creation time, and newer segments have higher ids.
    """
    if shared_ids := first.segments.keys() & second.segments.keys():
        return all(
            first.segments[segment_id].created_at_ms == second.segments[segment_id].created_at_ms
            for segment_id in shared_ids
        )

    older, newer = sorted((first, second), key=_newest_segment_created_at_ms)
    return newer.epoch > older.epoch and min(newer.segments) >= older.next_segment_id


def _newest_segment_created_at_ms(layout: Layout) -> int:
    return layout.segments[max(layout.segments)].created_at_ms


def with_missed_seals(known: Layout, current: Layout) -> Layout:
    """Add to `current` the segments that were pruned since `known`, sealing those last seen active.

    The time of a missed seal is estimated from the oldest surviving descendant.
    """
    added = [
        segment
        for segment_id, segment in sorted(current.segments.items())
        if segment_id not in known.segments
    ]
    segments = {**known.segments, **current.segments}

    for segment in known.active:
        if segment.segment_id in current.segments:
            continue

        descendants = [newer for newer in added if newer.hash_range.overlaps(segment.hash_range)]
        descendant_ids = {descendant.segment_id for descendant in descendants}
        # The real children may be pruned too. The descendants without a surviving parent stand in for them.
        child_ids = tuple(
            descendant.segment_id
            for descendant in descendants
            if descendant_ids.isdisjoint(descendant.parent_ids)
        )

        oldest = descendants[0]
        segments[segment.segment_id] = segment.sealed(
            child_ids=child_ids, epoch=oldest.created_epoch, now_ms=oldest.created_at_ms
        )

    return replace(current, segments=segments)


def last_changes_ms(layout: Layout, *, after_epoch: int) -> dict[OperationKind, int]:
    """Return the time of the last split, merge and rebucket after an epoch, which start the cooldowns."""
    times_ms = {}
    for parent in sorted(layout.segments.values(), key=lambda segment: segment.sealed_epoch):
        if parent.sealed_epoch <= after_epoch or not parent.child_ids:
            continue

        child_size = layout.segments[parent.child_ids[0]].hash_range.size
        if child_size > parent.hash_range.size:
            kind = OperationKind.MERGE
        elif child_size < parent.hash_range.size:
            kind = OperationKind.SPLIT
        else:
            kind = OperationKind.REBUCKET
        times_ms[kind] = parent.sealed_at_ms
    return times_ms


class PastChange(NamedTuple):
    plan: LayoutChange
    epoch: int
    at_ms: int


def list_changes(layout: Layout, *, after_epoch: int) -> list[PastChange]:
    """Return the splits, merges and rebuckets after an epoch whose parents and children are all known."""
    parents_by_children = defaultdict(list)
    for segment in sorted(layout.segments.values(), key=lambda segment: segment.hash_range.start):
        if segment.sealed_epoch > after_epoch and segment.child_ids:
            parents_by_children[segment.child_ids].append(segment)

    changes = []
    for child_ids, parents in parents_by_children.items():
        children = [layout.segments[child_id] for child_id in child_ids]
        parents_size = sum(parent.hash_range.size for parent in parents)
        is_one_change = {child.created_epoch for child in children} == {parents[0].sealed_epoch}
        if not is_one_change or parents_size != sum(child.hash_range.size for child in children):
            continue

        if len(parents) > 1:
            kind = OperationKind.MERGE
        else:
            kind = OperationKind.SPLIT if len(children) > 1 else OperationKind.REBUCKET

        planned = [
            PlannedSegment(child.segment_id, child.hash_range, child.entry_bucket_splits)
            for child in children
        ]
        plan = LayoutChange(kind, tuple(parent.segment_id for parent in parents), tuple(planned))
        changes.append(PastChange(plan, parents[0].sealed_epoch, parents[0].sealed_at_ms))
    return changes


def find_result(plan: LayoutChange, layout: Layout) -> LayoutChange | None:
    """Return the plan with the children that Pulsar created for it, or None if it has not been applied.

    Children are matched by range, because Pulsar chooses their ids and may have pruned the parents.
    """
    oldest_by_range = {
        segment.hash_range: PlannedSegment(segment_id, segment.hash_range, segment.entry_bucket_splits)
        for segment_id, segment in sorted(layout.segments.items(), reverse=True)
        if segment_id >= min(plan.child_ids)
    }
    if any(child.hash_range not in oldest_by_range for child in plan.children):
        return None

    result = replace(plan, children=tuple(oldest_by_range[child.hash_range] for child in plan.children))
    planned_splits = plan.children[0].entry_bucket_splits
    actual_splits = result.children[0].entry_bucket_splits
    if plan.kind is OperationKind.REBUCKET and len(actual_splits) != len(planned_splits):
        return None
    return result


# Stats
#
# Each struct cleans its own texts, so that no code ever holds them as a client of Pulsar has chosen them.

ZERO_TRUSTED_AFTER_MS = 90_000
"""A broker refreshes rates every 60 seconds, and reports zero for a new or moved segment until then."""

Counters = tuple[int, int, int, int]
"""The fields of `Traffic`."""


class _Struct(msgspec.Struct, frozen=True, rename="camel"):
    pass


class RemoteRates(_Struct, frozen=True):
    msg_rate_in: Rate = 0
    byte_rate_in: Rate = 0
    msg_rate_out: Rate = 0
    byte_rate_out: Rate = 0

    @property
    def rates(self) -> Rates:
        return Rates(self.msg_rate_in, self.byte_rate_in, self.msg_rate_out, self.byte_rate_out)

    def traffic(self, duration_ms: int) -> Traffic:
        return Traffic(*(round(rate * duration_ms / 1000) for rate in self.rates))


class RemoteBacklog(_Struct, frozen=True):
    """`msg_backlog` counts entries, each of which can be a batch of messages.

    A segment is `blocked` while the subscription's V5 stream consumers have yet to finish an ancestor.
    """

    msg_backlog: Amount = 0
    backlog_size: Amount = 0
    unacked_messages: Amount = 0
    blocked: bool = False


class RemoteClient(_Struct, frozen=True):
    address: str | None = None
    client_version: str | None = None
    connected_since: str | None = None

    def __post_init__(self) -> None:
        clean_fields(self, "address", "client_version", "connected_since")


class RemoteConsumer(RemoteClient, frozen=True):
    """A stream consumer that is not `connected` is in its grace period."""

    consumer_name: str = ""
    connected: bool = True
    segment_ids: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        super().__post_init__()
        clean_fields(self, "consumer_name")


class RemoteSubscription(RemoteBacklog, frozen=True):
    message_ack_rate: Rate = 0
    type: SubscriptionType = SubscriptionType.QUEUE
    segments: dict[int, RemoteBacklog] = {}
    consumers: tuple[RemoteConsumer, ...] = ()
    uncovered_segment_ids: tuple[int, ...] | None = None
    """The active segments in which it has no cursor."""
    full_consumer_count: Amount | None = None
    """Set if `consumers` has only some of them."""

    @property
    def consumer_count(self) -> int:
        """Pulsar lists a queue consumer without a name once per segment, and each reads every segment."""
        if self.full_consumer_count is not None:
            return self.full_consumer_count
        if self.type is not SubscriptionType.QUEUE:
            return len(self.consumers)

        readers = Counter(segment_id for consumer in self.consumers for segment_id in consumer.segment_ids)
        return max(readers.values(), default=len(self.consumers))


class RemoteProducer(RemoteClient, frozen=True):
    producer_name: str = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        clean_fields(self, "producer_name")


class RemoteSegment(_Struct, frozen=True):
    """`owner_broker` is None if Pulsar could not collect the segment's stats."""

    load: RemoteRates | None = None
    owner_broker: str | None = None
    state: str = "ACTIVE"
    terminated: bool | None = None

    def __post_init__(self) -> None:
        clean_fields(self, "owner_broker", "state")


class RemoteLayout(_Struct, frozen=True):
    segments: dict[int, RemoteSegment] = {}


class RemoteAutoScale(_Struct, frozen=True):
    """`policy` is the one that Pulsar's autoscaler applies. Its fields have the same names as ours."""

    policy: dict[str, Any] = {}

    def __post_init__(self) -> None:
        numbers = {
            name: value
            for name, value in self.policy.items()
            if _is_number(value) and _is_number(DEFAULTS.get(name))
        }
        force_setattr(self, "policy", numbers)


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and abs(value) <= sys.float_info.max


class RemoteStats(RemoteRates, frozen=True):
    layout: RemoteLayout = RemoteLayout()
    storage_size: Amount = 0
    producers: tuple[RemoteProducer, ...] = ()
    subscriptions: dict[str, RemoteSubscription] = {}
    auto_scale: RemoteAutoScale = RemoteAutoScale()

    def __post_init__(self) -> None:
        force_setattr(self, "subscriptions", clean_keys(self.subscriptions))

    @property
    def is_complete(self) -> bool:
        """Whether every segment is included. After a broker's crash, Pulsar silently leaves some out."""
        segments = self.layout.segments.values()
        return bool(segments) and all(segment.owner_broker for segment in segments)


class MissingCursors(_Struct, frozen=True):
    """The segments in which a subscription has lacked a cursor since a direct reading at `since_ms`.

    It `is_confirmed` once a later reading has agreed, because a starting consumer lacks cursors too.
    """

    segment_ids: tuple[int, ...]
    since_ms: int
    is_confirmed: bool = False


class Observation(_Struct, frozen=True):
    """The result of one poll. `loads` has the active segments whose rates are known.

    `waits` has the backlogs that are being tracked for their age.
    `placed_since_ms` is the first poll that found the present segments on their present brokers.
    `counters` has the brokers' counts by segment id, and `unrecorded` what the history still owes to them.
    `counted_rates` are the means that follow from the counters' last change, which a poll saw at
    `counted_at_ms`.
    The traffic since the previous poll `is_counted` if either the rates or the counters tell it.
    """

    at_ms: int = 0
    stats: RemoteStats = RemoteStats()
    waits: TrackedBacklogs = {}
    inspect_at_ms: int | None = None
    loads: dict[int, RemoteRates] = {}
    zero_since_ms: dict[int, int] = {}
    placed_since_ms: int = 0
    has_rates: bool = False
    is_counted: bool = False
    counters: dict[int, Counters] = {}
    unrecorded: Counters = (0, 0, 0, 0)
    counted_rates: Rates | None = None
    counted_at_ms: int = 0
    missing_cursors: dict[str, MissingCursors] = {}

    @property
    def rates(self) -> Rates | None:
        """The topic's rates, or None if they are unknown."""
        return self.stats.rates if self.has_rates else None

    @property
    def history_rates(self) -> RemoteRates:
        """Pulsar's rates, as far as the counters bear them out."""
        return RemoteRates(*map(min, self.stats.rates, self.counted_rates or self.stats.rates))

    @property
    def has_all_counters(self) -> bool:
        return bool(self.counters) and self.counters.keys() >= _placement(self.stats).keys()

    @property
    def has_unconfirmed_cursors(self) -> bool:
        return not all(missing.is_confirmed for missing in self.missing_cursors.values())

    def continues_counters(self, previous: Observation) -> bool:
        """Return whether both polls have the counters of all segments, from the same brokers."""
        has_all = self.has_all_counters and self.counters.keys() == previous.counters.keys()
        return has_all and self.placed_since_ms == previous.placed_since_ms

    def is_idle_for(self, duration_ms: int) -> bool:
        """Return whether no segment with a known load has had traffic for this long."""
        since_ms = [self.zero_since_ms.get(segment_id, self.at_ms) for segment_id in self.loads]
        return self.rates == Rates() and self.at_ms - max(since_ms, default=self.at_ms) >= duration_ms

    def with_waits(self, waits: TrackedBacklogs) -> Self:
        """Also set `inspect_at_ms`, by which a query finds the topics that are due for an inspection."""
        return msgspec.structs.replace(self, waits=waits, inspect_at_ms=next_inspection_ms(waits))


def is_own_reader(subscription: str, consumers: Collection[RemoteClient]) -> bool:
    """A reader's subscription ends with its consumer. One that is left without belongs to somebody else."""
    return bool(consumers) and _READER.fullmatch(subscription) is not None


def user_subscriptions(stats: RemoteStats) -> dict[str, RemoteSubscription]:
    """Return the subscriptions without those through which this server is reading messages."""
    return {
        name: subscription
        for name, subscription in stats.subscriptions.items()
        if not is_own_reader(name, subscription.consumers)
    }


def observe(
    stats: RemoteStats,
    layout: Layout,
    *,
    previous: Observation,
    at_ms: int,
    counters: Mapping[int, Counters] | None = None,
) -> Observation:
    """Select the rates that can be trusted. Pass an empty `previous` after an interruption."""
    loads = {}
    zero_since_ms = {}
    for segment in layout.active:
        segment_id = segment.segment_id
        reported = stats.layout.segments.get(segment_id, RemoteSegment())
        if reported.load is None or reported.owner_broker is None:
            continue

        if not any(reported.load.rates):
            zero_since_ms[segment_id] = previous.zero_since_ms.get(segment_id, at_ms)
            if at_ms - zero_since_ms[segment_id] < ZERO_TRUSTED_AFTER_MS:
                continue
        loads[segment_id] = reported.load

    is_in_place = previous.placed_since_ms and _placement(stats) == _placement(previous.stats)
    placed_since_ms = previous.placed_since_ms if is_in_place else at_ms
    has_all_loads = len(loads) == len(layout.active) and any(stats.rates)
    is_refreshed = has_all_loads or at_ms - placed_since_ms >= ZERO_TRUSTED_AFTER_MS

    # Pulsar's rates leave out the producers that have disconnected, or have only just started.
    has_grown = previous.at_ms > 0 and stats.storage_size > previous.stats.storage_size
    misses_traffic = has_grown and not stats.msg_rate_in

    current = Observation(
        at_ms=at_ms,
        stats=stats,
        loads=loads,
        zero_since_ms=zero_since_ms,
        placed_since_ms=placed_since_ms,
        has_rates=is_refreshed and not misses_traffic,
        counters=dict(counters or {}),
    )
    is_counted = current.has_rates or (is_refreshed and current.continues_counters(previous))
    return msgspec.structs.replace(current, is_counted=is_counted)


def track_backlogs(current: Observation, waits: TrackedBacklogs) -> Observation:
    """Add the backlogs to an observation, given the `waits` of the last one."""
    tracked: TrackedBacklogs = {}
    for name, subscription in current.stats.subscriptions.items():
        has_consumers = any(consumer.connected for consumer in subscription.consumers)
        for segment_id, backlog in subscription.segments.items():
            if backlog.msg_backlog > 0:
                previous = waits.get(name, {}).get(segment_id)
                tracked.setdefault(name, {})[segment_id] = track_backlog(
                    previous, backlog.msg_backlog, has_consumers=has_consumers, at_ms=current.at_ms
                )
    return current.with_waits(tracked)


def find_ack_rate(subscription: RemoteSubscription) -> float | None:
    """Return the messages that are acknowledged per second, or None if that is unknown."""
    # Pulsar counts a stream consumer's cumulative acknowledgement as one, however many messages it covers.
    is_cumulative = subscription.type is not SubscriptionType.QUEUE and subscription.message_ack_rate > 0
    return None if is_cumulative else subscription.message_ack_rate


def _placement(stats: RemoteStats) -> dict[int, str | None]:
    """Return the broker of each segment that receives messages."""
    segments = stats.layout.segments
    return {key: segment.owner_broker for key, segment in segments.items() if segment.state != "SEALED"}


def pulsar_policy(reported: Mapping[str, Any]) -> EffectivePolicy:
    """Return the policy of Pulsar's autoscaler. The fields that Pulsar has not reported have its defaults."""
    fields = {name: value for name, value in reported.items() if isinstance(value, int | float)}
    return resolve(defaults={**fields, "profile": "pulsar-5.0"})


# Messages

NO_OFFSET = -1


class PulsarId(NamedTuple):
    """The address of a message within a segment in Pulsar, which has no offsets."""

    ledger_id: int
    entry_id: int
    batch_index: int

    def __str__(self) -> str:
        return f"{self.ledger_id}:{self.entry_id}:{self.batch_index}"

    @property
    def entry(self) -> Position:
        return Position(self.ledger_id, self.entry_id)


# Permitted changes

Mode = Literal["observe", "advise", "manage"]
Allowance = Literal["messages", "produce", "subscriptions", "topics", "policies", "migrations"]
"""What a superuser lets users do with a cluster's token. `messages` is reading messages and schemas."""
Override = dict[str, Any] | None
"""A topic's autoscale policy override in Pulsar. None differs from an empty override."""

STALE_AFTER_SECONDS = 60
MAX_TOPICS = 5_000
MAX_DIRECT_TOPICS = 500
"""The limit of a cluster whose brokers' stats cannot be read, so that each topic needs its own requests."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attachment:
    """The state of an attached topic.

    Attributes:
        mode: The effective mode. `topic_mode` is the topic's own setting.
        stale: Whether the last poll failed or is too old.
        autoscaler_off: Whether Pulsar has confirmed that this server turned its autoscaler off.
        override_saved: Whether this server has begun to take over the autoscaling, and not handed it back.
        saved_override: The topic's own autoscale policy before the takeover, which the hand-back restores.
            It is also None if the topic had none, so only `override_saved` tells whether there is work to do.
        epoch_offset: The local epoch minus Pulsar's.
        read_at_ms: When a poll last asked Pulsar about this very topic, or None if the next one must.
        rest_digest: While the brokers' report has this digest, the topic is idle and nothing is to be stored.
        version_obstacle: That of the cluster.
        retention_obstacle: What the last check has found. Only a topic that `needs_retention` is checked.
        hold: The name of the hold that version 0.7 has recorded for the topic, until it is released.
    """

    incarnation: int
    cluster: str
    remote_name: TopicName
    mode: Mode
    topic_mode: Mode | None
    stale: bool
    error: str | None
    polled_at_ms: int | None
    autoscaler_off: bool
    override_saved: bool
    saved_override: Override
    epoch_offset: int
    read_at_ms: int | None
    rest_digest: str | None
    version_obstacle: VersionObstacle | None
    retention_obstacle: RetentionObstacle | None
    hold: str | None

    @property
    def needs_retention(self) -> bool:
        return self.mode == "manage" or self.hold is not None

    @property
    def obstacle(self) -> Obstacle | None:
        """What keeps this server from scaling the topic, or from releasing its hold."""
        return (self.version_obstacle or self.retention_obstacle) if self.needs_retention else None

    @property
    def managed(self) -> bool:
        """Whether this server may change the layout now."""
        return self.mode == "manage" and self.autoscaler_off and not self.stale and not self.obstacle

    @property
    def is_scaled_by_pulsar(self) -> bool:
        """Whether Pulsar's policy is in force, and not this server's."""
        return not (self.mode == "manage" and self.autoscaler_off)

    @property
    def needs_reading(self) -> bool:
        """Whether the next poll must read the topic on its own, whatever the brokers report."""
        awaits_hand_back = self.mode != "manage" and self.override_saved
        awaits_takeover = self.mode == "manage" and not self.autoscaler_off
        can_proceed = (awaits_takeover or self.hold is not None) and not self.obstacle
        return self.read_at_ms is None or awaits_hand_back or can_proceed

    def check_managed(self) -> None:
        """Raise TopicNotManaged or PulsarChangeUnsafe, unless this server may change the layout now."""
        if self.managed:
            return

        if self.mode != "manage":
            problem = f"its mode is {self.mode}"
        elif self.obstacle:
            raise refuse(self.obstacle, self.cluster, action=f"scale {self.remote_name}")
        elif self.stale:
            problem = "its data is stale"
        else:
            problem = "Pulsar's autoscaler is not off yet"
        raise TopicNotManaged(topic=str(self.remote_name), problem=problem)

    def summary(self) -> dict[str, object]:
        """Return the fields that watchers receive. An ordinary poll changes none of them."""
        return {"cluster": self.cluster, "mode": self.mode, "managed": self.managed, "stale": self.stale}


def restrict_policy(policy: AutoScalePolicy, tenant: str) -> AutoScalePolicy:
    """Limit an attached topic's policy to what Pulsar's admin API can do: halves and pairs, one at a time.

    A local topic's policy stays as it is.
    """
    if not is_attached(tenant):
        return policy

    return replace(
        policy,
        max_actions_per_tick=1,
        max_split_children=2,
        min_merge_segments=2,
        max_merge_segments=2,
        consumer_settle_seconds=0,  # Pulsar does not report when a consumer joined.
        share_quiet_segments=False,  # Pulsar shares a segment only as far as it has entry buckets.
        load_balanced_split=False,
        isolate_dominant_key=False,
        split_node_share_threshold=0,
    )


def check_supported(plan: LayoutChange, layout: Layout) -> None:
    """Raise ChangeUnsupported for a split other than in half, or a merge of more than two segments."""
    is_uneven = plan.kind is OperationKind.SPLIT and plan != layout.plan_split(plan.parent_ids[0])
    if is_uneven or len(plan.parent_ids) > 2:
        raise ChangeUnsupported(kind=plan.kind.lower())


def disable_autoscaler(override: Override) -> Override:
    return {**(override or {}), "enabled": False}


def is_disabled(override: Override) -> bool:
    return override is not None and override.get("enabled") is False


def restore_autoscaler(current: Override, saved: Override) -> Override:
    """Undo `disable_autoscaler(saved)`, keeping any edits that an operator has made in Pulsar since."""
    if current == disable_autoscaler(saved):
        return saved
    if current is None or not is_disabled(current):
        return current

    restored = {field: value for field, value in current.items() if field != "enabled"}
    if saved and "enabled" in saved:
        restored["enabled"] = saved["enabled"]
    return restored
