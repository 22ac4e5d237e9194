"""Pause and resume the delivery to a subscription's consumers. See docs/design/ordered-delivery.md#pauses.

Each pause gets a *version* from one rising counter. The nodes confirm the versions that they have applied, so
a caller can wait until the deliveries have really stopped.
"""

from django.conf import settings
from django.db import transaction

from scalable import events
from scalable.domain.access import Subject
from scalable.domain.errors import InvalidParameter, SubscriptionNotPausable
from scalable.domain.names import TopicName
from scalable.domain.pause_requests import PauseRequest, add_request
from scalable.domain.subscription_actions import find_own_reader
from scalable.metadata import pauses, subscriptions
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.stats_schedule import schedule_measurement_on_commit
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services import audit
from scalable.services.subscriptions.access import access_subscription

END_ACTOR = "pause-end"
ENDED_PER_TRANSACTION = 100


@transaction.atomic
def pause(
    *, name: TopicName, subscription: str, until_ms: int | None, subject: Subject, keep_longer: bool = True
) -> int:
    """Pause a subscription, or extend its pause. Return the version for `is_confirmed`.

    Without `keep_longer`, the new end also replaces a later one. Raises the errors of `check_pause`.
    """
    locked = access_subscription(name, subscription, subject, lock=True)
    _check(name, locked, until_ms)

    now_ms = milliseconds(database_now())
    first, *covered = add_request(
        pauses.read_requests(locked.subscription_id, now_ms=now_ms),
        actor=subject.role,
        until_ms=until_ms,
        keep_longer=keep_longer,
        now_ms=now_ms,
    )

    pauses.write(locked.subscription_id, until_ms=first.until_ms, actor=first.actor, covered=covered)
    audit.record(
        "subscription.pause",
        f"{name}/subscriptions/{subscription}",
        before={"untilMs": locked.pause.until_ms, "by": locked.pause.actor} if locked.pause else None,
        after={"untilMs": first.until_ms, "by": first.actor, "requestedUntilMs": until_ms},
    )
    _announce(locked)
    return pauses.increment_version()


def check_pause(
    *, name: TopicName, subscription: str, until_ms: int | None, subject: Subject
) -> SubscriptionRecord:
    """Return the subscription if `pause` would accept the request.

    Raises TopicNotFound, InvalidName, SubscriptionNotFound, SubscriptionForbidden, SubscriptionNotPausable,
    SubscriptionReserved or InvalidParameter.
    """
    record = access_subscription(name, subscription, subject)
    _check(name, record, until_ms)
    return record


def list_requests(*, name: TopicName, subscription: str, subject: Subject) -> list[PauseRequest]:
    """Return the requests that a resume would end. Raises the errors of `resume`."""
    record = access_subscription(name, subscription, subject)
    return pauses.read_requests(record.subscription_id, now_ms=milliseconds(database_now()))


def is_confirmed(version: int) -> bool:
    """Return whether every live node has stopped the deliveries of the pause with this version."""
    return pauses.is_confirmed(version, node_timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS)


@transaction.atomic
def resume(*, name: TopicName, subscription: str, subject: Subject) -> None:
    """End a subscription's pause, if it has one.

    Raises TopicNotFound, InvalidName, SubscriptionNotFound, SubscriptionReserved or SubscriptionForbidden.
    """
    _end(name, access_subscription(name, subscription, subject, lock=True))


@transaction.atomic
def remove_ended() -> None:
    """Remove and audit a page of the pauses that have reached their end. Every node may call this at once."""
    for subscription_id, topic in pauses.lock_ended(limit=ENDED_PER_TRANSACTION):
        _end(topic, subscriptions.get(subscription_id), actor=END_ACTOR)


def _check(name: TopicName, subscription: SubscriptionRecord, until_ms: int | None) -> None:
    engine = subscriptions.find_job_engine(subscription.subscription_id)
    if reader := find_own_reader(name.tenant, subscription.name, engine):
        raise SubscriptionNotPausable(
            subscription=subscription.name, problem=reader.problem, remedy=reader.remedy
        )
    if until_ms is not None and until_ms <= milliseconds(database_now()):
        raise InvalidParameter(parameter="untilMs", value=until_ms, problem="the end must be in the future")


def _end(name: TopicName, locked: SubscriptionRecord, *, actor: str = "") -> None:
    """Remove and audit the subscription's pause, if any. `actor` names who ended it, if no client did."""
    if locked.pause is None:
        return

    pauses.clear(locked.subscription_id)
    audit.record(
        "subscription.resume",
        f"{name}/subscriptions/{locked.name}",
        actor=actor,
        before={"sinceMs": locked.pause.since_ms, "untilMs": locked.pause.until_ms},
    )
    _announce(locked)


def _announce(subscription: SubscriptionRecord) -> None:
    events.publish(events.PausesChanged())
    schedule_measurement_on_commit(subscription.incarnation)
