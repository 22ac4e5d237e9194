"""The `topics` commands."""

import sys
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, get_args

import click

from scalable.cli.invocation import MAX_PAGE_SIZE, Invocation, fetch_all, with_admin
from scalable.cli.lazy_commands import add_lazily
from scalable.cli.output import format_range, format_timestamp, lineage_row
from scalable.cli.params import (
    DURATION,
    NAMESPACE,
    TIMESTAMP,
    TOPIC,
    epoch_option,
    filter_option,
    limit_option,
    pairs_to_dict,
    property_option,
    topic_argument,
    yes_option,
)
from scalable.client import Admin
from scalable.client.admin.tenants import Sort, TopicState
from scalable.domain.errors import ScalableError
from scalable.domain.names import NamespaceName, TopicName, is_attached
from scalable.domain.reports.capacity import Activity
from scalable.domain.subscriptions.checkpoint import checkpoint_from_text
from scalable.wire import rest

SEGMENT_COLUMNS = ("segment", "state", "range", "parents", "children", "created epoch", "sealed epoch")
SUMMARY_COLUMNS = ("name", "status", "epoch", "activeSegments", "sealedSegments", "state", "msgRateIn")
LINEAGE_COLUMNS = ("segment", "state", "range", "parents", "created epoch", "sealed", "pruned", "end offset")
POSITION_COLUMNS = ("subscription", "segmentId", "position", "endOffset", "msgBacklog", "owner")
LOAD_COLUMNS = ("segment", "msgRateIn", "bytesRateIn", "msgRateOut", "bytesRateOut", "nodeShare")


@click.group()
def topics() -> None:
    """Create, inspect and delete topics."""


@topics.command("list")
@click.argument("namespace", type=NAMESPACE)
@filter_option
@limit_option
@with_admin
def list_topics(
    invocation: Invocation,
    admin: Admin,
    namespace: str,
    properties: tuple[tuple[str, str], ...],
    limit: int | None,
) -> None:
    """List the topic names in a namespace."""
    values = pairs_to_dict(properties)
    invocation.output.names(
        fetch_all(
            lambda size, offset: admin.list_topics(namespace, properties=values, limit=size, offset=offset),
            limit,
        )
    )


@topics.command()
@topic_argument
@click.option(
    "-s",
    "--segments",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    help="Initial number of segments.",
)
@property_option
@with_admin
def create(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    segments: int,
    properties: tuple[tuple[str, str], ...],
) -> None:
    """Create a topic."""
    admin.create_topic(topic, initial_segments=segments, properties=pairs_to_dict(properties))
    invocation.output.done(f"Created {topic}", topic=str(topic))


@topics.command("get-metadata")
@topic_argument
@with_admin
def get_metadata(invocation: Invocation, admin: Admin, topic: TopicName) -> None:
    """Show a topic's epoch, segments, properties and policy."""
    body = admin.get_topic(topic)
    if invocation.output.as_json:
        invocation.output.document(body)
        return

    invocation.output.document(_summarize(body))
    invocation.output.rows(_segment_rows(body), SEGMENT_COLUMNS, empty="No segments.")


def _summarize(body: rest.Topic) -> dict[str, Any]:
    return {key: value for key, value in body.items() if key not in {"segments", "capabilities", "refusals"}}


def _segment_rows(body: rest.Topic) -> list[dict[str, Any]]:
    segments = sorted(body["segments"].values(), key=lambda segment: segment["segmentId"])
    return [
        {
            "segment": segment["segmentId"],
            "state": segment["state"],
            "range": format_range(segment),
            "parents": ",".join(map(str, segment["parentIds"])),
            "children": ",".join(map(str, segment["childIds"])),
            "created epoch": segment["createdAtEpoch"],
            "sealed epoch": segment["sealedAtEpoch"] if segment["state"] == "SEALED" else None,
        }
        for segment in segments
    ]


