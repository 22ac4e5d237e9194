"""The `segments` commands."""

from collections.abc import Callable, Mapping
from copy import copy
from math import ceil
from typing import Any

import click
from rich.console import Console

from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.output import format_hashes, format_range, lineage_row
from scalable.cli.params import (
    TOPIC_OR_SEGMENT,
    epoch_option,
    limit_option,
    preview_option,
    topic_argument,
    until_option,
    wait_option,
    window_option,
)
from scalable.client import Admin
from scalable.domain.errors import SegmentNotFound
from scalable.domain.names import SegmentName, TopicName
from scalable.wire import rest

type Submit = Callable[[bool], rest.Operation | None]
CHILD_COLUMNS = ("segment", "range", "msg/s in", "msg/s out")
MOVE_COLUMNS = ("subscription", "segmentId", "hashes", "from", "to")
BACKLOG_COLUMNS = ("segmentId", "msgBacklog", "storageSize", "blocked", "blocking", "consumerCount")
HOT_KEY_COLUMNS = ("segmentId", "key", "share", "byteShare", "messages", "sampledMessages")
PRUNED_COLUMNS = ("segment", "range", "created epoch", "sealed", "pruned", "end offset")


@click.group()
def segments() -> None:
    """Split, merge and inspect segments."""


@segments.command("split")
@topic_argument
@click.option("-s", "--segment-id", type=int, required=True, help="Id of an active segment.")
@click.option(
    "--boundary",
    "boundaries",
    type=click.IntRange(0, 65_535),
    multiple=True,
    help="Hash at which a new child starts. Repeatable. Defaults to the midpoint.",
)
@click.option(
    "--by-load", type=click.IntRange(2), metavar="PARTS", help="Split into parts with equal recent load."
)
@epoch_option
@wait_option
@preview_option
@with_admin
def split_segment(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    segment_id: int,
    boundaries: tuple[int, ...],
    by_load: int | None,
    expected_epoch: int | None,
    wait: bool,
    preview: bool,
) -> None:
    """Split a segment into two or more.

    Also available under Pulsar's name, split-segment.
    """
    if boundaries and by_load:
        raise click.UsageError("Pass either --boundary or --by-load.")

    split_points = sorted(boundaries) or None
    if by_load:
        split_points = admin.get_split_points(topic, segment_id, parts=by_load)["boundaries"]

    if preview:
        _show_preview(
            invocation,
            admin.preview_split(topic, segment_id, boundaries=split_points, expected_epoch=expected_epoch),
        )
        return

    def submit(wait: bool) -> rest.Operation | None:
        return admin.split(
            topic, segment_id, boundaries=split_points, expected_epoch=expected_epoch, wait=wait
        )

    _change_layout(invocation, f"split of segment {segment_id}", topic, wait, submit)


@segments.command("merge")
@topic_argument
@click.option("--segment-id-1", type=int, help="First segment, as in pulsar-admin.")
@click.option("--segment-id-2", type=int, help="Second segment, as in pulsar-admin.")
@click.option(
    "-s", "--segment-id", "other_ids", type=int, multiple=True, help="Segment to merge. Repeatable."
)
@epoch_option
@wait_option
@preview_option
@with_admin
def merge_segments(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    segment_id_1: int | None,
    segment_id_2: int | None,
    other_ids: tuple[int, ...],
    expected_epoch: int | None,
    wait: bool,
    preview: bool,
) -> None:
    """Merge two or more adjacent segments.

    Also available under Pulsar's name, merge-segments.
    """
    pair = [segment_id for segment_id in (segment_id_1, segment_id_2) if segment_id is not None]
    segment_ids = [*pair, *other_ids]
    if len(segment_ids) < 2:
        raise click.UsageError("Specify at least two segments, for example -s 0 -s 1.")

    if preview:
        _show_preview(invocation, admin.preview_merge(topic, segment_ids, expected_epoch=expected_epoch))
        return

    def submit(wait: bool) -> rest.Operation | None:
        return admin.merge(topic, segment_ids, expected_epoch=expected_epoch, wait=wait)

    _change_layout(invocation, f"merge of segments {', '.join(map(str, segment_ids))}", topic, wait, submit)


