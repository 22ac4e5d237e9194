"""The `autoscale` commands."""

import math
from datetime import datetime
from functools import partial
from typing import Any, cast, get_args

import click

from scalable.cli.changes import (
    describe_fields,
    merge_fields,
    replace_option,
    review,
    setting_change,
    with_fields,
)
from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.output import format_timestamp
from scalable.cli.params import (
    DURATION,
    NAMESPACE,
    PAIR,
    TARGET,
    TEXT_FILE,
    Target,
    epoch_option,
    pairs_to_dict,
    preview_option,
    read_json,
    read_text,
    target_argument,
    target_field,
    topic_argument,
    until_option,
    window_option,
)
from scalable.client import Admin
from scalable.domain.autoscale.decision import DecisionKind
from scalable.domain.configuration.settings import POLICY
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.strict_json import DuplicateKey, NestedTooDeep
from scalable.wire import rest

DECISION_COLUMNS = ("at", "id", "decision", "reason")
WINDOW_COLUMNS = (
    "scope",
    "name",
    "opens",
    "durationSeconds",
    "minSegments",
    "minConsumers",
    "status",
    "last",
    "next",
    "id",
)


@click.group()
def autoscale() -> None:
    """Configure the autoscaler and inspect its decisions."""


@autoscale.command("get-policy")
@target_argument
@with_admin
def get_policy(invocation: Invocation, admin: Admin, target: Target) -> None:
    """Show the policy override of a topic or namespace."""
    policy = admin.get_policy(target)
    if policy is None:
        invocation.output.note(f"{target} has no policy override.")
        policy = {}
    invocation.output.document(policy)


@autoscale.command("set-policy")
@target_argument
@click.argument("fields", type=PAIR, nargs=-1)
@click.option("--json", "text", help="The policy as a JSON object, or - to read it from stdin.")
@replace_option
@epoch_option
@preview_option
@with_admin
def set_policy(
    invocation: Invocation,
    admin: Admin,
    target: Target,
    fields: tuple[tuple[str, str], ...],
    text: str | None,
    replace: bool,
    expected_epoch: int | None,
    preview: bool,
) -> None:
    """Change fields of the policy override of a topic or namespace.

    FIELDS are NAME=VALUE pairs, such as maxSegments=8. The value null makes a field inherit again.
    """
    override = _read_object(text) if text else {}
    override = {**override, **_parse_fields(fields)}
    if not override:
        raise click.UsageError("Specify at least one field, or use remove-policy to delete the override.")
    _check_epoch(target, expected_epoch)

    previous = admin.get_policy(target) or {}
    read = partial(admin.get_policy, target)
    if replace:
        review(admin, [setting_change(target, POLICY, override)], preview=preview)
        admin.set_policy(target, override, expected_epoch=expected_epoch)
    else:
        merge_fields(
            admin, target, POLICY, override, read=read, expected_epoch=expected_epoch, preview=preview
        )

    policy = read() or {}
    removed_fields = {name: value for name, value in previous.items() if name not in policy}
    message = f"Set the policy of {target}: {describe_fields(policy)}"
    invocation.output.done(message, **target_field(target), policy=policy, removed=removed_fields)
    if removed_fields:
        invocation.output.note(f"Removed {describe_fields(removed_fields)}.")

    ignored = admin.get_effective_policy(target).get("ignored", {})
    for name in filter(ignored.__contains__, policy):
        invocation.output.note(f"{name} is ignored. {ignored[name]}")
    if policy.get("schedules") or policy.get("oneTimeSchedules"):
        _note_warnings(invocation, _fetch_own_windows(admin, target))


@autoscale.command("list-schedules")
@click.argument("target", type=TARGET, required=False, metavar="[TOPIC|NAMESPACE]")
@with_admin
def list_schedules(invocation: Invocation, admin: Admin, target: Target | None) -> None:
    """List scaling windows with their last and next opening."""
    windows = _fetch_windows(admin, target)
    rows = [
        {
            **window,
            "opens": f"{window['description']} ({window['timeZone']})",
            "minConsumers": window.get("minConsumers", {}),
            "status": _describe_status(window),
            "last": format_timestamp(window["lastOpeningMs"]),
            "next": format_timestamp(window["nextOpeningMs"]),
        }
        for window in windows
    ]
    invocation.output.rows(rows, WINDOW_COLUMNS, empty="No scaling windows.")
    _note_warnings(invocation, windows)


