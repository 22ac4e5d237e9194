"""Queries for what only checkpoint groups record. The caller holds the subscription's lock."""

import uuid
from collections.abc import Collection, Iterable

import msgspec

from scalable.domain.subscriptions.resumption import LastRestore
from scalable.models import ConsumerRegistration, Subscription

MAX_LOST_SEGMENTS = 100


def read_last_restore(subscription_id: int) -> LastRestore | None:
    stored = Subscription.objects.values_list("last_restore", flat=True).get(pk=subscription_id)
    return msgspec.convert(stored, LastRestore | None)


def write_last_restore(subscription_id: int, restore: LastRestore) -> None:
    """The losses after the restored checkpoint replace the group's, and stay until a member commits."""
    lost_ids = sorted(gap.segment_id for gap in restore.skipped)[-MAX_LOST_SEGMENTS:]
    rows = Subscription.objects.filter(pk=subscription_id)
    rows.update(last_restore=msgspec.to_builtins(restore), lost_segment_ids=lost_ids)


def write_lost_segments(subscription_id: int, segment_ids: Iterable[int]) -> None:
    newest_ids = sorted(segment_ids)[-MAX_LOST_SEGMENTS:]
    Subscription.objects.filter(pk=subscription_id).update(lost_segment_ids=newest_ids)


def supersede_sessions(subscription_id: int, consumers: Collection[str]) -> None:
    """Make these members fail with SessionSuperseded if they reconnect. Their registrations stay."""
    rows = ConsumerRegistration.objects.filter(subscription_id=subscription_id, name__in=consumers)
    rows.update(session_id=uuid.uuid4().hex)