@segments.command("rebucket")
@topic_argument
@click.option("-s", "--segment-id", type=int, required=True, help="Id of an active segment.")
@click.option("--buckets", type=click.IntRange(1), required=True, help="New number of entry buckets.")
@epoch_option
@wait_option
@preview_option
@with_admin
def rebucket_segment(
    invocation: Invocation,
    admin: Admin,
    topic: TopicName,
    segment_id: int,
    buckets: int,
    expected_epoch: int | None,
    wait: bool,
    preview: bool,
) -> None:
    """Change a segment's number of entry buckets.

    The segment is replaced by a new one with the same hash range. Pulsar's V5 producers group their
    batches by bucket.
    """
    if preview:
        _show_preview(
            invocation, admin.preview_rebucket(topic, segment_id, buckets, expected_epoch=expected_epoch)
        )
        return

    def submit(wait: bool) -> rest.Operation | None:
        return admin.rebucket(topic, segment_id, buckets, expected_epoch=expected_epoch, wait=wait)

    _change_layout(invocation, f"rebucket of segment {segment_id}", topic, wait, submit)


@segments.command("stats")
@click.argument("target", metavar="TOPIC|SEGMENT", type=TOPIC_OR_SEGMENT)
@click.option("-s", "--segment-id", type=int, help="Segment id. Required with TOPIC.")
@with_admin
def segment_stats(
    invocation: Invocation, admin: Admin, target: TopicName | SegmentName, segment_id: int | None
) -> None:
    """Show a segment's offsets, size, rates and subscriptions.

    Pass TOPIC with --segment-id, or a full name such as segment://public/default/orders/0000-7fff-1.
    Also available under Pulsar's name, segment-stats.
    """
    if isinstance(target, SegmentName) == (segment_id is not None):
        raise click.UsageError("Pass either TOPIC with --segment-id, or a full segment name.")

    if isinstance(target, TopicName):
        invocation.output.document(admin.get_segment_stats(target, segment_id or 0))
        return

    body = admin.get_segment_stats(target.topic, target.segment_id)
    if body["name"] != str(target):
        raise SegmentNotFound(segment_id=target.segment_id)
    invocation.output.document(body)


@segments.command()
@topic_argument
@click.option("-s", "--segment-id", type=click.IntRange(0), required=True, help="Id of any segment.")
@with_admin
def explain(invocation: Invocation, admin: Admin, topic: TopicName, segment_id: int) -> None:
    """Show why and by whom a segment was sealed, or what prevents its split."""
    explanation = admin.explain_segment(topic, segment_id)
    invocation.output.document(explanation if invocation.output.as_json else _summarize(explanation))


def _summarize(explanation: rest.SegmentExplanation) -> dict[str, Any]:
    operation = explanation["operation"]
    obstacles = explanation["obstacles"]
    if obstacles is not None:
        sentences = " ".join(obstacle["text"] for obstacle in obstacles)
        return {"obstacles": sentences or "None. The autoscaler's next evaluation splits the segment."}
    if operation is None:
        return {"actor": "unknown", "reason": "unknown"}

    return {
        "operation": operation["kind"].lower(),
        "createdAtMs": operation["createdAtMs"],
        "actor": operation["actor"],
        "reason": explanation["reason"] or operation["reason"],
    }


@segments.command()
@topic_argument
@with_admin
def backlogs(invocation: Invocation, admin: Admin, topic: TopicName) -> None:
    """List each segment's largest backlog, size and consumers."""
    body = admin.get_backlogs(topic)
    unknown = {} if body.get("segmentSizesKnown", True) else {"storageSize": None}
    rows = [{**segment, **unknown} for segment in body["segments"]]

    invocation.output.rows(rows, BACKLOG_COLUMNS, empty="No segments.")
    invocation.output.note_flags(body)


@segments.command()
@topic_argument
@window_option
@until_option
@with_admin
def load_map(
    invocation: Invocation, admin: Admin, topic: TopicName, window: float, until: int | None
) -> None:
    """Show each hash range's peak load, as a share of the split threshold."""
    body = admin.get_load_map(topic, window_seconds=ceil(window), to_ms=until)
    if invocation.output.as_json:
        invocation.output.document(body)
        return

    rows = []
    for row in body["rows"]:
        peaks = []
        if ratios := [ratio for ratio in row["ratios"] if ratio is not None]:
            peaks.append(f"{max(ratios):.0%}")
        if rates := [rate for rate in row.get("msgRatesIn", ()) if rate is not None]:
            peaks.append(f"{max(rates):,.0f} msg/s (threshold unknown)")
        rows.append({"range": format_range(row), "peak": ", ".join(peaks)})
    invocation.output.rows(rows, ("range", "peak"), empty="No load reported.")


