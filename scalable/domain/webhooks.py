"""Webhooks and their notifications: payloads, signatures and retry schedule."""

import base64
import hmac
import html
import math
import textwrap
from collections.abc import Iterator, Mapping, Sequence
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Any, Literal, NamedTuple
from urllib.parse import quote, urlencode

from scalable.domain.contacts import Contact, to_link
from scalable.domain.load import MINUTE_MS
from scalable.domain.stats import MAX_WINDOW_MS

Format = Literal["json", "slack"]
EventType = Literal["problem.started", "problem.escalated", "problem.ended", "webhook.test"]
DeliveryState = Literal["pending", "delivered", "failed"]

SECRET_PREFIX = "whsec_"
MAX_MUTE_SECONDS = 366 * 86_400


def split_name(full_name: str) -> tuple[str, str]:
    """Return the owner, which is empty for a superuser's webhook, and the name within it."""
    owner, _, name = full_name.rpartition("/")
    return owner, name


def format_audit_target(full_name: str) -> str:
    owner, name = split_name(full_name)
    return f"{owner}/webhooks/{name}".removeprefix("/")


def is_within(path: str, scope: str) -> bool:
    """Return whether a tenant, namespace or topic is a scope, or lies in it."""
    return f"{path}/".startswith(f"{scope}/")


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
MAX_RETRY_AFTER_SECONDS = 86_400
MAX_ATTEMPTS = 292
"""About one day, unless the receiver asks for longer waits."""
MAX_REJECTED_ATTEMPTS = 8
"""About 15 minutes. A receiver that rejects one notification must not hold up the others for a day."""
MAX_THROTTLE_SECONDS = 30
"""A `Retry-After` up to this long is a rate limit. A longer one announces an outage."""
MAX_THROTTLED_ATTEMPTS = 20
"""A receiver that asks for a short wait this often in a row is treated as down."""


def parse_retry_after(header: str, *, now_seconds: float) -> int | None:
    """Return the wait in seconds, at least one, or None for an invalid header (RFC 9110, section 10.2.3)."""
    try:
        is_date = header[:1].isalpha()
        seconds = parsedate_to_datetime(header).timestamp() - now_seconds if is_date else float(header)
        return max(1, math.ceil(seconds))
    except ValueError, OverflowError:
        return None


class Retry(NamedTuple):
    """If the receiver only limits its rate, the retry `is_throttled`, and the sender waits for it."""

    delay_seconds: int
    is_throttled: bool


def plan_retry(
    event: EventType, *, attempts: int, status: int | None, retry_after_seconds: int | None
) -> Retry | None:
    """Return the retry of a failed attempt, or None to give up. `status` is None without a response."""
    is_rejected = status is not None and 400 <= status < 500 and status not in {408, 429}
    max_attempts = MAX_REJECTED_ATTEMPTS if is_rejected else MAX_ATTEMPTS
    if event == "webhook.test" or status == HTTPStatus.GONE or attempts >= max_attempts:
        return None

    may_be_throttled = status in {429, 503} and attempts <= MAX_THROTTLED_ATTEMPTS
    if may_be_throttled and retry_after_seconds and retry_after_seconds <= MAX_THROTTLE_SECONDS:
        return Retry(retry_after_seconds, is_throttled=True)

    backoff_seconds = min(FIRST_RETRY_SECONDS << (attempts - 1), MAX_RETRY_SECONDS)
    requested_seconds = min(retry_after_seconds or 0, MAX_RETRY_AFTER_SECONDS)
    return Retry(max(backoff_seconds, requested_seconds), is_throttled=False)


# Payloads

LINK_MARGIN_MS = 30 * MINUTE_MS
"""What a link shows before a problem's start, and after the notification."""
MAX_LIST_CHARACTERS = 2_500
"""For the members of a group."""
MAX_SECTION_CHARACTERS = 3_000
"""Slack refuses a message with a longer section."""

ProblemJson = Mapping[str, Any]
"""A problem in its REST form."""


def are_alike(problem: ProblemJson, other: ProblemJson) -> bool:
    """Return whether two problems can share a Slack message."""
    has_same_cause = problem["details"].get("cause") == other["details"].get("cause")
    return has_same_cause and all(problem[field] == other[field] for field in ("kind", "severity"))