def _note_warnings(invocation: Invocation, windows: list[rest.ScalingWindow]) -> None:
    for window in windows:
        label = f"{window['name'] or window['id']} of {window['scope'] or 'the server'}"
        for warning in window.get("warnings", ()):
            invocation.output.note(f"{label}: {warning}")


def _describe_status(window: rest.ScalingWindow) -> str:
    if window.get("ended"):
        return "ended"
    return "open" if window["open"] else "closed"


def _fetch_windows(admin: Admin, target: Target | None) -> list[rest.ScalingWindow]:
    topic = target if isinstance(target, TopicName) else None
    namespace = None if isinstance(target, TopicName) else str(target or "")
    return fetch_all(
        lambda size, offset: admin.list_scaling_windows(namespace, topic=topic, limit=size, offset=offset),
        None,
    )


def _fetch_own_windows(admin: Admin, target: Target) -> list[rest.ScalingWindow]:
    return [window for window in _fetch_windows(admin, target) if window["scope"] == target.path]


def _parse_min_consumers(
    _context: click.Context, _parameter: click.Parameter, pairs: tuple[str, ...]
) -> dict[str, int]:
    counts = {}
    for pair in pairs:
        subscription, _, count = pair.rpartition("=")
        if not subscription or not count.isdecimal():
            raise click.BadParameter(f"{pair!r} is not a subscription and a count, such as billing=8.")
        counts[subscription] = int(count)
    return counts


@autoscale.command("set-schedule")
@target_argument
@click.argument("name")
@click.option("--cron", help='When a recurring window opens, such as "45 7 * * MON-FRI".')
@click.option(
    "--at",
    type=click.DateTime(["%Y-%m-%dT%H:%M", "%Y-%m-%d %H:%M"]),
    metavar="TIME",
    help="When a one-time window opens, such as 2027-11-26T08:00.",
)
@click.option("--duration", type=DURATION, required=True, help="How long the window stays open.")
@click.option("--min-segments", type=int, help="The minimum segment count in the window.")
@click.option(
    "--min-consumers",
    multiple=True,
    metavar="SUBSCRIPTION=COUNT",
    callback=_parse_min_consumers,
    help="The fewest consumers to suggest in the window. Can be repeated. 0 removes a subscription.",
)
@click.option(
    "--time-zone", help="The IANA time zone of --cron or --at. Defaults to the window's present one, or UTC."
)
@with_admin
def set_schedule(
    invocation: Invocation,
    admin: Admin,
    target: Target,
    name: str,
    cron: str | None,
    at: datetime | None,
    duration: float,
    min_segments: int | None,
    min_consumers: dict[str, int],
    time_zone: str | None,
) -> None:
    """Add or replace a window with more segments or consumers.

    A topic's recurring windows replace those of its namespace. One-time windows apply in addition.
    A window keeps the minimums that you leave out.
    """
    if (cron is None) == (at is None):
        raise click.UsageError("Specify either --cron or --at.")
    if min_segments is None and not min_consumers:
        raise click.UsageError("Specify --min-segments, --min-consumers or both.")

    windows = {window["name"]: window for window in _fetch_own_windows(admin, target)}
    present = windows.get(name)
    if time_zone is None:
        time_zone = present["timeZone"] if present else "UTC"
    if min_segments is None:
        min_segments = present["minSegments"] if present else 1
    counts = (present.get("minConsumers", {}) if present else {}) | min_consumers
    min_consumers = {subscription: count for subscription, count in counts.items() if count}

    starts_at = at.isoformat(timespec="minutes") if at else None
    duration_seconds = math.ceil(duration)
    send = partial(
        admin.set_scaling_window,
        target,
        name,
        cron=cron,
        starts_at=starts_at,
        time_zone=time_zone,
        duration_seconds=duration_seconds,
        min_segments=min_segments,
        min_consumers=min_consumers,
    )
    effect = cast("rest.ScalingWindowPreview", send(preview=True))
    send()

    opening = {"startsAt": starts_at} if starts_at else {"cron": cron}
    schedule = {
        "name": name,
        **opening,
        "timeZone": time_zone,
        "durationSeconds": duration_seconds,
        "minSegments": min_segments,
        **({"minConsumers": min_consumers} if min_consumers else {}),
    }
    invocation.output.done(f"Set the window {name} of {target}", **target_field(target), schedule=schedule)

    for warning in effect.get("warnings", ()):
        invocation.output.warn(warning)
    if effect["total"]:
        capped = ", ".join(f"{row['topic']} ({row['maxSegments']})" for row in effect["cappedTopics"][:5])
        invocation.output.warn(
            f"Topics whose own maxSegments caps the window: {effect['total']}, such as {capped}."
        )