@segments.command("list-pruned")
@topic_argument
@limit_option
@with_admin
def pruned_segments(invocation: Invocation, admin: Admin, topic: TopicName, limit: int | None) -> None:
    """List pruned segments, most recent first."""
    pruned = fetch_all(
        lambda size, offset: admin.list_pruned_segments(topic, limit=size, offset=offset), limit
    )
    rows = pruned if invocation.output.as_json else [lineage_row(segment, []) for segment in pruned]
    invocation.output.rows(rows, PRUNED_COLUMNS, empty="No pruned segments.")


def _change_layout(
    invocation: Invocation, description: str, topic: TopicName, wait: bool, submit: Submit
) -> None:
    """Submit a layout change. Show a spinner until it finishes, or print the pending operation."""
    if not wait:
        invocation.output.document(submit(False))
        return
    with Console(stderr=True, quiet=invocation.output.as_json).status(f"{description} of {topic}"):
        submit(True)
    invocation.output.done(f"Finished {description} of {topic}", topic=str(topic))


def _show_preview(invocation: Invocation, preview: rest.LayoutChangePreview) -> None:
    """Print the segments that would be created and the assignments that would change."""
    if invocation.output.as_json:
        invocation.output.document(preview)
        return

    invocation.output.rows(
        [_child_row(child) for child in preview["children"]], CHILD_COLUMNS, empty="No segments."
    )

    moves: list[dict[str, Any]] = []
    for subscription, reassignments in preview["moves"].items():
        moves += [_move_row(subscription, reassignment) for reassignment in reassignments]
    invocation.output.rows(moves, MOVE_COLUMNS, empty="No consumer assignments would change.")


def _move_row(subscription: str, reassignment: rest.Reassignment) -> dict[str, Any]:
    return {
        "subscription": subscription,
        **reassignment,
        "hashes": format_hashes(reassignment["hashes"]),
        "from": reassignment["fromConsumer"],
        "to": reassignment["toConsumer"],
    }


def _child_row(child: rest.PlannedSegment) -> dict[str, Any]:
    rates: Mapping[str, object] = child["estimatedRates"] or {}
    return {
        "segment": child["segmentId"],
        "range": format_range(child),
        "msg/s in": rates.get("msgRateIn"),
        "msg/s out": rates.get("msgRateOut"),
    }


def _add_pulsar_name(command: click.Command, name: str) -> None:
    """Accept the name that `pulsar-admin scalable-topics` uses, without listing the command twice."""
    alias = copy(command)
    alias.name = name
    alias.hidden = True
    segments.add_command(alias)


_add_pulsar_name(split_segment, "split-segment")
_add_pulsar_name(merge_segments, "merge-segments")
_add_pulsar_name(segment_stats, "segment-stats")


@segments.command("hot-keys")
@topic_argument
@click.option("-s", "--segment-id", type=click.IntRange(0), help="The default is every active segment.")
@click.option(
    "-n", "--count", type=click.IntRange(1, 50), default=5, show_default=True, help="Keys per segment."
)
@with_admin
def hot_keys(
    invocation: Invocation, admin: Admin, topic: TopicName, segment_id: int | None, count: int
) -> None:
    """Show the busiest keys among each segment's newest messages."""
    positions = admin.get_positions(topic)["segments"]
    active_ids = [int(key) for key, segment in positions.items() if segment["state"] == "ACTIVE"]
    selected_ids = active_ids if segment_id is None else [segment_id]

    rows: list[dict[str, Any]] = []
    for selected_id in selected_ids:
        sample = admin.get_hot_keys(topic, selected_id, count=count)
        rows += [
            {"segmentId": sample["segmentId"], **key, "sampledMessages": sample["sampledMessages"]}
            for key in sample["keys"]
        ]
    invocation.output.rows(rows, HOT_KEY_COLUMNS, empty="No messages.")
