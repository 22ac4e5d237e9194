"""The `stats` commands."""

import math
from collections.abc import Callable
from typing import Any, get_args

import click

from scalable.cli.commands.subscriptions import describe_pause
from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.output import format_timestamp
from scalable.cli.params import (
    NAMESPACE,
    TARGET,
    Target,
    limit_option,
    topic_argument,
    until_option,
    window_option,
)
from scalable.client import Admin
from scalable.client.admin.stats import ApplicationSort, SubscriptionSort
from scalable.domain.names import NamespaceName, TopicName
from scalable.wire import rest

HISTORY_COLUMNS = ("time", "msgRateIn", "msgRateOut", "msgBacklog", "storageSize", "activeSegments")
SUBSCRIPTION_HISTORY_COLUMNS = ("time", "consumerCount", "suggestedConsumers", "msgBacklog", "lagMs")
SUBSCRIPTION_COLUMNS = (
    "name",
    "topic",
    "type",
    "status",
    "standby",
    "consumerCount",
    "suggestedConsumers",
    "msgAckRate",
    "msgBacklog",
    "lagMs",
    "clearsInSeconds",
)
APPLICATION_COLUMNS = (
    "name",
    "topicCount",
    "consumerCount",
    "msgBacklog",
    "lagMs",
    "deadLetters",
    "pausedCount",
    "problemCount",
)
optional_target = click.argument("target", type=TARGET, required=False)
optional_namespace = click.argument("namespace", type=NAMESPACE, required=False)
search_option = click.option("--search", default="", help="Text that the name must contain.")
descending_option = click.option("--descending", is_flag=True, help="Reverse the sort order.")


def _sort_option(fields: tuple[str, ...]) -> Callable[[Callable[..., None]], Callable[..., None]]:
    return click.option(
        "--sort", type=click.Choice(fields), default="name", show_default=True, help="Sort field."
    )


@click.group()
def stats() -> None:
    """Show throughput, backlog and lag."""


@stats.command()
@optional_target
@with_admin
def summary(invocation: Invocation, admin: Admin, target: Target | None) -> None:
    """Show the totals of a topic, a namespace or all topics."""
    body: rest.Measurement
    if isinstance(target, TopicName):
        body = admin.get_stats_summary(target)
    else:
        body = admin.get_cluster_stats(str(target or ""))

    invocation.output.document(body)
    invocation.output.note_flags(body)


@stats.command()
@optional_target
@click.option("-s", "--subscription", help="Show this subscription's consumers, backlog and lag instead.")
@window_option
@until_option
@with_admin
def history(
    invocation: Invocation,
    admin: Admin,
    target: Target | None,
    subscription: str | None,
    window: float,
    until: int | None,
) -> None:
    """Show the history of a topic, a namespace or all topics."""
    if isinstance(target, TopicName):
        body = admin.get_stats_history(
            target, window_seconds=math.ceil(window), to_ms=until, subscription=subscription
        )
    elif subscription is not None:
        raise click.UsageError("--subscription requires a topic.")
    else:
        body = admin.get_cluster_stats_history(
            str(target or ""), window_seconds=math.ceil(window), to_ms=until
        )

    if invocation.output.as_json:
        invocation.output.document(body)
    elif subscription is not None:
        invocation.output.rows(
            _list_subscription_points(body), SUBSCRIPTION_HISTORY_COLUMNS, empty="No history yet."
        )
    else:
        rows = [{**point, "time": format_timestamp(point["timeMs"])} for point in body["points"]]
        invocation.output.rows(rows, HISTORY_COLUMNS, empty="No history yet.")
        if any(point.get("partial") for point in body["points"]):
            invocation.output.note("Some traffic in Pulsar went uncounted during this window.")


def _list_subscription_points(body: rest.StatsHistory) -> list[dict[str, object]]:
    (subscription,) = body["subscriptions"].values()
    columns: dict[str, Any] = {
        "time": [format_timestamp(point["timeMs"]) for point in body["points"]],
        **subscription,
    }
    return [dict(zip(columns, values, strict=True)) for values in zip(*columns.values(), strict=True)]


@stats.command("annotations")
@topic_argument
@window_option
@until_option
@with_admin
def list_annotations(
    invocation: Invocation, admin: Admin, topic: TopicName, window: float, until: int | None
) -> None:
    """List a topic's problems, scaling events and periods without autoscaling."""
    body = admin.list_annotations(topic, window_seconds=math.ceil(window), to_ms=until)
    if invocation.output.as_json:
        invocation.output.document(body)
        return

    rows = [
        {
            **annotation,
            "from": format_timestamp(annotation["fromMs"]),
            "to": format_timestamp(annotation["toMs"]),
        }
        for annotation in body["annotations"]
    ]
    invocation.output.rows(rows, ("from", "to", "text"), empty="Nothing happened in this window.")
    if body["truncated"]:
        invocation.output.note("Some annotations may be missing. Choose a shorter or more recent window.")


@stats.command()
@optional_namespace
@search_option
@click.option("--name", help="Only the subscriptions of this application.")
@click.option("--lagging", is_flag=True, help="Only subscriptions whose lag has reached its threshold.")
@click.option("--without-consumers", is_flag=True, help="Only subscriptions that nothing consumes.")
@_sort_option(get_args(SubscriptionSort))
@descending_option
@limit_option
@with_admin
def subscriptions(
    invocation: Invocation,
    admin: Admin,
    /,
    namespace: NamespaceName | None,
    limit: int | None,
    **criteria: Any,
) -> None:
    """List subscriptions across topics, with their backlog and lag."""

    def fetch_page(size: int, offset: int) -> list[rest.ListedSubscription]:
        page = admin.search_subscriptions(str(namespace or ""), limit=size, offset=offset, **criteria)
        return page["subscriptions"]

    rows = fetch_all(fetch_page, limit)
    invocation.output.rows(rows, SUBSCRIPTION_COLUMNS, empty="No subscriptions.")

    for row in rows:
        if pause := row.get("pause"):
            invocation.output.note(describe_pause(_full_name(row), pause))
        if job := row["job"]:
            invocation.output.note(_describe_job(_full_name(row), job))

    invocation.output.note_flags(*rows)
    estimated_names = [
        _full_name(row) for row in rows if not (row["backlogExact"] or row.get("backlogInEntries"))
    ]
    if estimated_names:
        invocation.output.note(f"These backlogs are estimates: {', '.join(estimated_names)}.")


def _full_name(subscription: rest.ListedSubscription) -> str:
    return f"{subscription['topic']}/{subscription['name']}"


def _describe_job(subscription: str, job: rest.StreamJob) -> str:
    if job.get("finished"):
        state = "finished"
    elif job["running"]:
        state = "running"
    else:
        state = "stopped"

    seen_at = format_timestamp(job["lastSeenAtMs"])
    return f"{subscription} is held by a {state} {job['engine'].title()} job, last seen at {seen_at}."


@stats.command()
@optional_namespace
@search_option
@_sort_option(get_args(ApplicationSort))
@descending_option
@limit_option
@with_admin
def applications(
    invocation: Invocation,
    admin: Admin,
    /,
    namespace: NamespaceName | None,
    limit: int | None,
    **criteria: Any,
) -> None:
    """List subscription names, each with its totals across topics."""

    def fetch_page(size: int, offset: int) -> list[rest.Application]:
        page = admin.list_applications(str(namespace or ""), limit=size, offset=offset, **criteria)
        return page["applications"]

    applications = fetch_all(fetch_page, limit)
    invocation.output.rows(applications, APPLICATION_COLUMNS, empty="No applications.")
    invocation.output.note_flags(*applications)