def build_payload(
    format_name: Format,
    event: EventType,
    problems: Sequence[ProblemJson],
    *,
    at_ms: int,
    console_url: str,
    installation: str = "",
) -> dict[str, Any]:
    """Return a notification's body. A test has no problem, and only a Slack message can have several."""
    link = console_url + _find_page(problems, at_ms)
    if format_name == "slack":
        return _build_slack_message(event, problems, link, installation)

    problem = problems[0] if problems else {}
    timestamp = datetime.fromtimestamp(at_ms / 1000, UTC).isoformat(timespec="milliseconds")
    data = {**problem, "url": link, "installation": installation or None}
    return {"type": event, "timestamp": timestamp, "data": data}


def _find_page(problems: Sequence[ProblemJson], at_ms: int) -> str:
    if not problems:
        return "/notifications"

    started_at_ms = min(at_ms, *(problem["startedAtMs"] for problem in problems))
    to_ms = at_ms + LINK_MARGIN_MS
    from_ms = max(started_at_ms - LINK_MARGIN_MS, to_ms - MAX_WINDOW_MS)

    problem = problems[0]
    resource = problem["resource"]
    query = {}
    if len(problems) > 1:
        path = "/problems"
        query["kind"] = problem["kind"]
    elif problem["subscription"]:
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


def _build_slack_message(
    event: EventType, problems: Sequence[ProblemJson], link: str, installation: str
) -> dict[str, Any]:
    """Tenants choose names, and Slack's markup has no escape character. Names are therefore plain text.

    Slack shows the blocks, and uses `text` only in notifications. Mattermost shows `text` as Markdown, where
    an indented line is code, and so has no links or mentions.
    """
    icon, title = _choose_heading(event, problems)
    if installation:  # Only the operator chooses this name.
        title += f" · {_escape(installation)}"

    paragraphs = [_escape(paragraph) for paragraph in _describe(event, problems)]
    footer = f"<{_escape(link)}|Open the console>"

    links = footer
    if problems and (runbook := to_link(problems[0].get("runbook") or "")):
        # A tenant has chosen the address, so no label hides it.
        links += f" · Runbook: <{_escape(runbook)}>"

    sections = [
        {"type": "mrkdwn", "text": f"{icon} *{title}*"},
        *(
            {"type": "plain_text", "text": paragraph[:MAX_SECTION_CHARACTERS], "emoji": False}
            for paragraph in paragraphs
        ),
        {"type": "mrkdwn", "text": links if len(links) <= MAX_SECTION_CHARACTERS else footer},
    ]
    indented = textwrap.indent("\n".join(paragraphs), "    ")
    return {
        "text": f"{icon} {title}\n\n{indented}\n\n{footer}",
        "mrkdwn": False,
        "blocks": [{"type": "section", "text": section} for section in sections],
    }


def _choose_heading(event: EventType, problems: Sequence[ProblemJson]) -> tuple[str, str]:
    if not problems:
        return "🔔", "Test"
    if event == "problem.ended":
        return "✅", "Resolved"
    return ("🔴", "Critical") if problems[0]["severity"] == "critical" else ("⚠️", "Warning")


def _describe(event: EventType, problems: Sequence[ProblemJson]) -> list[str]:
    """Describe the first problem in full, and list the others in a second paragraph."""
    if not problems:
        return ["This is a test notification from Scalable Topics."]

    first, *others = problems
    place = first["resource"] or "Cluster"
    if others:
        place += f" and {len(others):,} more"

    details = (
        [f"It was: {first['summary']}"] if event == "problem.ended" else [first["summary"], first["fix"]]
    )
    paragraphs = ["\n".join([place, *details, *_list_contact(first)])]
    if others:
        paragraphs.append("\n".join(["With the same cause:", *_list_members(others, first)]))
    return paragraphs


def _list_contact(problem: ProblemJson) -> list[str]:
    """A notification that an earlier version has queued lacks these fields."""
    return [f"{field.title()}: {problem[field]}" for field in Contact._fields if problem.get(field)]


def _list_members(problems: Sequence[ProblemJson], first: ProblemJson) -> Iterator[str]:
    characters = 0
    for index, problem in enumerate(problems):
        # Only the summary tells the cluster's own problems apart.
        line = f"• {problem['resource'] or problem['summary']}"
        if problem["subscription"]:
            line += f" ({problem['subscription']})"
        if (contact := _list_contact(problem)) != _list_contact(first):
            line = " · ".join([line, *(contact or ["No owner"])])

        characters += len(_escape(line)) + len("\n")
        if characters > MAX_LIST_CHARACTERS:
            yield f"• and {len(problems) - index:,} more"
            return
        yield line


def _escape(text: str) -> str:
    """Tenants choose names, and Slack would read `<!channel>` in one as a mention."""
    return html.escape(text, quote=False)