@topics.command()
@topic_argument
@with_admin
def stats(invocation: Invocation, admin: Admin, topic: TopicName) -> None:
    """Show a topic's rates, backlogs and consumer counts."""
    body = admin.get_stats(topic)
    if invocation.output.as_json:
        invocation.output.document(body)
    else:
        _show_stats(invocation, body)


def _show_stats(invocation: Invocation, body: rest.TopicStats) -> None:
    nested_fields = {"layout", "subscriptions", "producers", "connectedProducers", "autoScale"}
    totals = {key: value for key, value in body.items() if key not in nested_fields}
    totals["connectedProducers"] = len(body["connectedProducers"])
    if body.get("backlogInEntries") and not body["loadKnown"]:  # Pulsar has given no rates.
        totals |= dict.fromkeys(("msgRateIn", "byteRateIn", "msgRateOut", "byteRateOut", "averageMsgSize"))
    invocation.output.document(totals)

    segments = body["layout"]["segments"]
    unknown = {} if body.get("segmentSizesKnown", True) else {"storageSize": None}
    segment_rows = [{"segment": segment_id, **segment, **unknown} for segment_id, segment in segments.items()]
    invocation.output.rows(segment_rows, ("segment", "state", "storageSize", "nodeUrl"), empty="No segments.")

    load_rows = []
    for segment_id, segment in segments.items():
        if load := segment["load"]:
            load_rows.append({"segment": segment_id, **load})
    rate_columns = ("segment", "msgRateIn", "byteRateIn", "msgRateOut", "byteRateOut")
    invocation.output.rows(load_rows, rate_columns, empty="No load data.")

    subscription_rows = [
        {"subscription": name, **subscription, "consumers": len(subscription.get("consumers", []))}
        for name, subscription in body["subscriptions"].items()
    ]
    columns = ("subscription", "type", "msgBacklog", "consumers", "msgRateOut")
    invocation.output.rows(subscription_rows, columns, empty="No subscriptions.")
    invocation.output.note_flags(body)


@topics.command()
@topic_argument
@click.option("-f", "--force", is_flag=True, help="Disconnect clients and do not wait for splits and merges.")
@epoch_option
@yes_option
@with_admin
def delete(
    invocation: Invocation, admin: Admin, topic: TopicName, force: bool, expected_epoch: int | None, yes: bool
) -> None:
    """Delete a topic and all its messages.

    On a terminal, this names the topic's writers and subscriptions, and asks for its full name.
    """
    if is_attached(topic.tenant):
        _warn_of_classic_namesake(invocation, admin, topic)
    if not yes and sys.stdin.isatty():
        _name_dependents(invocation, admin, topic)
        typed = click.prompt(f"To delete the topic with all its messages, type {topic.path}", err=True)
        if typed not in {topic.path, str(topic)}:
            raise click.Abort
    elif not yes:
        click.confirm(f"Delete {topic} with all its messages?", abort=True, err=True)
    admin.delete_topic(topic, force=force, expected_epoch=expected_epoch)
    invocation.output.done(f"Deleted {topic}", topic=str(topic))


def _warn_of_classic_namesake(invocation: Invocation, admin: Admin, topic: TopicName) -> None:
    has_namesake = None
    with suppress(ScalableError):  # The deletion reports its own errors.
        has_namesake = admin.get_attachment(topic).get("classicNamesake")

    if has_namesake:
        invocation.output.warn("A classic topic has the same name. This deletes the schema that they share.")
    elif has_namesake is None:
        invocation.output.warn(
            "If a classic topic has the same name, this deletes the schema that they share."
        )


def _name_dependents(invocation: Invocation, admin: Admin, topic: TopicName) -> None:
    try:
        for subscription in admin.get_stats_summary(topic)["subscriptions"]:
            invocation.output.warn(f"This deletes the subscription {subscription['name']}.")
        for writer in admin.list_writers(topic, limit=MAX_PAGE_SIZE)["writers"]:
            written_at = format_timestamp(writer["lastWriteAtMs"])
            invocation.output.warn(f"{writer['role']} writes to this topic (last write: {written_at}).")
    except ScalableError as error:
        # A damaged topic must stay deletable.
        invocation.output.warn(f"Cannot tell who depends on the topic: {error}")


