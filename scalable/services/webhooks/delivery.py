"""Queue notifications about problems, and send them in order."""

import asyncio
import json
import logging
import ssl
import threading
from contextlib import closing
from dataclasses import dataclass
from functools import cache
from http import HTTPStatus
from time import sleep, time

import httpx
from django.conf import settings
from django.db import Error, connection, transaction

from scalable import events
from scalable.domain.errors import CredentialUnreadable, LeaseLost, WebhookNotFound
from scalable.domain.webhooks import Retry, are_alike, build_payload, parse_retry_after, plan_retry, sign
from scalable.metadata import webhooks
from scalable.metadata.webhooks import DeliveryRecord, WebhookLease, WebhookRecord
from scalable.services.webhooks.origins import find_origin
from scalable.wire.certificates import RenewingContext, TlsFiles
from scalable.wire.transport import allow_private_cas

logger = logging.getLogger(__name__)

MAX_PENDING = 200
"""Further starts wait until the queue has room. Ends never wait, but each follows a start that had room."""
LOG_SIZE = 500
TIMEOUT_SECONDS = 10
LEASE_SECONDS = 60
GONE_ERROR = (
    "The receiver responded with status 410, which disables a webhook."
    " Change the URL, or repair the receiver and send a test."
)
BLOCKED_ERROR = "The URL's origin is no longer allowed. Change the URL, or ask a superuser to allow it."


@transaction.atomic
def announce() -> None:
    """Queue what each webhook does not know about the current problems, and wake those with due deliveries.

    Every diagnosis calls this, which also starts retries and makes up for lost tasks.
    """
    records = webhooks.list_webhooks(lock=True)
    if not records:
        return

    webhooks.mark_silenced()
    pending_counts = webhooks.count_pending()
    busy_ids = pending_counts.keys() | webhooks.list_ids_with_announcements()
    troubled_scopes = webhooks.list_troubled_scopes()
    troubled_tenants = {tenant for tenant, _ in troubled_scopes}

    for webhook in records:
        # Thousands of teams can have webhooks, so those with nothing to hear must cost no statement.
        tenant, namespace, *_ = f"{webhook.scope}/".split("/")
        if namespace:
            may_have_news = not troubled_scopes.isdisjoint([(tenant, namespace), (tenant, "")])
        else:
            may_have_news = not tenant or tenant in troubled_tenants
        if not may_have_news and webhook.webhook_id not in busy_ids:
            continue

        webhooks.enqueue_ends(webhook)
        room = MAX_PENDING - pending_counts.get(webhook.webhook_id, 0)
        if room > 0 and not webhook.sends_only_tests:
            webhooks.enqueue_escalations(webhook, limit=room)
            webhooks.enqueue_starts(webhook, limit=room)

        if webhooks.find_due(webhook):
            events.publish(events.WebhookDue(webhook.name))


@dataclass(frozen=True, slots=True)
class _Claim:
    """The deliveries of one request. The first gives the request its id, event and number of attempts."""

    webhook: WebhookRecord
    deliveries: list[DeliveryRecord]
    lease: WebhookLease


@dataclass(frozen=True, slots=True)
class _Outcome:
    error: str | None
    status: int | None = None
    retry_after_seconds: int | None = None


def start_sending(*, name: str) -> threading.Thread | None:
    """Send a webhook's due deliveries on a new thread. Return None if there are none, or it has a sender.

    Waiting for a receiver must not occupy one of the worker's few threads, which splits need. The lease
    allows one such thread per webhook, and lets another worker take over if this process exits.
    """
    if (claim := _claim(name)) is None:
        return None
    thread = threading.Thread(target=_send_all, args=[claim], name=f"webhook-{name}", daemon=True)
    thread.start()
    return thread


def start_sending_to_all() -> None:
    pending_counts = webhooks.count_pending()
    for webhook in webhooks.list_webhooks():
        if webhook.webhook_id in pending_counts:
            start_sending(name=webhook.name)


@transaction.atomic
def _claim(name: str) -> _Claim | None:
    try:
        webhook = webhooks.read(name, lock=True)
    except WebhookNotFound:
        return None
    if (delivery := webhooks.find_due(webhook)) is None:
        return None

    deliveries = [delivery]
    if webhook.format == "slack" and delivery.problem:
        # A delivery from a later diagnosis must not join, because a start could overtake an earlier end.
        others = webhooks.list_queued_with(webhook.webhook_id, delivery, limit=MAX_PENDING)
        deliveries += [other for other in others if are_alike(delivery.problem, other.problem)]

    return _Claim(webhook, deliveries, webhooks.take_lease(webhook.webhook_id, seconds=LEASE_SECONDS))


