"""The responses for migrations within an attached cluster. Their endpoints are in `migration.py`."""

from collections.abc import Sequence
from typing import cast

from scalable.domain.attached.topics import split_name
from scalable.domain.in_place_migration.outlook import Outlook
from scalable.domain.in_place_migration.refusals import Refusal
from scalable.domain.migration import source_name
from scalable.domain.names import TopicName
from scalable.metadata.in_place_migration import InPlaceRecord
from scalable.services.in_place_migration.requests import Preview
from scalable.wire import rest


def serialize_preview(topic: TopicName, preview: Preview) -> rest.MigrationPreview:
    segments = preview.plan.segment_count if preview.plan else 0
    return {
        **_summarize(topic, segments, preview.outlook, refusals=preview.refusals),
        "partitions": segments,
        "entries": 0,
        "sizeBytes": 0,
    }


def serialize_migration(migration: InPlaceRecord) -> rest.Migration:
    details = migration.details
    return {
        **_summarize(migration.topic, details.plan.segment_count, details.outlook, findings=details.findings),
        "state": migration.state.value,
        "blocked": False,
        "error": cast("rest.Error | None", details.error),
        "partitions": [],
        "createdAtMs": migration.created_at_ms,
        "endedAtMs": migration.ended_at_ms,
    }


def _summarize(
    topic: TopicName,
    segments: int,
    outlook: Outlook,
    *,
    refusals: Sequence[Refusal] = (),
    findings: Sequence[str] = (),
) -> rest.MigrationSummary:
    _, remote_name = split_name(topic)
    return {
        "topic": str(topic),
        "source": source_name(remote_name),
        "segments": segments,
        "subscriptions": outlook.subscriptions,
        "producers": outlook.producers,
        "consumers": outlook.consumers,
        "warnings": [],
        "inPlace": {
            "refusals": [
                {"kind": kind, "problem": problem, "remedy": remedy} for kind, problem, remedy in refusals
            ],
            "kept": outlook.kept,
            "lost": outlook.lost,
            "applications": outlook.applications,
            "notes": outlook.notes,
            "findings": list(findings),
        },
    }