@topics.command()
@click.argument("topic", type=TOPIC, required=False)
@click.option("--namespace", type=NAMESPACE, help="Only this namespace.")
@click.option("--role", default="", help="Only this role.")
@click.option("--application", default="", help="Only the roles of the subscriptions with this name.")
@limit_option
@with_admin
def writers(
    invocation: Invocation,
    admin: Admin,
    /,
    topic: TopicName | None,
    namespace: NamespaceName | None,
    limit: int | None,
    **criteria: Any,
) -> None:
    """List the roles that have written in the last 30 days."""

    def fetch_page(size: int, offset: int) -> list[rest.Writer]:
        page = admin.list_writers(
            topic, namespace=str(namespace or ""), limit=size, offset=offset, **criteria
        )
        return page["writers"]

    rows = [
        {**writer, "last write": format_timestamp(writer["lastWriteAtMs"])}
        for writer in fetch_all(fetch_page, limit)
    ]
    invocation.output.rows(rows, ("topic", "role", "last write"), empty="No recorded writes.")


@topics.command()
@topic_argument
@click.option("--node", help="The node's URL or id. By default, the server chooses another node.")
@with_admin
def move(invocation: Invocation, admin: Admin, topic: TopicName, node: str | None) -> None:
    """Move a topic to another node (superusers only)."""
    leader = admin.move_topic(topic, node)
    invocation.output.done(f"{topic} is now on {leader['url']}", topic=str(topic), **leader)


@topics.command()
@click.argument("namespace", type=NAMESPACE, required=False)
@click.option("--search", default="", help="Filter by part of the name.")
@filter_option
@click.option(
    "--state", type=click.Choice(get_args(TopicState), case_sensitive=False), help="Filter by state."
)
@click.option(
    "--only",
    "activity",
    type=click.Choice(get_args(Activity)),
    help="Only topics without a message in or out for a week, or without one out.",
)
@click.option(
    "--sort", type=click.Choice(get_args(Sort)), default="name", show_default=True, help="Sort field."
)
@click.option("--descending", is_flag=True, help="Reverse the sort order.")
@click.option(
    "--limit", type=click.IntRange(1, 1_000), default=50, show_default=True, help="Maximum number of results."
)
@click.option("--offset", type=click.IntRange(0), default=0, help="Number of results to skip.")
@with_admin
def find(
    invocation: Invocation,
    admin: Admin,
    namespace: str | None,
    search: str,
    properties: tuple[tuple[str, str], ...],
    state: TopicState | None,
    activity: Activity | None,
    sort: Sort,
    descending: bool,
    limit: int,
    offset: int,
) -> None:
    """Search topics and show their segment counts and rates.

    Without NAMESPACE, search all topics that you can access.
    """
    page = admin.list_topic_summaries(
        namespace,
        search=search,
        properties=pairs_to_dict(properties),
        state=state,
        activity=activity,
        sort=sort,
        descending=descending,
        limit=limit,
        offset=offset,
    )
    if invocation.output.as_json:
        invocation.output.document(page)
        return

    columns = SUMMARY_COLUMNS if namespace else ("namespace", *SUMMARY_COLUMNS)
    invocation.output.rows(page["topics"], columns, empty="No topics.")
    invocation.output.note(f"{len(page['topics'])} of {page['total']}")


@topics.command()
@topic_argument
@click.argument("key")
@click.option("--at", "at_ms", type=TIMESTAMP, help="Look up a past time: ISO 8601 or an age such as 1h.")
@with_admin
def locate(invocation: Invocation, admin: Admin, topic: TopicName, key: str, at_ms: int | None) -> None:
    """Find the segment that holds a key.

    Also shows the segments that held the key earlier and each subscription's position.
    """
    body = admin.locate(topic, key, at_ms=at_ms)
    if invocation.output.as_json:
        invocation.output.document(body)
        return

    segment = body["segment"]
    invocation.output.document(
        {
            "segment": None if segment is None else segment["segmentId"],
            "range": None if segment is None else format_range(segment),
            "entry bucket": body["entryBucket"],
            "hash": f"{body['segmentHash']:04x}",
            "lineage": [node["segmentId"] for node in body["lineage"]],
        }
    )

    rows: list[dict[str, Any]] = []
    for subscription, readings in body["subscriptions"].items():
        rows += [{"subscription": subscription, **reading} for reading in readings]
    invocation.output.rows(rows, POSITION_COLUMNS, empty="No subscriptions.")


