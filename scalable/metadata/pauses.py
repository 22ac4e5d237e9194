"""Queries for the pauses of subscriptions, and for the nodes that have applied them."""

import uuid
from typing import NamedTuple

from django.db.models.functions import Coalesce

from scalable.domain.names import TopicName
from scalable.metadata.clock import ClockTimestamp, to_datetime
from scalable.metadata.subscriptions import NODE_IS_ALIVE
from scalable.models import Node, Subscription
from scalable.utils import prepared

_INCREMENT_VERSION = """
INSERT INTO scalable_pauseversion AS stored (id, version) VALUES (1, 1)
ON CONFLICT (id) DO UPDATE SET version = stored.version + 1 RETURNING version
"""
_STATE = """
SELECT coalesce(array_agg(id) FILTER (WHERE NOT has_ended), '{}'), coalesce(bool_or(has_ended), false),
       coalesce((SELECT version FROM scalable_pauseversion), 0),
       (SELECT pause_version FROM scalable_node WHERE id = %s)
  FROM (SELECT id, coalesce(paused_until <= clock_timestamp(), false) AS has_ended
          FROM scalable_subscription WHERE paused_at IS NOT NULL) AS paused
"""
_UNCONFIRMED = f"""
SELECT EXISTS (SELECT FROM scalable_node AS node WHERE pause_version < %(version)s AND {NODE_IS_ALIVE})
"""


class PauseState(NamedTuple):
    """All pauses in one snapshot, which includes every pause request up to `version`.

    `has_ended` is set if a pause that has reached its end is still stored. `confirmed_version` is what the
    reading node last confirmed, or None if that node is not registered.
    """

    subscription_ids: frozenset[int]
    has_ended: bool
    version: int
    confirmed_version: int | None


class EndedPause(NamedTuple):
    subscription_id: int
    topic: TopicName


def write(subscription_id: int, *, until_ms: int | None, actor: str) -> None:
    """Pause a locked subscription. If it is paused already, it keeps the start of that pause."""
    Subscription.objects.filter(pk=subscription_id).update(
        paused_at=Coalesce("paused_at", ClockTimestamp()),
        paused_until=None if until_ms is None else to_datetime(until_ms),
        paused_by=actor,
        idle_since=None,
    )


def clear(subscription_id: int) -> None:
    """Resume a locked subscription. Its time to expiry starts again."""
    Subscription.objects.filter(pk=subscription_id).update(
        paused_at=None, paused_until=None, paused_by="", idle_since=None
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


def read_state(node_id: uuid.UUID) -> PauseState:
    [(subscription_ids, has_ended, version, confirmed_version)] = prepared.execute(_STATE, [node_id])
    return PauseState(frozenset(subscription_ids), has_ended, version, confirmed_version)


def confirm(node_id: uuid.UUID, version: int) -> None:
    """Record that a node has applied all pauses up to a version."""
    Node.objects.filter(pk=node_id).update(pause_version=version)


def is_confirmed(version: int, *, node_timeout_seconds: float) -> bool:
    """Return whether every live node has applied the pauses up to a version."""
    values = {"version": version, "node_timeout_seconds": node_timeout_seconds}
    [(has_unconfirmed,)] = prepared.execute(_UNCONFIRMED, values)
    return not has_unconfirmed
