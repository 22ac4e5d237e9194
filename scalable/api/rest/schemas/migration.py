"""Request and response types for migrations of Pulsar topics."""

from typing import Annotated, Any, Literal

from msgspec import Meta

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.schemas.common import ErrorBody, Page
from scalable.domain.migration import MAX_PARTITIONS, SubscriptionMode, source_name
from scalable.metadata.migration import MigrationRecord
from scalable.services.migration.requests import Plan, list_warnings


class MigrateQuery(Query):
    """`preview` makes a dry run. Pulsar's `force` has no effect, because clients never prevent the copy."""

    preview: bool = False
    force: bool = False


class MigrateBody(Body):
    """`source` defaults to the Pulsar topic of the same name, and `segments` to its partition count."""

    source: str | None = None
    segments: Annotated[int, Meta(ge=1, le=MAX_PARTITIONS)] | None = None
    subscription_types: dict[str, SubscriptionMode] = {}


class CutOverBody(Body):
    """`terminateSource` must name the source, because terminating it cannot be undone.

    `force` allows connected consumers. Connected producers always prevent the cut-over.
    """

    terminate_source: str
    force: bool = False
    subscription_types: dict[str, SubscriptionMode] = {}


class MigrationSummaryBody(Body):
    """`producers` and `consumers` count the clients of the source's busiest partition."""

    topic: str
    source: str
    segments: int
    subscriptions: dict[str, SubscriptionMode]
    producers: int
    consumers: int
    warnings: list[str]


class MigrationPreviewBody(MigrationSummaryBody):
    """The result of a dry run. A Pulsar entry can hold many messages."""

    partitions: int
    entries: int
    size_bytes: int


class MigrationPartitionBody(Body):
    """The progress of one partition. Its number is also the id of its parent segment."""

    partition: int
    copied_entries: int
    remaining_entries: int
    copied_messages: int
    copied_bytes: int
    verified_messages: int


class MigrationBody(MigrationSummaryBody):
    """A migration. If it is `blocked`, it waits to be resumed or cancelled, and `error` gives the reason."""

    state: Literal["COPYING", "READY", "VERIFYING", "TERMINATING", "COMPLETED", "CANCELLED"]
    blocked: bool
    error: ErrorBody | None
    partitions: list[MigrationPartitionBody]
    created_at_ms: int
    ended_at_ms: int | None


class MigrationPage(Page):
    """A page of migrations."""

    migrations: list[MigrationBody]


def serialize_plan(plan: Plan) -> dict[str, Any]:
    return {
        **_summarize(plan),
        "partitions": len(plan.details.partitions),
        "entries": sum(progress.remaining_entries for progress in plan.details.partitions),
        "sizeBytes": plan.size_bytes,
    }


def serialize_migration(migration: MigrationRecord) -> dict[str, Any]:
    return {
        **_summarize(migration),
        "state": migration.state.value,
        "blocked": migration.is_blocked,
        "error": migration.details.error,
        "partitions": [
            {
                "partition": index,
                "copiedEntries": progress.copied_entries,
                "remainingEntries": progress.remaining_entries,
                "copiedMessages": progress.copied_messages,
                "copiedBytes": progress.copied_bytes,
                "verifiedMessages": progress.verified_messages,
            }
            for index, progress in enumerate(migration.details.partitions)
        ],
        "createdAtMs": migration.created_at_ms,
        "endedAtMs": migration.ended_at_ms,
    }


def _summarize(migration: Plan | MigrationRecord) -> dict[str, Any]:
    details = migration.details
    return {
        "topic": str(migration.topic),
        "source": source_name(migration.source),
        "segments": details.segments,
        "subscriptions": details.subscriptions,
        "producers": details.producers,
        "consumers": details.consumers,
        "warnings": list_warnings(details),
    }
