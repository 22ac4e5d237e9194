"""Tell whether the demo's topic holds anything of the user's. Only otherwise may the demo replace it."""

import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import count
from typing import Any

from launch.demo.plan import make_policy
from launch.demo.streams import Stream
from launch.processes.process import LaunchError
from scalable.client import Admin
from scalable.domain.errors import SegmentNotFound, SegmentStoreMissing
from scalable.domain.names import TopicName
from scalable.wire.records.batch import Record, decode_batch

SUBSCRIPTION = "demo"
RETENTION_SECONDS = 3600
"""Keeps sealed segments visible on the console's map."""
OWN_ACTIONS = frozenset({"topic.create", "topic.policy", "topic.retention", "topic.storage"})
"""What the demo does to its topic, by the names in the topic's list of changes."""
CHANGES_PER_PAGE = 100


class TopicKept(LaunchError):
    """The demo has left its topic alone."""


def require_replaceable(admin: Admin, stream: Stream) -> None:
    """Raise TopicKept unless deleting the topic loses only what the demo has put there, or TopicNotFound."""
    name = stream.topic
    topic = admin.get_topic(name)
    deletion = f"scalable-topics topics delete {name.path}"
    hint = f"delete it with `{deletion}`, or choose another data set with --stream"

    if "demo" not in topic["properties"]:
        raise TopicKept(f"{name} exists and was not created by the demo", hint)
    if addition := next(_find_additions(admin, stream, topic), None):
        raise TopicKept(f"the demo leaves {name} alone, because it has {addition}", hint)


def _find_additions(admin: Admin, stream: Stream, topic: Mapping[str, Any]) -> Iterator[str]:
    """Describe what the user has added, starting with the cheapest checks."""
    name = stream.topic
    for subscription in admin.list_subscriptions(name):
        if subscription["name"] != SUBSCRIPTION:
            yield f"your subscription {subscription['name']}"

    # An interrupted demo may not have set its retention or its policy.
    if admin.get_retention(name)["retentionSeconds"] not in {None, RETENTION_SECONDS}:
        yield "your retention"
    if (policy := topic["autoScalePolicy"]) and not _is_own_policy(policy, stream):
        yield "your autoscaling policy"
    if topic["properties"] != {"demo": name.name}:
        yield "your properties"
    if admin.list_schemas(name, limit=1):
        yield "your schema"

    yield from _find_other_changes(admin, name)
    if _has_other_messages(admin, stream):
        yield "your messages"


def _find_other_changes(admin: Admin, name: TopicName) -> Iterator[str]:
    for offset in count(step=CHANGES_PER_PAGE):
        changes = admin.list_topic_changes(name, limit=CHANGES_PER_PAGE, offset=offset)
        for change in changes:
            is_about_topic = change["resource"].endswith(name.path) and change["subscription"] is None
            if is_about_topic and change["action"] not in OWN_ACTIONS:
                yield f"a change of yours ({change['text']})"
        if len(changes) < CHANGES_PER_PAGE:
            return


def _is_own_policy(policy: Mapping[str, Any], stream: Stream) -> bool:
    """The rates differ between runs, but they all follow from the split rate."""
    split_rate, window_seconds = policy.get("splitMsgRateInThreshold", 0), policy.get("rateWindowSeconds", 0)
    return policy == make_policy(stream, split_rate=split_rate, window_seconds=window_seconds)


def _has_other_messages(admin: Admin, stream: Stream) -> bool:
    """Compare the stored messages with the data set, because they do not name their producer."""
    segments = admin.get_positions(stream.topic)["segments"]
    if any(segment["stableOffset"] < segment["endOffset"] for segment in segments.values()):
        return True  # The demo uses no transactions.

    fingerprints: dict[int, int] = {}
    for segment_id, segment in segments.items():
        for record in _read_segment(admin, stream, int(segment_id), segment["startOffset"]):
            number = _read_number(record)
            if number is None or number >= stream.total or number in fingerprints or record.properties:
                return True
            fingerprints[number] = hash((record.key, record.value))

    if not fingerprints:
        return False
    return any(
        fingerprints[event.number] != hash((event.key, event.value))
        for event in stream.read(max(fingerprints) + 1)
        if event.number in fingerprints
    )


def _read_segment(admin: Admin, stream: Stream, segment_id: int, offset: int) -> Iterator[Record]:
    with suppress(SegmentNotFound, SegmentStoreMissing):  # Retention may prune it meanwhile.
        while True:
            page = admin.read_batches(stream.topic, segment_id, offset=offset)
            for _, batch in page.batches:
                yield from decode_batch(batch)

            offset = max(page.next_offset, page.start_offset)
            if offset >= page.stable_offset:
                return


def _read_number(record: Record) -> int | None:
    """Return the position in the data set that a message states."""
    try:
        number = json.loads(record.value or b"")["number"]
    except ValueError, LookupError, TypeError:
        return None
    return number if isinstance(number, int) and number >= 0 else None
