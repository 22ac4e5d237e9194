"""Pause and resume the delivery to subscriptions."""

from functools import partial

from scalable.api.core.parsing import Query
from scalable.api.rest.common import SUBSCRIPTION, PreviewQuery, TimeMs
from scalable.api.rest.router import Router
from scalable.api.rest.waiting import pause_and_confirm
from scalable.domain.access import Permission, Subject
from scalable.domain.capabilities import Capability
from scalable.domain.errors import (
    PauseUnconfirmed,
    SubscriptionForbidden,
    SubscriptionNotFound,
    SubscriptionNotPausable,
    SubscriptionReserved,
    TopicNotFound,
)
from scalable.domain.names import TopicName
from scalable.domain.pause_requests import warn_of_pause, warn_of_resume
from scalable.domain.subscriptions.pauses import Pause, WarningCode, find_warnings
from scalable.services.pause_warnings import plan_pause
from scalable.services.subscriptions import pauses
from scalable.wire import rest

api = Router("Subscriptions")

ERRORS = (TopicNotFound, SubscriptionNotFound, SubscriptionForbidden)
PAUSED = "The subscription is"


class PauseQuery(Query):
    """Without `untilMs`, the pause lasts until the subscription is resumed.

    An existing pause that lasts at least as long stays, with its author. `keepLonger=false` replaces its end.
    """

    until_ms: TimeMs | None = None
    keep_longer: bool = True
    preview: bool = False


@api.post(
    f"{SUBSCRIPTION}/pause",
    Permission.CONSUME,
    errors=[*ERRORS, SubscriptionNotPausable, SubscriptionReserved, PauseUnconfirmed],
    audit="subscription.pause",
    needs=Capability.PAUSE,
)
def pause_subscription(
    topic: TopicName, subscription: str, query: PauseQuery, subject: Subject
) -> rest.PausePreview | None:
    """Stop the delivery to all consumers of a subscription, or extend its pause."""
    if query.preview:
        plan = plan_pause(name=topic, subscription=subscription, until_ms=query.until_ms, subject=subject)
        overlaps = warn_of_pause(
            pauses.list_requests(name=topic, subscription=subscription, subject=subject),
            paused=PAUSED,
            actor=subject.role,
            until_ms=query.until_ms,
            keep_longer=query.keep_longer,
        )
        warnings: list[tuple[WarningCode, str]] = [*overlaps, *find_warnings(plan)]
        return {
            "warnings": [{"code": code, "message": message} for code, message in warnings],
            "prefetchedMessages": plan.prefetched_messages,
        }

    pause = partial(
        pauses.pause,
        name=topic,
        subscription=subscription,
        until_ms=query.until_ms,
        subject=subject,
        keep_longer=query.keep_longer,
    )
    if not pause_and_confirm(pause):
        raise PauseUnconfirmed(subscription=subscription)
    return None


@api.post(
    f"{SUBSCRIPTION}/resume",
    Permission.CONSUME,
    errors=ERRORS,
    audit="subscription.resume",
    needs=Capability.PAUSE,
)
def resume_subscription(
    topic: TopicName, subscription: str, query: PreviewQuery, subject: Subject
) -> rest.ResumePreview | None:
    """Resume the delivery, whoever has paused the subscription."""
    if query.preview:
        requests = pauses.list_requests(name=topic, subscription=subscription, subject=subject)
        warnings = warn_of_resume(requests, paused=PAUSED, actor=subject.role)
        return {"warnings": [{"code": code, "message": message} for code, message in warnings]}

    pauses.resume(name=topic, subscription=subscription, subject=subject)
    return None


def serialize_pause(pause: Pause | None) -> rest.Pause | None:
    if pause is None:
        return None
    return {"sinceMs": pause.since_ms, "untilMs": pause.until_ms, "by": pause.actor}
