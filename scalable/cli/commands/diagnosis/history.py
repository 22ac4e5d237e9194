"""The `history` commands."""

import math

import click

from scalable.cli.commands.diagnosis.problems import kind_option, select_topics
from scalable.cli.invocation import MAX_PAGE_SIZE, Invocation, fetch_all, with_admin
from scalable.cli.output import format_timestamp
from scalable.cli.params import TARGET, Target, limit_option, until_option, window_option
from scalable.client import Admin
from scalable.domain.diagnosis.problems import ProblemKind
from scalable.wire import rest

PROBLEM_COLUMNS = ("from", "to", "severity", "resource", "occurrences", "summary")
CHANGE_COLUMNS = ("at", "resource", "subscription", "text", "actor")

optional_target = click.argument("target", type=TARGET, required=False)


@click.group()
def history() -> None:
    """Look back at ended problems, and at what was changed."""


@history.command("problems")
@optional_target
@window_option
@until_option
@kind_option
@click.option("-s", "--subscription", help="Only the problems of subscriptions with this name.")
@limit_option
@with_admin
def list_problems(
    invocation: Invocation,
    admin: Admin,
    *,
    target: Target | None,
    window: float,
    until: int | None,
    kind: ProblemKind | None,
    subscription: str | None,
    limit: int | None,
) -> None:
    """List the ended problems of a topic, a namespace or all topics. They are kept for 30 days."""

    def fetch_page(size: int, offset: int) -> list[rest.EndedProblem]:
        return admin.list_ended_problems(
            kind=kind,
            subscription=subscription,
            window_seconds=math.ceil(window),
            to_ms=until,
            limit=size,
            offset=offset,
            **select_topics(target),
        )

    problems = fetch_all(fetch_page, limit)
    if invocation.output.as_json:
        invocation.output.document(problems)
        return

    rows = [
        {
            **problem,
            "from": format_timestamp(problem["startedAtMs"]),
            "to": format_timestamp(problem["endedAtMs"]),
        }
        for problem in problems
    ]
    invocation.output.rows(rows, PROBLEM_COLUMNS, empty="No ended problems in this window.")


@history.command("changes")
@optional_target
@window_option
@until_option
@with_admin
def list_changes(
    invocation: Invocation, admin: Admin, target: Target | None, window: float, until: int | None
) -> None:
    """List the changes of the layouts and settings of a topic, a namespace or all topics."""
    body = admin.list_changes(
        window_seconds=math.ceil(window), to_ms=until, max_per_kind=MAX_PAGE_SIZE, **select_topics(target)
    )
    if invocation.output.as_json:
        invocation.output.document(body)
        return

    rows = [{**change, "at": format_timestamp(change["atMs"])} for change in body["changes"]]
    invocation.output.rows(rows, CHANGE_COLUMNS, empty="Nothing was changed in this window.")
    if body["truncated"]:
        invocation.output.note("Older changes are missing. Choose a shorter window.")
