"""Queries for replication links. A link replicates one topic to one peer."""

from collections import Counter, defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from django.db import transaction
from django.db.models import (
    Case,
    Count,
    Exists,
    F,
    FloatField,
    Max,
    Min,
    OuterRef,
    Q,
    QuerySet,
    Sum,
    Value,
    When,
)
from django.db.models.functions import Cast, Now

from scalable.db import prepared
from scalable.domain.access import Scope
from scalable.domain.names import TopicName
from scalable.domain.replication import (
    NO_BACKLOG_QUOTA,
    STATES_BY_URGENCY,
    GapCause,
    LinkState,
    subscription_name,
)
from scalable.metadata import access, leases
from scalable.metadata.access import TopicSelector
from scalable.metadata.clock import ClockTimestamp, database_now, milliseconds, optional_milliseconds
from scalable.metadata.leases import Lease
from scalable.metadata.replication import rules
from scalable.metadata.replication.rules import EffectiveRule, RuleKey
from scalable.models import ReplicationGap, ReplicationLink, ReplicationRule, Subscription

# Links


class LinkRecord(NamedTuple):
    link_id: int
    incarnation: int
    peer: str
    backlog_quota_bytes: int

    @property
    def subscription(self) -> str:
        return subscription_name(self.peer)


def list_unmeasured(*, limit: int) -> list[LinkRecord]:
    """Return the links whose backlog was measured longest ago."""
    return _to_records(ReplicationLink.objects.order_by(F("measured_at").asc(nulls_first=True))[:limit])


def lock_for_topic(incarnation: int) -> list[LinkRecord]:
    statement = """
    SELECT link.id, link.topic_id, peer.name, link.backlog_quota_bytes
    FROM scalable_replicationlink AS link JOIN scalable_peer AS peer ON peer.id = link.peer_id
    WHERE link.topic_id = %s ORDER BY link.id FOR NO KEY UPDATE OF link
    """
    return [LinkRecord(*row) for row in prepared.execute(statement, [incarnation])]


def lock_for_peer(peer_id: int) -> list[int]:
    return list(_locked().filter(peer_id=peer_id).values_list("pk", flat=True))


def lock_in_scope(key: RuleKey) -> list[int]:
    return list(_locked().filter(_in_scope(key)).values_list("pk", flat=True))


def list_depending_on(key: RuleKey) -> list[LinkRecord]:
    """Return the links that would end with this rule, because no other rule covers their topics."""
    covering = Q(topic_id=OuterRef("topic_id")) | Q(topic_id=None)
    others = ReplicationRule.objects.filter(covering, peer_id=key.peer_id, namespace_id=key.namespace_id)
    is_covered = Exists(others.exclude(Q(topic_id=key.topic_id)))
    return _to_records(ReplicationLink.objects.filter(_in_scope(key), ~is_covered))


def list_stopped(key: RuleKey) -> list[int]:
    """Return the ids of the stopped links in a scope, in the lock order of their topics."""
    rows = ReplicationLink.objects.filter(_in_scope(key), state=LinkState.STOPPED)
    return list(rows.order_by("topic_id").values_list("pk", flat=True))


def lock_all() -> list[int]:
    return list(_locked().values_list("pk", flat=True))


def insert(rule: EffectiveRule) -> None:
    ReplicationLink.objects.create(
        topic_id=rule.incarnation,
        peer_id=rule.peer_id,
        paused=rule.paused,
        backlog_quota_bytes=rule.backlog_quota_bytes,
    )


def update(link_id: int, **columns: object) -> None:
    ReplicationLink.objects.filter(pk=link_id).update(**columns)


def write_backlog(link_id: int, *, messages: int, size_bytes: int, lag_seconds: float) -> None:
    update(
        link_id,
        backlog_messages=messages,
        backlog_bytes=size_bytes,
        lag_seconds=lag_seconds,
        measured_at=ClockTimestamp(),
    )


@transaction.atomic
def write_empty_backlogs(link_ids: Collection[int]) -> None:
    """Skip locked links, because a paused replicator can hold a row lock."""
    rows = ReplicationLink.objects.filter(pk__in=link_ids)
    unlocked = rows.select_for_update(skip_locked=True, no_key=True)
    rows.filter(pk__in=unlocked.values("pk")).update(
        backlog_messages=0, backlog_bytes=0, lag_seconds=0, measured_at=ClockTimestamp()
    )