@autoscale.command("remove-schedule")
@target_argument
@click.argument("name")
@with_admin
def remove_schedule(invocation: Invocation, admin: Admin, target: Target, name: str) -> None:
    """Remove a scaling window, given its name or id."""
    own_windows = _fetch_own_windows(admin, target)
    window_ids = [window["id"] for window in own_windows if name in {window["name"], window["id"]}]
    if not window_ids:
        raise click.UsageError(f"{target} has no window named {name!r}. List them with list-schedules.")

    for window_id in window_ids:
        admin.remove_scaling_window(target, window_id)
    invocation.output.done(f"Removed the window {name} of {target}", **target_field(target))


def _check_epoch(target: Target, expected_epoch: int | None) -> None:
    if expected_epoch is not None and not isinstance(target, TopicName):
        raise click.UsageError("--expected-epoch applies only to topics.")


@autoscale.command("remove-policy")
@target_argument
@epoch_option
@preview_option
@with_admin
def remove_policy(
    invocation: Invocation, admin: Admin, target: Target, expected_epoch: int | None, preview: bool
) -> None:
    """Make a topic or namespace inherit its policy."""
    _check_epoch(target, expected_epoch)
    review(admin, [setting_change(target, POLICY, None)], preview=preview)
    admin.remove_policy(target, expected_epoch=expected_epoch)
    invocation.output.done(f"Removed the policy of {target}", **target_field(target))


@autoscale.command("effective-policy")
@target_argument
@click.argument("fields", type=PAIR, nargs=-1)
@replace_option
@with_admin
def effective_policy(
    invocation: Invocation, admin: Admin, target: Target, fields: tuple[tuple[str, str], ...], replace: bool
) -> None:
    """Show the resolved policy, the source of each field, and why a field is ignored.

    Pass FIELDS as NAME=VALUE pairs to try them as set-policy would set them.
    """
    override = _propose(admin, target, fields, replace=replace) if fields or replace else None
    if override is None:
        body = admin.get_effective_policy(target)
    elif isinstance(target, TopicName):
        body = admin.preview_decision(target, override)["policy"]
    else:
        body = admin.preview_namespace_policy(str(target), override)

    if invocation.output.as_json:
        invocation.output.document(body)
        return

    sources = body["sources"]
    ignored = body.get("ignored", {})
    rows = [
        {"field": field, "value": value, "from": sources.get(field), "ignored": ignored.get(field, "")}
        for field, value in body["policy"].items()
    ]
    invocation.output.rows(rows, ("field", "value", "from", "ignored"), empty="No fields.")
    if body.get("violations"):
        invocation.output.document({"violations": body["violations"]})


def _propose(
    admin: Admin, target: Target, fields: tuple[tuple[str, str], ...], *, replace: bool
) -> dict[str, Any]:
    """Return the override that `set-policy` would store."""
    named = _parse_fields(fields)
    return named if replace else with_fields(admin.get_policy(target) or {}, named)


def _parse_fields(fields: tuple[tuple[str, str], ...]) -> dict[str, Any]:
    """Parse each value as JSON, falling back to a plain string."""
    return {name: _parse_value(value) for name, value in pairs_to_dict(fields).items()}


def _parse_value(text: str) -> Any:
    try:
        return read_json(text)
    except (DuplicateKey, NestedTooDeep) as error:
        raise click.UsageError(str(error)) from error
    except ValueError:
        return text


