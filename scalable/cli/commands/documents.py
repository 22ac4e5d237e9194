"""The `config` commands."""

import json
import sys
from collections.abc import Callable, Sequence
from typing import IO, Any, cast

import click

from scalable.cli import yaml_files
from scalable.cli.changes import disruption_option, format_report, is_interactive, refuse_harm
from scalable.cli.exit_codes import DIFFERENT
from scalable.cli.invocation import Invocation, with_admin
from scalable.cli.output import Output
from scalable.cli.params import NAMESPACE, TEXT_FILE, yes_option
from scalable.cli.terminal import escape_for
from scalable.client import Admin
from scalable.client.admin.documents import require_compared_grants
from scalable.domain.errors import ScalableError
from scalable.wire import rest

MAX_SHOWN_NAMES = 10


@click.group()
def config() -> None:
    """Keep a namespace's configuration in a file."""


@config.command()
@click.argument("namespace", type=NAMESPACE)
@click.option("--grants", is_flag=True, help="Include the grants.")
@click.option("--topic", "topics", multiple=True, help="Only the topic with this short name. Repeatable.")
@with_admin
def export(invocation: Invocation, admin: Admin, namespace: str, grants: bool, topics: Sequence[str]) -> None:
    """Print a namespace's settings, topics and subscriptions as YAML, or as JSON with -o json."""
    document = admin.export_config(namespace, grants=grants, topics=topics)
    if invocation.output.as_json:
        invocation.output.document(document)
    else:
        click.echo(yaml_files.dump(document).encode(), nl=False)  # The file is UTF-8 in every locale.


@config.command()
@with_admin
def schema(invocation: Invocation, admin: Admin) -> None:
    """Print the JSON Schema of a configuration file, for editors and linters."""
    click.echo(json.dumps(admin.get_config_schema(), indent=2))


def _plan_parameters(command: Callable[..., Any]) -> Callable[..., Any]:
    parameters = (
        click.argument("file", type=TEXT_FILE),
        click.option("--namespace", type=NAMESPACE, help="Use this namespace instead of the file's own."),
        click.option(
            "--copy-access", is_flag=True, help="Give that namespace the grants and subscription roles too."
        ),
        click.option(
            "--copy-properties", is_flag=True, help="Give that namespace the topics' properties too."
        ),
        click.option(
            "--standby/--no-standby",
            default=None,
            help="Leave replicated subscriptions to replication. The default if a peer has created topics or"
            " subscriptions in the namespace.",
        ),
    )
    for parameter in reversed(parameters):
        command = parameter(command)
    return command


@config.command("plan")
@_plan_parameters
@click.option("--strict", is_flag=True, help="Count all that the file omits as a difference. Needs admin.")
@with_admin
def plan_file(invocation: Invocation, admin: Admin, /, file: IO[str], strict: bool, **options: Any) -> int:
    """Show what a YAML or JSON file would change, delete or block.

    Exits with status 5 if there are differences, and with 0 if there are none. Pass - to read stdin.
    The lookup permission is enough, but grants are compared only with the admin permission.
    """
    plan = admin.plan_config(_read(file), **options)
    if strict:
        require_compared_grants(plan)

    _show(invocation.output, plan)
    has_drifted = strict and any(_list_omissions(plan).values())
    return 0 if plan["complete"] and not has_drifted else DIFFERENT


@config.command("apply")
@_plan_parameters
@disruption_option
@yes_option
@with_admin
def apply_file(
    invocation: Invocation, admin: Admin, /, file: IO[str], allow_disruption: bool, yes: bool, **options: Any
) -> None:
    """Make a namespace match a file. The topics and subscriptions that it omits stay.

    After a failure or an interruption, run the command again to make the remaining changes.
    """
    output = invocation.output
    plan = admin.plan_config(_read(file), **options)
    require_compared_grants(plan)
    if plan["complete"]:
        _show(output, plan)
        return

    try:
        if not allow_disruption:
            # The server refuses it too, but nobody should be asked to confirm what then fails.
            refuse_harm(plan)
        if not yes:
            _confirm(plan)
        admin.apply_changes(
            [outcome["change"] for outcome in plan["changes"]], allow_disruption=allow_disruption
        )
    except ScalableError as error:
        _show(output, _record(plan, error.fields.get("appliedIndexes", ()), error))
        raise

    _show(output, _record(plan, range(len(plan["changes"]))))


def _read(file: IO[str]) -> dict[str, Any]:
    try:
        document = yaml_files.load(file.read(yaml_files.MAX_CHARACTERS + 1))
    except ValueError as error:
        raise click.UsageError(f"Invalid configuration: {error}") from error

    if not isinstance(document, dict):
        raise click.UsageError("Invalid configuration: expected a mapping with a version and a namespace.")
    return document


def _confirm(plan: rest.ConfigPlan) -> None:
    if not is_interactive():
        raise click.UsageError(
            "Pass --yes to apply a file without a terminal. `config plan` shows its changes."
        )

    click.echo(escape_for(sys.stderr, "\n".join(_format(plan))), err=True)
    click.confirm(f"Apply this to {plan['namespace']}?", abort=True, err=True)


def _record(
    plan: rest.ConfigPlan, applied: Sequence[int], error: ScalableError | None = None
) -> rest.ConfigPlan:
    """Mark the changes that were made. The plan keeps its effects, so that a log shows what was deleted."""
    for index in applied:
        plan["changes"][index]["status"] = "applied"
    if error is None:
        return {**plan, "complete": True}

    if "changeIndex" in error.fields:
        plan["changes"][error.fields["changeIndex"]]["status"] = "failed"
    return {**plan, "error": cast("rest.Error", error.to_json())}


def _show(output: Output, plan: rest.ConfigPlan) -> None:
    if output.as_json:
        output.document(plan)
    else:
        output.names(_format(plan))


def _format(plan: rest.ConfigPlan) -> list[str]:
    lines = format_report(plan) or [f"Nothing to change in {plan['namespace']}."]
    for omitted, names in _list_omissions(plan).items():
        if names:
            lines.append(f"{omitted} stay as they are: {_join(names)}")

    lines += [f"Warning: {warning['message']}: {_join(warning['names'])}" for warning in plan["warnings"]]
    return lines


def _list_omissions(plan: rest.ConfigPlan) -> dict[str, list[str]]:
    grants = [
        f"{grant['role']} on {grant['scope']} ({', '.join(grant['actions'])})"
        for grant in plan["omittedGrants"] or ()
    ]
    return {
        "Topics that are not in the file": plan["omittedTopics"],
        "Subscriptions that are not in the file": plan["omittedSubscriptions"],
        "Grants that the file does not manage": grants,
        "Values that the file does not manage": plan["omittedFields"],
    }


def _join(names: Sequence[str]) -> str:
    hidden_count = len(names) - MAX_SHOWN_NAMES
    return ", ".join(names[:MAX_SHOWN_NAMES]) + (f" and {hidden_count} more" if hidden_count > 0 else "")
