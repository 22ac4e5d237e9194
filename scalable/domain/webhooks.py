"""Webhook notifications: their payloads, signatures and retry schedule."""

import base64
import hmac
import html
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Literal
from urllib.parse import quote, urlencode

from scalable.domain.load import MINUTE_MS
from scalable.domain.stats import MAX_WINDOW_MS

Format = Literal["json", "slack"]
EventType = Literal["problem.started", "problem.escalated", "problem.ended", "webhook.test"]
DeliveryState = Literal["pending", "delivered", "failed"]

NAME_PATTERN = "[a-z0-9][a-z0-9_-]{0,39}"
SECRET_PREFIX = "whsec_"
MAX_MUTE_SECONDS = 366 * 86_400


def sign(secret: str, *, message_id: str, time_seconds: int, body: bytes) -> dict[str, str]:
    """Return the headers of the Standard Webhooks specification."""
    key = base64.b64decode(secret.removeprefix(SECRET_PREFIX))
    digest = hmac.digest(key, f"{message_id}.{time_seconds}.".encode() + body, "sha256")
    return {
        "webhook-id": message_id,
        "webhook-timestamp": str(time_seconds),
        "webhook-signature": f"v1,{base64.b64encode(digest).decode()}",
    }


# Retries

FIRST_RETRY_SECONDS = 10
MAX_RETRY_SECONDS = 300
MAX_ATTEMPTS = 292
"""About one day."""
MAX_REJECTED_ATTEMPTS = 8
"""About 15 minutes. A receiver that rejects one notification must not hold up the others for a day."""


def retry_delay_seconds(
    event: EventType, *, attempts: int, status: int | None, retry_after_seconds: int = 0
) -> int | None:
    """Return the wait after a failed attempt, or None to give up. `status` is None without a response."""
    is_rejected = status is not None and 400 <= status < 500 and status not in {408, 429}
    max_attempts = MAX_REJECTED_ATTEMPTS if is_rejected else MAX_ATTEMPTS
    if event == "webhook.test" or attempts >= max_attempts:
        return None

    backoff_seconds = FIRST_RETRY_SECONDS << (attempts - 1)
    return min(max(backoff_seconds, retry_after_seconds), MAX_RETRY_SECONDS)


# Payloads

LINK_MARGIN_MS = 30 * MINUTE_MS
"""What a link shows before a problem's start, and after the notification."""


def build_payload(
    format_name: Format, event: EventType, problem: Mapping[str, Any] | None, *, at_ms: int, console_url: str
) -> dict[str, Any]:
    """Return a notification's body. `problem` has its REST form, and is None for a test."""
    link = console_url + _find_page(problem, at_ms)
    if format_name == "slack":
        return {"text": f"{_describe(event, problem)}\n<{_escape(link)}|Open the console>"}

    timestamp = datetime.fromtimestamp(at_ms / 1000, UTC).isoformat(timespec="milliseconds")
    return {"type": event, "timestamp": timestamp, "data": {**(problem or {}), "url": link}}


def _find_page(problem: Mapping[str, Any] | None, at_ms: int) -> str:
    if problem is None:
        return "/notifications"

    to_ms = at_ms + LINK_MARGIN_MS
    from_ms = max(min(problem["startedAtMs"], at_ms) - LINK_MARGIN_MS, to_ms - MAX_WINDOW_MS)

    resource = problem["resource"]
    query = {}
    if problem["subscription"]:
        path = f"/topics/{quote(resource)}/subscriptions"
        query["subscription"] = problem["subscription"]
    elif problem["topic"]:
        path = f"/topics/{quote(resource)}"
    else:
        path = "/problems"
        query["kind"] = problem["kind"]
        if resource:
            query["search"] = resource

    query["range"] = f"{from_ms}-{to_ms}"
    return f"{path}?{urlencode(query)}"


def _describe(event: EventType, problem: Mapping[str, Any] | None) -> str:
    if problem is None:
        return "This is a test notification from Scalable Topics."

    resource = _escape(problem["resource"] or "Cluster")
    summary = _escape(problem["summary"])
    if event == "problem.ended":
        return f":white_check_mark: *Resolved: {resource}*\nIt was: {summary}"
    icon = ":red_circle:" if problem["severity"] == "critical" else ":warning:"
    return f"{icon} *{problem['severity'].title()}: {resource}*\n{summary}\n{_escape(problem['fix'])}"


def _escape(text: str) -> str:
    """Tenants choose names, and Slack would read `<!channel>` in one as a mention."""
    return html.escape(text, quote=False)