def restart(link_ids: Collection[int], **columns: object) -> None:
    """Revoke the leases of locked links, so that replicators start over with the current configuration."""
    rows = ReplicationLink.objects.filter(pk__in=link_ids)
    leases.revoke(rows, owner="", lease_expires_at=None, state=LinkState.WAITING, reason="", **columns)


def delete(link_id: int) -> None:
    ReplicationLink.objects.filter(pk=link_id).delete()


def _in_scope(key: RuleKey) -> Q:
    topics = Q(topic__namespace_id=key.namespace_id) if key.topic_id is None else Q(topic_id=key.topic_id)
    return topics & Q(peer_id=key.peer_id)


def _locked() -> QuerySet[ReplicationLink]:
    return ReplicationLink.objects.select_for_update(of=["self"], no_key=True).order_by("pk")


def _to_records(rows: QuerySet[ReplicationLink]) -> list[LinkRecord]:
    columns = rows.values_list("pk", "topic_id", "peer__name", "backlog_quota_bytes")
    return [LinkRecord(*row) for row in columns]


# Gaps
#
# A link has at most one row per cause.

_RECORD_GAP = """
INSERT INTO scalable_replicationgap AS gap (link_id, cause, messages, detail, first_at, last_at)
SELECT id, %s, %s, %s, clock_timestamp(), clock_timestamp() FROM scalable_replicationlink
 WHERE id = %s FOR NO KEY UPDATE
ON CONFLICT (link_id, cause) DO UPDATE
   SET messages = gap.messages + excluded.messages, detail = excluded.detail, last_at = excluded.last_at
"""


def record_gap(link_id: int, cause: GapCause, *, messages: int = 0, detail: str) -> None:
    """Lock a link and add to its gap, unless the link was deleted. `messages` is 0 if it is unknown."""
    prepared.execute(_RECORD_GAP, [cause.value, messages, detail, link_id])


def list_gap_details(link_id: int) -> list[str]:
    return list(
        ReplicationGap.objects.filter(link_id=link_id).order_by("pk").values_list("detail", flat=True)
    )


def delete_gaps(link_ids: Collection[int]) -> dict[str, int]:
    """Delete the gaps of locked links. Return their message counts by cause."""
    rows = ReplicationGap.objects.filter(link_id__in=link_ids)
    counts: dict[str, int] = {}
    for cause, messages in rows.values_list("cause", "messages"):
        counts[cause] = counts.get(cause, 0) + messages
    rows.delete()
    return counts


# Leases

_OWNERS = """
SELECT id, lease_token, CASE WHEN lease_expires_at > clock_timestamp() THEN owner END,
       lease_expires_at < clock_timestamp() + make_interval(secs => %s)
FROM scalable_replicationlink WHERE NOT paused ORDER BY id
"""
# A paused replicator can hold a row lock, so this statement never waits for one.
_EXTEND_LEASES = """
UPDATE scalable_replicationlink
SET lease_token = lease_token + (owner <> %(owner)s)::integer, owner = %(owner)s,
    lease_expires_at = clock_timestamp() + make_interval(secs => %(seconds)s)
WHERE id = ANY (ARRAY(
    SELECT id FROM scalable_replicationlink
    JOIN unnest(%(ids)s::bigint[], %(tokens)s::bigint[]) AS seen (id, lease_token) USING (id, lease_token)
    WHERE NOT paused FOR NO KEY UPDATE OF scalable_replicationlink SKIP LOCKED))
"""
_OWNED = """
SELECT link.id, link.lease_token, link.topic_id, peer.name
FROM scalable_replicationlink link JOIN scalable_peer peer ON peer.id = link.peer_id
WHERE link.owner = %s AND NOT link.paused
"""


@dataclass(frozen=True, slots=True)
class LinkLease(Lease[ReplicationLink]):
    incarnation: int
    peer: str