def _read_object(text: str) -> dict[str, Any]:
    raw = read_text(TEXT_FILE("-")) if text == "-" else text
    try:
        body = read_json(raw)
    except DuplicateKey as error:
        raise click.UsageError(f"--json: {error}") from error
    except ValueError as error:
        raise click.UsageError(f"--json is not valid JSON: {error}") from error

    if not isinstance(body, dict):
        raise click.UsageError("--json must be a JSON object.")
    return body


@autoscale.command()
@topic_argument
@click.option(
    "--limit", type=click.IntRange(1, 1_000), default=20, show_default=True, help="Maximum number of results."
)
@click.option("--before", type=int, help="Show only decisions older than this id.")
@with_admin
def decisions(invocation: Invocation, admin: Admin, topic: TopicName, limit: int, before: int | None) -> None:
    """List the autoscaler's decisions, newest first."""
    records = admin.list_decisions(topic, limit=limit, before_id=before)
    rows = [_decision_row(record) for record in records]
    invocation.output.rows(rows, DECISION_COLUMNS, empty="No decisions.")


@autoscale.command()
@topic_argument
@click.argument("fields", type=PAIR, nargs=-1)
@replace_option
@with_admin
def preview(
    invocation: Invocation, admin: Admin, topic: TopicName, fields: tuple[tuple[str, str], ...], replace: bool
) -> None:
    """Show what the autoscaler would do now, and why.

    Nothing is changed. Pass FIELDS as NAME=VALUE pairs to try them as set-policy would set them.
    """
    override = _propose(admin, topic, fields, replace=replace) if fields or replace else None
    body = admin.preview_decision(topic, override)
    if invocation.output.as_json:
        invocation.output.document(body)
        return

    summary = _summarize(body["decision"])
    if notes := body["decision"]["summary"]["notes"]:
        summary["notes"] = " ".join(notes)
    invocation.output.document(summary)


@autoscale.command()
@click.argument("namespace", type=NAMESPACE, required=False)
@click.option("--search", default="", help="Text that the topic name must contain.")
@click.option(
    "--limit", type=click.IntRange(1, 1_000), default=50, show_default=True, help="Maximum number of results."
)
@click.option("--kind", type=click.Choice(get_args(DecisionKind)), help="Show only decisions of this kind.")
@click.option("--latest", is_flag=True, help="Consider only each topic's latest decision.")
@with_admin
def search(invocation: Invocation, admin: Admin, /, namespace: NamespaceName | None, **criteria: Any) -> None:
    """List decisions across topics, newest first.

    Pass --latest --kind BLOCKED to list the topics that are blocked now.
    """
    rows = [_decision_row(decision) for decision in admin.search_decisions(str(namespace or ""), **criteria)]
    invocation.output.rows(rows, ("topic", *DECISION_COLUMNS), empty="No decisions.")


@autoscale.command()
@topic_argument
@click.argument("fields", type=PAIR, nargs=-1)
@replace_option
@window_option
@until_option
@with_admin
def simulate(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    fields: tuple[tuple[str, str], ...],
    replace: bool,
    window: float,
    until: int | None,
) -> None:
    """Compare the current policy with another on the topic's recorded load.

    Nothing is changed. FIELDS are NAME=VALUE pairs to try as set-policy would set them.
    """
    override = _propose(admin, topic, fields, replace=replace)
    result = admin.simulate_policy(topic, override, window_seconds=math.ceil(window), to_ms=until)
    if invocation.output.as_json:
        invocation.output.document(result or {})
        return

    runs = {}
    if result:
        runs = {"actual": result["actual"], "current": result["current"], "proposed": result["proposed"]}
    rows = [{**run, "policy": name, "peakSegments": max(run["segments"])} for name, run in runs.items()]
    columns = ("policy", "overloadedMs", "peakSegments", "splits", "merges")
    invocation.output.rows(rows, columns, empty="No load was recorded in this window.")


def _decision_row(decision: rest.Decision) -> dict[str, Any]:
    return {**decision, "at": format_timestamp(decision["atMs"]), **_summarize(decision["explanation"])}


def _summarize(explanation: dict[str, Any]) -> dict[str, str]:
    summary = explanation["summary"]
    wait = f" The wait ends at {format_timestamp(summary['untilMs'])}." if summary["untilMs"] else ""
    return {"decision": summary["title"], "reason": " ".join(summary["reasons"]) + wait}