def _send_all(claim: _Claim | None) -> None:
    while claim is not None:
        name = claim.webhook.name
        outcome = _attempt(claim.webhook, claim.deliveries)
        if outcome.error:
            logger.warning("Could not notify webhook %s: %s", name, outcome.error)

        try:
            with closing(connection):  # Do not keep a pooled connection while waiting for the receiver.
                retry = _record(claim, outcome)
            if retry and retry.is_throttled:
                sleep(retry.delay_seconds)
            with closing(connection):
                claim = _claim(name)
        except LeaseLost:
            logger.info("Webhook %s was deleted, or another worker has taken it over", name)
            return
        except Error as error:
            logger.warning("Could not update webhook %s, so it may get a duplicate: %s", name, error)
            return


@transaction.atomic
def _record(claim: _Claim, outcome: _Outcome) -> Retry | None:
    """Store the outcome, and return the retry that it needs."""
    webhook_id = claim.webhook.webhook_id
    first = claim.deliveries[0]

    retry = None
    if outcome.error:
        retry = plan_retry(
            first.event,
            attempts=first.attempts + 1,
            status=outcome.status,
            retry_after_seconds=outcome.retry_after_seconds,
        )
    webhooks.record_attempt(
        claim.lease,
        [delivery.delivery_id for delivery in claim.deliveries],
        status=outcome.status,
        error=outcome.error,
        retry_seconds=retry.delay_seconds if retry else None,
    )

    webhooks.trim_log(webhook_id, keep=LOG_SIZE)
    if outcome.error is None:  # A test has shown that the receiver is back.
        webhooks.end_backoff(webhook_id)
        if claim.webhook.is_disabled:
            webhooks.update(webhook_id, is_disabled=False)
    elif outcome.status == HTTPStatus.GONE:
        _disable(claim)
    return retry


def _disable(claim: _Claim) -> None:
    """Stop sending to a receiver that is gone, and keep the refused problems for its successor."""
    webhook = claim.webhook
    problem_ids = [delivery.problem["id"] for delivery in claim.deliveries if delivery.problem]
    webhooks.announce_again(webhook.webhook_id, problem_ids)

    if webhooks.read(webhook.name).url == webhook.url:  # The URL may have changed during the request.
        webhooks.update(webhook.webhook_id, is_disabled=True)


def _attempt(webhook: WebhookRecord, deliveries: list[DeliveryRecord]) -> _Outcome:
    """Send one request. An error never quotes the exception or the response, which can contain the URL."""
    first = deliveries[0]
    payload = build_payload(
        webhook.format,
        first.event,
        [delivery.problem for delivery in deliveries if delivery.problem],
        at_ms=first.created_at_ms,
        console_url=webhook.console_url,
        installation=settings.SCALABLE_INSTALLATION_NAME,
    )
    body = json.dumps(payload).encode()

    try:
        url = webhook.url.reveal()
        if webhook.owner and (webhook.is_blocked or find_origin(httpx.URL(url)) != webhook.origin):
            return _Outcome(BLOCKED_ERROR)

        secret = webhook.secret.reveal()
        now_seconds = int(time())
        headers = sign(secret, message_id=first.message_id, time_seconds=now_seconds, body=body)
        return asyncio.run(_post(url, body, headers))
    except CredentialUnreadable as error:
        return _Outcome(f"{error.reason} {error.hint}")
    except TimeoutError:
        return _Outcome(f"The receiver did not respond within {TIMEOUT_SECONDS} seconds.")
    except httpx.ConnectError as error:
        if "CERTIFICATE_VERIFY_FAILED" in str(error):
            return _Outcome("The receiver's certificate is not trusted. Check it, or set SSL_CERT_FILE.")
        return _Outcome("Could not connect to the receiver. Check the URL and the workers' network access.")
    except Exception as error:
        return _Outcome(f"The request failed with {type(error).__name__}.")


async def _post(url: str, body: bytes, headers: dict[str, str]) -> _Outcome:
    headers = {**headers, "Content-Type": "application/json", "User-Agent": "scalable-topics"}
    # The timeouts of httpx apply to each read, so a receiver could evade them by sending single bytes.
    async with (
        asyncio.timeout(TIMEOUT_SECONDS),
        # A redirect could leave the allowed origin.
        httpx.AsyncClient(verify=_load_certificates(), timeout=None, follow_redirects=False) as client,
        client.stream("POST", url, content=body, headers=headers) as response,
    ):
        status = response.status_code
        retry_after = response.headers.get("Retry-After", "")

    if response.is_success:
        return _Outcome(None, status)
    if status == HTTPStatus.GONE:
        return _Outcome(GONE_ERROR, status)
    retry_after_seconds = parse_retry_after(retry_after, now_seconds=time())
    return _Outcome(f"The receiver responded with status {status}.", status, retry_after_seconds)


@cache
def _load_certificates() -> ssl.SSLContext:
    return RenewingContext(
        TlsFiles().with_system_trust(), lambda: allow_private_cas(httpx.create_ssl_context())
    )
