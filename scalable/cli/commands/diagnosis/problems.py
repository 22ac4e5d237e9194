"""The `problems` and `thresholds` commands."""

from typing import Any

import click

from scalable.cli.exit_codes import FAILED
from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.output import format_timestamp
from scalable.cli.params import (
    TARGET,
    Target,
    limit_option,
    target_argument,
)
from scalable.client import Admin
from scalable.domain.autoscale.decision import GuardCode
from scalable.domain.diagnosis.problems import KINDS, ProblemKind
from scalable.domain.errors import ScalableError
from scalable.domain.load import abbreviate_key
from scalable.domain.names import TopicName
from scalable.wire import rest

PROBLEM_COLUMNS = ("severity", "resource", "since", "summary", "fix")
kind_option = click.option("--kind", type=click.Choice(KINDS), help="Only problems of this kind.")


def select_topics(target: Target | None) -> dict[str, Any]:
    """Return the argument with which the SDK selects a topic, a namespace or everything."""
    return {"topic" if isinstance(target, TopicName) else "namespace": str(target or "")}


@click.command()
@click.argument("target", type=TARGET, required=False)
@kind_option
@limit_option
@with_admin
def problems(
    invocation: Invocation, admin: Admin, target: Target | None, kind: ProblemKind | None, limit: int | None
) -> int:
    """List what needs attention in a topic, a namespace or all topics, and how to fix it.

    Exits with 0 only if there is no problem and the diagnosis is current.
    """
    pages: list[rest.Diagnosis] = []

    def fetch_page(size: int, offset: int) -> list[rest.Problem]:
        pages.append(admin.get_diagnosis(kind=kind, limit=size, offset=offset, **select_topics(target)))
        return pages[-1]["problems"]

    all_problems = fetch_all(fetch_page, limit)
    is_stale = any(page["stale"] for page in pages)

    if invocation.output.as_json:
        invocation.output.document(all_problems)
    else:
        rows = [
            {
                **problem,
                "summary": problem["summary"] + _name_key(admin, problem) + _describe_silence(problem),
                "fix": problem["fix"] + _describe_contact(problem),
                "since": format_timestamp(problem["startedAtMs"]),
            }
            for problem in all_problems
        ]
        invocation.output.rows(
            rows, PROBLEM_COLUMNS, empty="No known problems." if is_stale else "No problems."
        )

    if is_stale:
        invocation.output.note("Topics have not been diagnosed recently, so this list may be out of date.")
    return FAILED if all_problems or is_stale else 0


def _describe_contact(problem: rest.Problem) -> str:
    contact = {"Owner": problem.get("owner"), "Runbook": problem.get("runbook")}
    return "".join(f" {label}: {text}" for label, text in contact.items() if text)


def _describe_silence(problem: rest.Problem) -> str:
    until = format_timestamp(problem.get("silencedUntilMs"))
    return f" It is silenced until {until}." if until else ""


def _name_key(admin: Admin, problem: rest.Problem) -> str:
    """Return a sentence that names the key behind a problem, or an empty string.

    The problem itself contains no keys, because not everyone who sees a problem may read messages.
    """
    topic = problem["resource"]
    details = problem["details"]

    try:
        if "offset" in details:
            return _name_message_key(admin, topic, details["segmentId"], details["offset"])
        if details["cause"] in {GuardCode.HOT_KEY, GuardCode.SEGMENT_TOO_NARROW}:
            return _name_hot_key(admin, topic, details["segmentId"])
    except ScalableError as error:
        return f" The key is not shown: {error.reason}"
    return ""


def _name_message_key(admin: Admin, topic: str, segment_id: int, offset: int) -> str:
    page = admin.browse_messages(topic, segment_id=segment_id, offset=offset, count=1)
    for message in page["messages"]:
        if message["offset"] == offset and message["key"]:
            return f" The key is {abbreviate_key(message['key'])!r}."
    return ""


def _name_hot_key(admin: Admin, topic: str, segment_id: int) -> str:
    hot_keys = admin.get_hot_keys(topic, segment_id, count=1)["keys"]
    if not hot_keys:
        return ""

    key = hot_keys[0]["key"]
    return " Most messages have no key." if key is None else f" The key is {abbreviate_key(key)!r}."


@click.group()
def thresholds() -> None:
    """Show when problems start."""


@thresholds.command("get")
@target_argument
@with_admin
def get_thresholds(invocation: Invocation, admin: Admin, target: Target) -> None:
    """Show the thresholds of a topic or namespace.

    To change one, run "settings set" with a setting such as lagThreshold.
    """
    invocation.output.document(admin.get_thresholds(target))
