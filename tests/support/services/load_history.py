"""Read the load history as the autoscaler does."""

from collections.abc import Iterable, Sequence

from django.utils import timezone

from scalable.domain.autoscale.decision import Guard
from scalable.domain.autoscale.evaluate import Decision, Snapshot
from scalable.metadata.clock import milliseconds
from scalable.services.autoscale.evaluate import preview_decision
from scalable.services.autoscale.snapshot import read_inputs
from scalable.services.topics import lifecycle as topics
from scalable.services.topics.lifecycle import TopicRecord


def read(topic: TopicRecord) -> Snapshot:
    return read_many([topic])[0]


def read_many(records: Iterable[TopicRecord], *, now_ms: int | None = None) -> list[Snapshot]:
    return read_snapshots([topics.get_topic(name=record.name) for record in records], now_ms=now_ms)


def read_snapshots(records: Sequence[TopicRecord], *, now_ms: int | None = None) -> list[Snapshot]:
    at_ms = milliseconds(timezone.now()) if now_ms is None else now_ms
    found = read_inputs(records, now_ms=at_ms, on_error=_fail)
    return [record.snapshot for record in found]


def _fail(topic: TopicRecord, error: Exception) -> None:
    raise error


def preview(topic: TopicRecord) -> tuple[Decision, dict[str, Guard]]:
    """Return the previewed decision and its guards by code."""
    decision, _ = preview_decision(name=topic.name)
    return decision, {guard.code.value: guard for guard in decision.held_by}
