"""Queries for the pauses of subscriptions, and for the nodes that have applied them."""

import uuid
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from django.db.models.functions import Coalesce

from scalable.db import prepared
from scalable.domain.names import TopicName
from scalable.domain.pause_requests import PauseRequest, list_in_force
from scalable.metadata.clock import ClockTimestamp, milliseconds, optional_milliseconds, to_datetime
from scalable.metadata.nodes import NODE_IS_ALIVE
from scalable.models import Node, Subscription

_INCREMENT_VERSION = """
INSERT INTO scalable_pauseversion AS stored (id, version) VALUES (1, 1)
ON CONFLICT (id) DO UPDATE SET version = stored.version + 1 RETURNING version
"""
_STATE = """
SELECT coalesce(array_agg(id) FILTER (WHERE NOT has_ended), '{}'),
       coalesce(bool_or(has_ended), false)
       OR EXISTS (SELECT FROM scalable_writepause WHERE paused_until <= clock_timestamp()),
       coalesce((SELECT version FROM scalable_pauseversion), 0),
       (SELECT pause_version FROM scalable_node WHERE id = %(node_id)s),
       EXISTS (SELECT FROM scalable_node WHERE id = %(node_id)s AND prefetch_limits IS NULL),
       ARRAY(SELECT ARRAY[id, rate_limit] FROM scalable_subscription WHERE rate_limit IS NOT NULL)
  FROM (SELECT id, coalesce(paused_until <= clock_timestamp(), false) AS has_ended
          FROM scalable_subscription WHERE paused_at IS NOT NULL) AS paused
"""
_PREFETCH_LIMIT = f"""
SELECT coalesce(sum((prefetch_limits ->> %(subscription_id)s::text)::bigint), 0),
       bool_or(prefetch_limits IS NULL)
  FROM scalable_node AS node WHERE {NODE_IS_ALIVE}
"""
_UNCONFIRMED = f"""
SELECT EXISTS (SELECT FROM scalable_node AS node WHERE pause_version < %(version)s AND {NODE_IS_ALIVE})
"""


class PauseState(NamedTuple):
    """All pauses in one snapshot, which includes every pause request up to `version`.

    `has_ended` is set if a pause of deliveries or of writes has reached its end, and is still stored.
    `confirmed_version` is what the reading node last confirmed, or None if that node is not registered. The
    node `lacks_prefetch_limits` if its row is new.
    """

    subscription_ids: frozenset[int]
    has_ended: bool
    version: int
    confirmed_version: int | None
    lacks_prefetch_limits: bool
    rate_limits: Mapping[int, int]
    """In messages per second, by subscription id. Their changes have versions too."""


class EndedPause(NamedTuple):
    subscription_id: int
    topic: TopicName


def read_requests(subscription_id: int, *, now_ms: int) -> list[PauseRequest]:
    """Return the requests of a subscription's pause, or none if it has no pause in force."""
    rows = Subscription.objects.filter(pk=subscription_id)
    row = rows.values_list("paused_by", "paused_at", "paused_until", "covered_pauses").first()
    if row is None:
        return []

    actor, paused_at, paused_until, covered = row
    if paused_at is None:
        return []
    first = PauseRequest(actor, milliseconds(paused_at), optional_milliseconds(paused_until))
    return list_in_force(first, load_covered(covered), now_ms=now_ms)


def load_covered(stored: Iterable[Mapping[str, Any]] | None) -> tuple[PauseRequest, ...]:
    return tuple(PauseRequest(**fields) for fields in stored or ())


def dump_covered(covered: Iterable[PauseRequest]) -> list[dict[str, Any]]:
    return [request._asdict() for request in covered]


def write(
    subscription_id: int, *, until_ms: int | None, actor: str, covered: Sequence[PauseRequest] = ()
) -> None:
    """Pause a locked subscription. If it is paused already, it keeps the start of that pause."""
    Subscription.objects.filter(pk=subscription_id).update(
        paused_at=Coalesce("paused_at", ClockTimestamp()),
        paused_until=None if until_ms is None else to_datetime(until_ms),
        paused_by=actor,
        covered_pauses=dump_covered(covered),
        idle_since=None,
    )


def clear(subscription_id: int) -> None:
    """Resume a locked subscription. Its time to expiry starts again."""
    Subscription.objects.filter(pk=subscription_id).update(
        paused_at=None, paused_until=None, paused_by="", covered_pauses=None, idle_since=None
    )


def lock_ended(*, limit: int) -> list[EndedPause]:
    """Lock and return subscriptions whose pause has reached its end. Skip those that are locked."""
    ended = Subscription.objects.filter(paused_at__isnull=False, paused_until__lte=ClockTimestamp())
    rows = ended.select_for_update(skip_locked=True, no_key=True, of=["self"]).values_list(
        "pk", "topic__namespace__tenant", "topic__namespace__name", "topic__name"
    )
    return [EndedPause(subscription_id, TopicName(*name)) for subscription_id, *name in rows[:limit]]


def increment_version() -> int:
    """Return the version of this transaction's pause. The row's lock keeps versions in commit order."""
    [(version,)] = prepared.execute(_INCREMENT_VERSION)
    return int(version)


def read_version() -> int:
    [(version,)] = prepared.execute("SELECT coalesce(max(version), 0) FROM scalable_pauseversion", [])
    return int(version)


def read_state(node_id: uuid.UUID) -> PauseState:
    [row] = prepared.execute(_STATE, {"node_id": node_id})
    paused_ids, has_ended, version, confirmed_version, lacks_prefetch_limits, rate_limits = row
    return PauseState(
        frozenset(paused_ids), has_ended, version, confirmed_version, lacks_prefetch_limits, dict(rate_limits)
    )


def confirm(node_id: uuid.UUID, version: int) -> None:
    """Record that a node has applied all pauses up to a version."""
    Node.objects.filter(pk=node_id).update(pause_version=version)


def is_confirmed(version: int, *, node_timeout_seconds: float) -> bool:
    """Return whether every live node has applied the pauses up to a version."""
    values = {"version": version, "node_timeout_seconds": node_timeout_seconds}
    [(has_unconfirmed,)] = prepared.execute(_UNCONFIRMED, values)
    return not has_unconfirmed


def write_prefetch_limits(node_id: uuid.UUID, limits: Mapping[int, int]) -> None:
    Node.objects.filter(pk=node_id).update(prefetch_limits=limits)


def read_prefetch_limit(subscription_id: int, *, node_timeout_seconds: float) -> int | None:
    """Return the sum of a subscription's `Node.prefetch_limits`, or None if a live node records none."""
    values = {"subscription_id": str(subscription_id), "node_timeout_seconds": node_timeout_seconds}
    [(limit, is_unknown)] = prepared.execute(_PREFETCH_LIMIT, values)
    return None if is_unknown else int(limit)