def acquire_leases(owner: str, *, lease_seconds: float) -> list[LinkLease]:
    """Renew a replicator's leases, take its share of the other links, and return all its leases.

    It takes every free link, and links of any replicator that has at least two more than itself.
    """
    rows = prepared.execute(_OWNERS, [lease_seconds * 2 / 3])
    if not rows:
        return []

    link_counts = Counter(holder or owner for _, _, holder, _ in rows)  # The free links count as ours.
    tokens = {}  # Of the leases to take or renew, by link id
    for link_id, token, holder, needs_renewal in rows:
        if holder is None or (holder == owner and needs_renewal):
            tokens[link_id] = token
        elif link_counts[holder] > link_counts[owner] + 1:
            link_counts[holder] -= 1
            link_counts[owner] += 1
            tokens[link_id] = token

    if tokens:
        values = {"owner": owner, "seconds": lease_seconds, "ids": [*tokens], "tokens": [*tokens.values()]}
        prepared.execute(_EXTEND_LEASES, values)
    return [LinkLease(ReplicationLink, *row) for row in prepared.execute(_OWNED, [owner])]


def release_leases(owner: str) -> None:
    """Free a replicator's links, so that another one need not wait for the leases to expire."""
    rows = ReplicationLink.objects.filter(owner=owner)
    leases.revoke(rows, owner="", lease_expires_at=None, msg_rate=0, byte_rate=0)


def read_lease_age_seconds(lease: LinkLease) -> float:
    """Return the age of the link, which is that of its reserved subscription. Raises LeaseLost."""
    row = Subscription.objects.filter(topic_id=lease.incarnation, name=subscription_name(lease.peer)).first()
    if row is None:
        raise lease.lost_error()
    return max(0.0, (database_now() - row.created_at).total_seconds())


_WAITING_TOPICS = """
SELECT topic.name FROM scalable_replicationlink AS link JOIN scalable_topic AS topic ON topic.id = topic_id
 WHERE link.state <> 'replicating' AND link.id <> %(link_id)s
   AND link.peer_id = (SELECT id FROM scalable_peer WHERE name = %(peer)s)
   AND topic.namespace_id = (SELECT namespace_id FROM scalable_topic WHERE id = %(incarnation)s)
 ORDER BY link.state <> 'stopped', link.id DESC LIMIT %(limit)s
"""


def list_waiting_topics(lease: LinkLease, *, limit: int) -> list[str]:
    """Return the other topics of a link's namespace whose links to the same peer are not replicating.

    The stopped ones come first, because the peer may have refused or deleted them.
    """
    values = {"link_id": lease.row_id, "peer": lease.peer, "incarnation": lease.incarnation, "limit": limit}
    return [name for (name,) in prepared.execute(_WAITING_TOPICS, values, prepare=False)]


def find_link(link_id: int) -> ReplicationLink | None:
    return ReplicationLink.objects.select_related("peer").filter(pk=link_id).first()


# Status
#
# A set of scopes of None stands for all scopes.

_HAS_GAP = Exists(ReplicationGap.objects.filter(link=OuterRef("pk")))
LINK_STATE = Case(
    When(paused=True, then=Value(LinkState.PAUSED.value)),
    When(state=LinkState.STOPPED, then=F("state")),
    When(Q(lease_expires_at=None) | Q(lease_expires_at__lte=Now()), then=Value(LinkState.WAITING.value)),
    When(_HAS_GAP, state=LinkState.REPLICATING, then=Value(LinkState.GAP.value)),
    default=F("state"),
)
_URGENCY = Case(*(When(status=state, then=rank) for rank, state in enumerate(STATES_BY_URGENCY)))
_SENDING = {LinkState.REPLICATING, LinkState.GAP}


@dataclass(frozen=True, slots=True)
class GapRecord:
    cause: GapCause
    messages: int
    detail: str
    first_at_ms: int
    last_at_ms: int


@dataclass(frozen=True, slots=True)
class LinkStatus:
    topic: str
    peer: str
    state: LinkState
    reason: str
    msg_rate: float
    byte_rate: float
    replicated_messages: int
    backlog_messages: int
    backlog_bytes: int
    backlog_quota_bytes: int
    lag_seconds: float
    measured_at_ms: int | None
    gaps: list[GapRecord]


@dataclass(slots=True)
class PeerStatus:
    """The totals of a peer's links. `lag_seconds` and `quota_ratio` are those of the worst link."""

    links: dict[str, int] = field(default_factory=dict)
    links_with_gaps: int = 0
    msg_rate: float = 0
    byte_rate: float = 0
    backlog_messages: int = 0
    backlog_bytes: int = 0
    lag_seconds: float = 0
    quota_ratio: float = 0
    measured_at_ms: int | None = None

    @property
    def state(self) -> LinkState | None:
        """The most urgent state of any link."""
        return next((state for state in STATES_BY_URGENCY if state in self.links), None)