@topics.command()
@topic_argument
@click.option(
    "--pruned",
    type=click.IntRange(0, 10_000),
    default=1_000,
    show_default=True,
    help="Maximum number of pruned segments to include.",
)
@with_admin
def lineage(invocation: Invocation, admin: Admin, topic: TopicName, pruned: int) -> None:
    """List segments with their parents."""
    body = admin.get_lineage(topic, pruned=pruned)
    if invocation.output.as_json:
        invocation.output.document(body)
        return

    parents: dict[int, list[int]] = {}
    for edge in body["edges"]:
        parents.setdefault(edge["childId"], []).append(edge["parentId"])
    rows = [lineage_row(node, parents.get(node["segmentId"], [])) for node in body["nodes"]]
    invocation.output.rows(rows, LINEAGE_COLUMNS, empty="No segments.")


@topics.command()
@topic_argument
@with_admin
def positions(invocation: Invocation, admin: Admin, topic: TopicName) -> None:
    """Show the start and end offset of each segment."""
    invocation.output.document(admin.get_positions(topic))


@topics.command("acknowledge-loss")
@topic_argument
@with_admin
def acknowledge_loss(invocation: Invocation, admin: Admin, topic: TopicName) -> None:
    """End the problem about lost messages."""
    admin.acknowledge_loss(topic)
    invocation.output.done(f"Acknowledged the lost messages of {topic}", topic=str(topic))


@topics.command("verify-checkpoint")
@topic_argument
@click.argument("checkpoint")
@with_admin
def verify_checkpoint(invocation: Invocation, admin: Admin, topic: TopicName, checkpoint: str) -> None:
    """Check a saved checkpoint after a database restore."""
    admin.verify_checkpoint(topic, checkpoint_from_text(checkpoint))
    invocation.output.done("No rollback affects the checkpoint", topic=str(topic))


@topics.command()
@topic_argument
@with_admin
def loads(invocation: Invocation, admin: Admin, topic: TopicName) -> None:
    """Show the latest reported rates of each segment."""
    body = admin.get_loads(topic)
    if invocation.output.as_json:
        invocation.output.document(body)
        return

    invocation.output.document({"known": body["known"], "as of": format_timestamp(body["watermarkMs"])})
    rows = [{"segment": segment_id, **rates} for segment_id, rates in body["segments"].items()]
    invocation.output.rows(rows, LOAD_COLUMNS, empty="No load reported.")


@topics.command()
@topic_argument
@click.option("--last", type=DURATION, default="1h", show_default=True, help="Period to show, ending now.")
@with_admin
def load_history(invocation: Invocation, admin: Admin, topic: TopicName, last: float) -> None:
    """Show each segment's message rate over time.

    Recent data has one-minute resolution. Older data is rolled up to ten minutes and then to one hour.
    """
    now_ms = int(datetime.now(UTC).timestamp() * 1000)
    rollups = admin.get_load_history(topic, from_ms=now_ms - int(last * 1000), to_ms=now_ms)

    rows = [
        {
            **rollup,
            "from": format_timestamp(rollup["minuteMs"]),
            "minutes": rollup["spanMs"] // 60_000,
            "mean/s": sum(rollup["mean"]),
        }
        for rollup in rollups
    ]
    invocation.output.rows(rows, ("from", "minutes", "segmentId", "mean/s"), empty="No load reported.")


add_lazily(topics, migrate="migration:start", properties="topic_properties:properties", watch="watch:watch")
