"""Read the state, rate and lag of replication. A set of scopes of None stands for all scopes."""

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, field

from django.db.models import Case, Count, Exists, F, FloatField, Max, OuterRef, Q, Sum, Value, When
from django.db.models.functions import Cast, Now

from scalable.domain.access import Scope
from scalable.domain.names import TopicName
from scalable.domain.peers import STATES_BY_URGENCY, GapCause, LinkState
from scalable.metadata.access import visibility
from scalable.metadata.access.visibility import TopicSelector
from scalable.metadata.clock import milliseconds, optional_milliseconds
from scalable.metadata.peers import rules
from scalable.models import ReplicationGap, ReplicationLink, ReplicationRule

_HAS_GAP = Exists(ReplicationGap.objects.filter(link=OuterRef("pk")))
_STATE = Case(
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

    @property
    def state(self) -> LinkState | None:
        """The most urgent state of any link."""
        return next((state for state in STATES_BY_URGENCY if state in self.links), None)


def summarize_peers(scopes: Collection[Scope] | None) -> defaultdict[int, PeerStatus]:
    """Return the totals of the links in the scopes, by peer id."""
    links = ReplicationLink.objects.filter(topic__in=visibility.topics(scopes))
    groups = links.values("peer_id", status=_STATE, has_gap=_HAS_GAP).annotate(
        count=Count("pk"),
        total_msg_rate=Sum("msg_rate"),
        total_byte_rate=Sum("byte_rate"),
        messages=Sum("backlog_messages"),
        size_bytes=Sum("backlog_bytes"),
        max_lag_seconds=Max("lag_seconds"),
        quota_ratio=Max(Cast("backlog_bytes", FloatField()) / F("backlog_quota_bytes")),
    )
    totals: defaultdict[int, PeerStatus] = defaultdict(PeerStatus)
    for group in groups:
        total, state = totals[group["peer_id"]], group["status"]
        total.links[state] = total.links.get(state, 0) + group["count"]
        total.links_with_gaps += group["count"] if group["has_gap"] else 0
        total.backlog_messages += group["messages"]
        total.backlog_bytes += group["size_bytes"]
        total.lag_seconds = max(total.lag_seconds, group["max_lag_seconds"])
        total.quota_ratio = max(total.quota_ratio, group["quota_ratio"])
        if state in _SENDING:
            total.msg_rate += group["total_msg_rate"]
            total.byte_rate += group["total_byte_rate"]
    return totals


def list_links(scopes: Collection[Scope] | None, selector: TopicSelector, page: slice) -> list[LinkStatus]:
    """Return a page of links, with the most urgent states first."""
    rows = (
        ReplicationLink.objects.filter(topic__in=selector.select(scopes))
        .annotate(status=_STATE)
        .order_by(_URGENCY, "topic__name", "pk")
        .select_related("peer", "topic__namespace")
        .prefetch_related("gaps")
    )
    return [_to_status(row, LinkState(row.status)) for row in rows[page]]


def list_rules(
    scopes: Collection[Scope] | None, selector: TopicSelector, page: slice
) -> list[rules.RuleRecord]:
    """Return a page of the rules of the selected topics and namespaces."""
    namespaces = visibility.namespaces(scopes)
    if selected := selector.topic or selector.namespace:
        namespaces = namespaces.filter(tenant=selected.tenant, name=selected.namespace)
    wanted = Q(topic=None, namespace__in=namespaces) | Q(topic__in=selector.select(scopes))
    return rules.to_records(ReplicationRule.objects.filter(wanted), page)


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