def summarize_peers(scopes: Collection[Scope] | None) -> defaultdict[int, PeerStatus]:
    """Return the totals of the links in the scopes, by peer id."""
    links = ReplicationLink.objects.filter(topic__in=access.visible_topics(scopes))
    groups = links.values("peer_id", status=LINK_STATE, has_gap=_HAS_GAP).annotate(
        count=Count("pk"),
        total_msg_rate=Sum("msg_rate"),
        total_byte_rate=Sum("byte_rate"),
        messages=Sum("backlog_messages"),
        size_bytes=Sum("backlog_bytes"),
        max_lag_seconds=Max("lag_seconds"),
        oldest_measured_at=Min("measured_at"),
        quota_ratio=Max(
            Cast("backlog_bytes", FloatField()) / F("backlog_quota_bytes"),
            filter=Q(backlog_quota_bytes__lt=NO_BACKLOG_QUOTA),
            default=0.0,
        ),
    )

    totals: defaultdict[int, PeerStatus] = defaultdict(PeerStatus)
    for group in groups:
        total = totals[group["peer_id"]]
        state = group["status"]
        total.links[state] = total.links.get(state, 0) + group["count"]
        if group["has_gap"]:
            total.links_with_gaps += group["count"]

        total.backlog_messages += group["messages"]
        total.backlog_bytes += group["size_bytes"]
        total.lag_seconds = max(total.lag_seconds, group["max_lag_seconds"])
        total.quota_ratio = max(total.quota_ratio, group["quota_ratio"])
        times_ms = (total.measured_at_ms, optional_milliseconds(group["oldest_measured_at"]))
        total.measured_at_ms = min(filter(None, times_ms), default=None)
        if state in _SENDING:
            total.msg_rate += group["total_msg_rate"]
            total.byte_rate += group["total_byte_rate"]
    return totals


def list_links(scopes: Collection[Scope] | None, selector: TopicSelector, page: slice) -> list[LinkStatus]:
    """Return a page of links, with the most urgent states first."""
    rows = (
        ReplicationLink.objects.filter(topic__in=selector.select(scopes))
        .annotate(status=LINK_STATE)
        .order_by(_URGENCY, "topic__name", "pk")
        .select_related("peer", "topic__namespace")
        .prefetch_related("gaps")
    )
    return [_to_status(row, LinkState(row.status)) for row in rows[page]]


def list_rules(
    scopes: Collection[Scope] | None, selector: TopicSelector, page: slice
) -> list[rules.RuleRecord]:
    """Return a page of the rules of the selected topics and namespaces."""
    namespaces = access.visible_namespaces(scopes)
    if selected := selector.topic or selector.namespace:
        namespaces = namespaces.filter(tenant=selected.tenant, name=selected.namespace)

    is_selected = Q(topic=None, namespace__in=namespaces) | Q(topic__in=selector.select(scopes))
    return rules.to_records(ReplicationRule.objects.filter(is_selected), page)


def _to_status(row: ReplicationLink, state: LinkState) -> LinkStatus:
    return LinkStatus(
        topic=str(TopicName(row.topic.namespace.tenant, row.topic.namespace.name, row.topic.name)),
        peer=row.peer.name,
        state=state,
        reason="No replicator has started this link." if state is LinkState.WAITING else row.reason,
        msg_rate=row.msg_rate if state in _SENDING else 0,
        byte_rate=row.byte_rate if state in _SENDING else 0,
        replicated_messages=row.replicated_messages,
        backlog_messages=row.backlog_messages,
        backlog_bytes=row.backlog_bytes,
        backlog_quota_bytes=row.backlog_quota_bytes,
        lag_seconds=row.lag_seconds,
        measured_at_ms=optional_milliseconds(row.measured_at),
        gaps=[
            GapRecord(
                GapCause(gap.cause),
                gap.messages,
                gap.detail,
                milliseconds(gap.first_at),
                milliseconds(gap.last_at),
            )
            for gap in row.gaps.all()
        ],
    )
