"""Show what a list of changes does, and ask before it does harm."""

import json
import sys
from collections import defaultdict
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Any

import click

from scalable.cli.output import Output
from scalable.cli.params import Target
from scalable.cli.terminal import escape_for
from scalable.client import Admin
from scalable.domain.configuration.changes import level_of
from scalable.domain.configuration.pulsar_policies import is_pulsar_policy, is_stored_here
from scalable.domain.configuration.settings import (
    DEDUPLICATION,
    NEW_SUBSCRIPTION,
    NEW_TOPIC,
    ROLES,
    Setting,
    list_settings,
)
from scalable.domain.effects import MAY_DELETE_WAITING
from scalable.domain.errors import (
    ChangeConflict,
    ChangeHarmful,
    ScalableError,
    TemporaryFailure,
    UnknownField,
)
from scalable.domain.names import TOPIC_SCHEME
from scalable.wire import rest

MAX_SHOWN_EFFECTS = 20
MAX_MERGE_ATTEMPTS = 100
DELETE_NOTHING = frozenset({ROLES.name, DEDUPLICATION.name})
"""The settings that a script may change although their preview has failed."""

disruption_option = click.option(
    "--allow-disruption", is_flag=True, help="Accept that messages are deleted or applications are blocked."
)
replace_option = click.option(
    "--replace/--merge", help="Remove what you do not name, or keep it. The default is to keep it."
)


def show_report(output: Output, report: rest.ChangeReport) -> None:
    if output.as_json:
        output.document(report)
    else:
        output.names(format_report(report) or ["Nothing changes."])


def format_report(report: rest.ChangeReport) -> list[str]:
    """Return a line for each target, and below it those of its changes and their effects."""
    by_target: dict[str, list[str]] = defaultdict(list)
    for outcome in report["changes"]:
        if outcome["status"] != "unchanged":
            lines = by_target[outcome["change"]["target"]]
            lines.append(f"  {_format_change(outcome)}")
            lines.extend(f"      {line}" for line in _format_effects(outcome))

    # Values and names are other people's text, which must not be able to add a line to a plan.
    return [" ".join(line.splitlines()) for target, lines in by_target.items() for line in (target, *lines)]


def _format_change(outcome: rest.ChangeOutcome) -> str:
    change = outcome["change"]
    member = change.get("subscription") or change.get("role")
    status = "" if outcome["status"] == "pending" else f" [{outcome['status']}]"

    if change["setting"] in {NEW_TOPIC.name, NEW_SUBSCRIPTION.name}:
        return f"+ {outcome['newText']}{f' {member}' if member else ''}{status}"
    label = f"{outcome['label']} of {member}" if member else outcome["label"]
    return f"~ {label}: {outcome['oldText']} -> {outcome['newText']}{status}"


def _format_effects(outcome: rest.ChangeOutcome) -> Iterator[str]:
    target = outcome["change"]["target"]
    for effect in outcome["effects"][:MAX_SHOWN_EFFECTS]:
        topic = (effect["topic"] or target).removeprefix(TOPIC_SCHEME)
        place = "" if topic == target else f"{topic.removeprefix(f'{target}/')}: "
        yield f"{'!' if effect['harmful'] else '-'} {place}{effect['description']}"

    if hidden := outcome["effects"][MAX_SHOWN_EFFECTS:]:
        harmful_count = sum(effect["harmful"] for effect in hidden)
        yield f"and {len(hidden)} more, {harmful_count} of them harmful (see --output json)"


# The commands for single settings


def is_interactive() -> bool:
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stdout, sys.stderr))


def confirm_harm(report: rest.ChangeReport) -> None:
    for line in format_report(report):
        click.echo(escape_for(sys.stderr, line), err=True)
    click.confirm("Make this change?", abort=True, err=True)


def confirm_or_refuse(question: str, refusal: ScalableError) -> None:
    """Ask on a terminal, and stop a script."""
    if not is_interactive():
        raise refusal
    click.confirm(question, abort=True, err=True)


def warn_and_confirm(warnings: Sequence[str], question: str) -> None:
    """Ask only on a terminal. This is for harm that deletes no waiting messages, and so stops no script."""
    for warning in warnings:
        click.get_current_context().obj.output.warn(warning)
    if warnings and is_interactive():
        click.confirm(question, abort=True, err=True)


def refuse_harm(report: rest.ChangeReport, kinds: Container[str] | None = None) -> None:
    """Raise what the server raises for a harmful list. With `kinds`, only those effects count."""
    for outcome in report["changes"]:
        for effect in outcome["effects"]:
            if effect["harmful"] and (kinds is None or effect["kind"] in kinds):
                change = "{setting} of {target}".format_map(outcome["change"])
                raise ChangeHarmful(change=change, effect=effect["description"])


