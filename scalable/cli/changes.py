"""Show what a list of changes does, and ask before it does harm."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from http import HTTPStatus
from typing import Any

import click

from scalable.cli.output import Output
from scalable.cli.params import Target
from scalable.cli.terminal import escape_for
from scalable.client import Admin
from scalable.domain.configuration.changes import level_of
from scalable.domain.configuration.pulsar_policies import is_pulsar_policy, is_stored_here
from scalable.domain.configuration.settings import NEW_SUBSCRIPTION, NEW_TOPIC, Setting, list_settings
from scalable.domain.errors import ChangeHarmful, ScalableError, TemporaryFailure, UnknownField
from scalable.domain.names import TOPIC_SCHEME
from scalable.wire import rest

MAX_SHOWN_EFFECTS = 20

disruption_option = click.option(
    "--allow-disruption", is_flag=True, help="Accept that messages are deleted or applications are blocked."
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


def confirm_on_terminal(question: str) -> None:
    """For a stable command, which must not stop a script. Print the warnings first."""
    if is_interactive():
        click.confirm(question, abort=True, err=True)


def warn_and_confirm(warnings: Sequence[str], question: str) -> None:
    for warning in warnings:
        click.get_current_context().obj.output.warn(warning)
    if warnings:
        confirm_on_terminal(question)


def refuse_harm(report: rest.ChangeReport) -> None:
    """Raise what the server raises for a harmful list."""
    for outcome in report["changes"]:
        for effect in outcome["effects"]:
            if effect["harmful"]:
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

    Without a terminal, a stable command warns and proceeds, so that scripts keep working. Others fail.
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
        for warning in list_harm(admin, changes):
            context.obj.output.warn(warning)
    else:
        refuse_harm(admin.preview_changes(changes))


def list_harm(admin: Admin, changes: Sequence[rest.SettingChange]) -> list[str]:
    """Return a sentence for each harmful effect. A preview that fails does not end the command."""
    try:
        report = admin.preview_changes(changes)
    except ScalableError as error:
        return describe_failed_preview(error)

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
