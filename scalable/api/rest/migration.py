"""Migrate Pulsar topics. Only superusers may, because the server's Pulsar credentials reach all tenants."""

from dataclasses import astuple
from typing import Annotated, cast

from django.urls import reverse
from msgspec import Meta

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.common import TOPIC, PageQuery
from scalable.api.rest.router import Accepted, Router
from scalable.domain.access import Permission, Subject
from scalable.domain.errors import (
    CopyMismatch,
    CutOverRefused,
    LimitExceeded,
    MigrationNotFound,
    MigrationStateConflict,
    NamespaceDeleting,
    NamespaceNotFound,
    NamespaceProtected,
    PulsarNotConfigured,
    PulsarRefused,
    PulsarUnavailable,
    SourceInUse,
    SourceNotFound,
    SourceNotMigratable,
    SubscriptionNotFound,
    TopicExists,
    TopicMigrating,
    TopicNameReserved,
)
from scalable.domain.migration import (
    MAX_PARTITIONS,
    AcceptableKind,
    SubscriptionMode,
    parse_source,
    source_name,
)
from scalable.domain.names import TopicName
from scalable.metadata.migration import MigrationRecord
from scalable.services.migration import requests
from scalable.services.migration.requests import Plan
from scalable.services.migration.warnings import list_warnings
from scalable.wire import rest

api = Router("Migrations")

SOURCE_ERRORS = (
    PulsarNotConfigured,
    PulsarRefused,
    PulsarUnavailable,
    SourceNotFound,
    SourceNotMigratable,
    SubscriptionNotFound,
)
STATE_ERRORS = (MigrationNotFound, MigrationStateConflict)


class MigrateQuery(Query):
    """`preview` makes a dry run. Pulsar's `force` has no effect, because clients never prevent the copy."""

    preview: bool = False
    force: bool = False


class MigrateBody(Body):
    """`source` defaults to the Pulsar topic of the same name, and `segments` to its partition count."""

    source: str | None = None
    segments: Annotated[int, Meta(ge=1, le=MAX_PARTITIONS)] | None = None
    subscription_types: dict[str, SubscriptionMode] = {}


@api.post(
    f"{TOPIC}/migrate",
    Permission.SUPERUSER,
    errors=[
        *SOURCE_ERRORS,
        LimitExceeded,
        NamespaceNotFound,
        NamespaceDeleting,
        NamespaceProtected,
        TopicExists,
        TopicMigrating,
        TopicNameReserved,
    ],
    audit="migration.start",
    headers={"Location": "The URL of the migration."},
)
def migrate(
    topic: TopicName, query: MigrateQuery, body: MigrateBody | None, subject: Subject
) -> rest.MigrationPreview | Accepted[rest.Migration]:
    """Start copying a partitioned or plain Pulsar topic."""
    body = body or MigrateBody()
    plan = requests.plan_migration(
        name=topic,
        source=topic if body.source is None else parse_source(body.source),
        segments=body.segments,
        modes=body.subscription_types,
        actor=subject.role,
    )
    if query.preview:
        return serialize_plan(plan)

    headers = {"Location": reverse("migration", args=astuple(topic))}
    migration = requests.start_migration(plan, subject=subject)
    return Accepted(serialize_migration(migration), headers)


def serialize_plan(plan: Plan) -> rest.MigrationPreview:
    return {
        **_summarize(plan),
        "partitions": len(plan.details.partitions),
        "entries": sum(progress.remaining_entries for progress in plan.details.partitions),
        "sizeBytes": plan.size_bytes,
    }


def _summarize(migration: Plan | MigrationRecord) -> rest.MigrationSummary:
    details = migration.details
    return {
        "topic": str(migration.topic),
        "source": source_name(migration.source),
        "segments": details.segments,
        "subscriptions": details.subscriptions,
        "producers": details.producers,
        "consumers": details.consumers,
        "warnings": [
            {"kind": warning.kind, "message": warning.message} for warning in list_warnings(details)
        ],
    }


def serialize_migration(migration: MigrationRecord) -> rest.Migration:
    return {
        **_summarize(migration),
        "state": migration.state.value,
        "blocked": migration.is_blocked,
        "error": cast("rest.Error | None", migration.details.error),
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


@api.get("admin/v2/scalable-migrations", Permission.SUPERUSER)
def list_migrations(query: PageQuery) -> rest.MigrationPage:
    """List migrations, newest first."""
    records = requests.list_migrations(limit=query.fetch_limit, offset=query.offset)
    return {"migrations": query.page(records, serialize_migration), "nextOffset": query.next_offset(records)}


@api.get(f"{TOPIC}/migration", Permission.SUPERUSER, errors=[MigrationNotFound], url_name="migration")
def get_migration(topic: TopicName) -> rest.Migration:
    """Get the progress of a topic's latest migration."""
    return serialize_migration(requests.get_migration(name=topic))


class CutOverBody(Body):
    """`terminateSource` must name the source, because terminating it cannot be undone.

    `force` allows connected consumers. Connected producers always prevent the cut-over. So does any warning
    whose kind is not in `accept`.
    """

    terminate_source: str
    accept: list[AcceptableKind] = []
    force: bool = False
    subscription_types: dict[str, SubscriptionMode] = {}


@api.post(
    f"{TOPIC}/migration/cutOver",
    Permission.SUPERUSER,
    errors=[*SOURCE_ERRORS, *STATE_ERRORS, SourceInUse, CutOverRefused, CopyMismatch, LimitExceeded],
    audit="migration.cut_over",
)
def cut_over_migration(topic: TopicName, body: CutOverBody, subject: Subject) -> Accepted[rest.Migration]:
    """Verify the copy, terminate the source permanently and create the topic."""
    migration = requests.request_cut_over(
        name=topic,
        terminate=parse_source(body.terminate_source),
        force=body.force,
        accept=body.accept,
        modes=body.subscription_types,
        actor=subject.role,
        subject=subject,
    )
    return Accepted(serialize_migration(migration))


@api.post(f"{TOPIC}/migration/resume", Permission.SUPERUSER, errors=STATE_ERRORS, audit="migration.resume")
def resume_migration(topic: TopicName, subject: Subject) -> rest.Migration:
    """Resume a blocked migration."""
    return serialize_migration(requests.resume_migration(name=topic, subject=subject))


@api.post(f"{TOPIC}/migration/cancel", Permission.SUPERUSER, errors=STATE_ERRORS, audit="migration.cancel")
def cancel_migration(topic: TopicName) -> rest.Migration:
    """Cancel a migration and delete its copy."""
    return serialize_migration(requests.cancel_migration(name=topic))