def review(
    admin: Admin,
    changes: Sequence[rest.SettingChange],
    *,
    preview: bool,
    allow_disruption: bool = True,
    is_stable: bool = True,
) -> None:
    """End the command with a preview, or ask before harm.

    Without a terminal, the command fails. A stable one only warns of harm that spares the waiting messages.
    """
    context = click.get_current_context()
    if preview:
        show_report(context.obj.output, admin.preview_changes(changes))
        context.exit()
    if allow_disruption:
        return

    if is_interactive():
        report = admin.preview_changes(changes)
        if report["harmful"]:
            confirm_harm(report)
    elif is_stable:
        for warning in check_harm(admin, changes):
            context.obj.output.warn(warning)
    else:
        refuse_harm(admin.preview_changes(changes))


def check_harm(admin: Admin, changes: Sequence[rest.SettingChange]) -> list[str]:
    """Return a sentence for each harmful effect. Without a terminal, refuse to delete waiting messages."""
    is_script = not is_interactive()
    try:
        report = admin.preview_changes(changes)
    except ScalableError as error:
        warnings = describe_failed_preview(error)
        if warnings and is_script and any(change["setting"] not in DELETE_NOTHING for change in changes):
            raise
        return warnings

    if is_script:
        refuse_harm(report, MAY_DELETE_WAITING)

    sentences = [
        f"{(effect['topic'] or outcome['change']['target']).removeprefix(TOPIC_SCHEME)}:"
        f" This change {effect['description']}."
        for outcome in report["changes"]
        for effect in outcome["effects"]
        if effect["harmful"]
    ]
    if len(sentences) > MAX_SHOWN_EFFECTS:
        return [*sentences[:MAX_SHOWN_EFFECTS], "This change has more harmful effects."]
    return sentences


def describe_failed_preview(error: ScalableError) -> list[str]:
    """The change itself is about to meet the same refusal, and reports it in the usual way."""
    is_refusal = error.http_status < HTTPStatus.INTERNAL_SERVER_ERROR and not isinstance(
        error, TemporaryFailure
    )
    return [] if is_refusal else [f"The effects of this change are unknown. {error.reason}"]


def setting_change(target: Target, setting: Setting, value: Any) -> rest.SettingChange:
    return {"target": target.path, "setting": setting.name, "new": value}


def merge_fields(
    admin: Admin,
    target: Target,
    setting: Setting,
    fields: Mapping[str, Any],
    *,
    read: Callable[[], Mapping[str, Any] | None],
    expected_epoch: int | None,
    preview: bool,
) -> None:
    """Change some fields of a map. A value of None removes its field.

    The change states the map that `read` returned. If someone else comes first, it starts again from theirs.
    """
    attempts = 0
    while True:
        stored = read() or {}
        change = setting_change(target, setting, with_fields(stored, fields))
        review(admin, [change], preview=preview)

        change["old"] = stored or None
        if expected_epoch is not None:
            change["epoch"] = expected_epoch
        try:
            admin.apply_changes([change], allow_disruption=True)
        except ChangeConflict as error:
            attempts += 1
            if attempts == MAX_MERGE_ATTEMPTS or error.fields.get("gone"):
                raise
        else:
            return


def with_fields(stored: Mapping[str, Any], fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return a map with changed fields, and without those of its fields that are set to None."""
    # A None for an absent field stays, so that the server reports a misspelled name.
    return {
        name: value for name, value in {**stored, **fields}.items() if value is not None or name not in stored
    }


def describe_fields(fields: Mapping[str, Any]) -> str:
    pairs = [
        f"{name}={value if isinstance(value, str) else json.dumps(value)}" for name, value in fields.items()
    ]
    return ", ".join(pairs) or "none"


def quota_changes(target: Target, values: Mapping[str, Any]) -> list[rest.SettingChange]:
    """Turn the options of a quota into changes. An option that is None was not given."""
    given = [setting for setting in _list_quotas(target) if values.get(setting.key) is not None]
    return [setting_change(target, setting, values[setting.key]) for setting in given]


def quota_removals(target: Target, only: Sequence[str]) -> list[rest.SettingChange]:
    """Return the changes that remove these fields of a quota, or else all of them."""
    by_field = {setting.field: setting for setting in _list_quotas(target)}
    for field in only:
        if field not in by_field:
            raise UnknownField(field=field, known=list(by_field))
    return [
        setting_change(target, setting, None)
        for field, setting in by_field.items()
        if field in only
        or (not only and (is_pulsar_policy(target, setting) or is_stored_here(target, setting)))
    ]


def _list_quotas(target: Target) -> list[Setting]:
    return [setting for setting in list_settings(level_of(target)) if setting.column == "quota"]
