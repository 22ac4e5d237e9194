"""Let a request wait for an operation or a pause, with a timeout and without a database connection."""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial

from django.conf import settings
from rest_framework.request import Request
from rest_framework.reverse import reverse

from scalable.api.core.authentication import authorize_again
from scalable.api.rest.router import Accepted
from scalable.domain.errors import (
    OperationAborted,
    OperationNotFound,
    SegmentClaimed,
    SubscriptionInUse,
    TopicDeleted,
    TopicInUse,
    error_from_json,
)
from scalable.domain.names import TopicName
from scalable.domain.operations import Outcome
from scalable.node import fairness
from scalable.node.notifier import notifier, operation_key
from scalable.services.operations import requests as operation_requests
from scalable.services.operations.requests import OperationRecord
from scalable.services.subscriptions import pauses
from scalable.utils.threads import ConcurrencyLimit, release_before_waiting
from scalable.wire import rest

IN_USE_DELAYS_SECONDS = (0.05, 0.2, 0.5, 1.0)
FIRST_CONFIRMATION_POLL_SECONDS = 0.01
MAX_CONFIRMATION_POLL_SECONDS = 0.25
PREFERENCE_HEADER = "Preference-Applied"
RESPOND_ASYNC = "respond-async"

_waiting = ConcurrencyLimit(per_tenant=64)


def run_operation(request: Request, start: Callable[[], OperationRecord]) -> Accepted[rest.Operation] | None:
    """Start an operation and wait for it. Return None on success, or the operation if it is unfinished.

    Raises the operation's error if it failed, OperationAborted if it was aborted, TopicDeleted if the
    topic was deleted meanwhile, and TooManyRequests if too many requests are already waiting.
    """
    if prefers_async(request):
        return _accepted(request, start(), preference_applied=True)

    with _wait_slot():
        operation = start()
        try:
            latest = _wait_until_finished(operation)
        except OperationNotFound:
            raise TopicDeleted(topic=str(operation.topic)) from None

    authorize_again(request)
    if latest.outcome is None:
        return _accepted(request, latest)
    _raise_failure(latest)
    return None


def prefers_async(request: Request) -> bool:
    return prefers(request, RESPOND_ASYNC)


def prefers(request: Request, name: str) -> bool:
    """Return whether the request's `Prefer` header has this preference (RFC 7240)."""
    preferences = str(request.headers.get("Prefer", "")).split(",")
    names = [preference.partition(";")[0].strip().lower() for preference in preferences]
    return name in names


def retry_while_in_use(request: Request, delete: Callable[[], None]) -> None:
    """Retry a deletion briefly, because a node records a disconnect only after the client has closed."""
    for delay_seconds in IN_USE_DELAYS_SECONDS:
        with suppress(TopicInUse, SubscriptionInUse):
            return delete()

        release_before_waiting()
        with _wait_slot():
            time.sleep(delay_seconds)
        authorize_again(request)
    return delete()


def retry_while_claimed(request: Request, name: TopicName, action: Callable[[], object]) -> None:
    """Call `action`, and retry it whenever the operation that blocked it finishes.

    Raises SegmentClaimed on timeout or if the client prefers not to wait, and TooManyRequests if too many
    requests are already waiting.
    """
    deadline = time.monotonic() + settings.SCALABLE_OPERATION_WAIT_SECONDS
    while True:
        try:
            action()
            return
        except SegmentClaimed as claimed:
            remaining_seconds = deadline - time.monotonic()
            if remaining_seconds <= 0 or prefers_async(request):
                raise

            with _wait_slot():
                notifier.wait_blocking(
                    operation_key(claimed.operation_id),
                    timeout_seconds=remaining_seconds,
                    predicate=partial(_is_finished_or_deleted, name, claimed.operation_id),
                )
            authorize_again(request)


def pause_and_confirm(pause: Callable[[], int]) -> bool:
    """Store a pause, and return whether every live node has applied it in time.

    The wait outlasts the heartbeat of a node that has just failed. Raises TooManyRequests if too many
    requests are already waiting.
    """
    with _wait_slot():
        version = pause()

        timeout_seconds = settings.SCALABLE_NODE_TIMEOUT_SECONDS + settings.SCALABLE_NODE_HEARTBEAT_SECONDS
        deadline = time.monotonic() + timeout_seconds
        delay_seconds = FIRST_CONFIRMATION_POLL_SECONDS

        while not pauses.is_confirmed(version):
            if time.monotonic() >= deadline:
                return False
            release_before_waiting()
            time.sleep(delay_seconds)
            delay_seconds = min(2 * delay_seconds, MAX_CONFIRMATION_POLL_SECONDS)
    return True


def _is_finished_or_deleted(name: TopicName, operation_id: str) -> bool | None:
    """Return None instead of False, because `wait_blocking` keeps waiting only while it gets None."""
    try:
        operation = operation_requests.get_operation(name=name, operation_id=operation_id)
    except OperationNotFound:  # The topic was deleted.
        return True
    finally:
        release_before_waiting()
    return None if operation.outcome is None else True


def _wait_slot() -> AbstractContextManager[None]:
    # Callers take a slot before they create the operation, so a rejected request changes nothing.
    caller = fairness.current()
    limit_name = "requests that wait for an operation per tenant"
    refusal = partial(fairness.refusal, caller, "sleeping requests", limit_name)
    return _waiting.slot(caller.allocation, refusal)


def _wait_until_finished(started: OperationRecord) -> OperationRecord:
    """Return the operation when it finishes or the wait times out. Raises OperationNotFound."""
    finished = notifier.wait_blocking(
        operation_key(started.operation_id),
        timeout_seconds=settings.SCALABLE_OPERATION_WAIT_SECONDS,
        predicate=partial(_get_if_finished, started),
    )
    return finished or operation_requests.get_operation(name=started.topic, operation_id=started.operation_id)


def _get_if_finished(started: OperationRecord) -> OperationRecord | None:
    operation = operation_requests.get_operation(name=started.topic, operation_id=started.operation_id)
    if operation.outcome is not None:
        return operation

    release_before_waiting()
    return None


def _raise_failure(operation: OperationRecord) -> None:
    if operation.outcome is Outcome.ABORTED:
        raise OperationAborted(operation_id=operation.operation_id)
    if operation.outcome is Outcome.FAILED:
        raise error_from_json(operation.error or {})


def _accepted(
    request: Request, operation: OperationRecord, *, preference_applied: bool = False
) -> Accepted[rest.Operation]:
    name = operation.topic
    path = {"tenant": name.tenant, "namespace": name.namespace, "topic": name.name}
    location = reverse("operation", kwargs={**path, "operation_id": operation.operation_id}, request=request)

    headers = {"Location": location}
    if preference_applied:
        headers[PREFERENCE_HEADER] = RESPOND_ASYNC
    return Accepted(operation.to_json(), headers)
