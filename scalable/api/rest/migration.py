"""Migrate Pulsar topics. Only superusers may, because the server's Pulsar credentials reach all tenants.

A topic of an attached cluster is migrated in place. Any other name is that of a copy on this server.
"""

from dataclasses import astuple
from typing import Annotated, cast

from django.urls import reverse
from msgspec import Meta

from scalable.api.core.parsing import Body, Query
from scalable.api.rest import in_place_migration as in_place
from scalable.api.rest.common import MAX_BIGINT, TOPIC, PageQuery
from scalable.api.rest.router import Accepted, Router
from scalable.domain.access import Permission, Subject
from scalable.domain.errors import (
    AttachedClusterNotFound,
    CopyMismatch,
    CredentialUnreadable,
    CutOverRefused,
    InvalidParameter,
    LimitExceeded,
    MigrationNotFound,
    MigrationRefused,
    MigrationStateConflict,
    NamespaceDeleting,
    NamespaceNotFound,
    NamespaceProtected,
    NotAllowedByCluster,
    PulsarChangeUnsafe,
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
from scalable.domain.names import TopicName, is_attached
from scalable.metadata.in_place_migration import InPlaceRecord
from scalable.metadata.migration import MigrationRecord
from scalable.services.in_place_migration import requests as in_place_requests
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
    """`preview` makes a dry run. Pulsar's `force` has no effect on a copy, and is refused in place."""

    preview: bool = False
    force: bool = False


class MigrateBody(Body):
    """For a copy, `source` defaults to the Pulsar topic of the same name, and `segments` to its partitions.

    A migration in place cannot be undone. It takes only `terminateSource`, which must be the topic's name in
    Pulsar.
    """

    source: str | None = None
    segments: Annotated[int, Meta(ge=1, le=MAX_PARTITIONS)] | None = None
    subscription_types: dict[str, SubscriptionMode] = {}
    terminate_source: str | None = None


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
        AttachedClusterNotFound,
        CredentialUnreadable,
        MigrationRefused,
        MigrationStateConflict,
        NotAllowedByCluster,
        PulsarChangeUnsafe,
    ],
    attached=True,
    audit="migration.start",
    headers={"Location": "The URL of the migration."},
)
def migrate(
    topic: TopicName, query: MigrateQuery, body: MigrateBody | None, subject: Subject
) -> rest.MigrationPreview | Accepted[rest.Migration]:
    """Start copying a classic Pulsar topic, or migrate one of an attached cluster in place."""
    start = _migrate_in_place if is_attached(topic.tenant) else _copy
    return start(topic, query, body or MigrateBody(), subject)


def _copy(
    topic: TopicName, query: MigrateQuery, body: MigrateBody, subject: Subject
) -> rest.MigrationPreview | Accepted[rest.Migration]:
    if body.terminate_source is not None:
        problem = "a copy is confirmed at its cut-over. To migrate in place, name the topic pulsar.CLUSTER.…"
        raise InvalidParameter(parameter="terminateSource", value=body.terminate_source, problem=problem)

    plan = requests.plan_migration(
        name=topic,
        source=topic if body.source is None else parse_source(body.source),
        segments=body.segments,
        modes=body.subscription_types,
        actor=subject.role,
    )
    if query.preview:
        return serialize_plan(plan)
    return _accept(topic, serialize_migration(requests.start_migration(plan, subject=subject)))


def _migrate_in_place(
    topic: TopicName, query: MigrateQuery, body: MigrateBody, subject: Subject
) -> rest.MigrationPreview | Accepted[rest.Migration]:
    options_of_copies = {
        "force": query.force,
        "source": body.source,
        "segments": body.segments,
        "subscriptionTypes": body.subscription_types,
    }
    for option, value in options_of_copies.items():
        if value:
            raise InvalidParameter(
                parameter=option, value=value, problem="a migration in place has no such option"
            )

    if query.preview:
        return in_place.serialize_preview(topic, in_place_requests.preview_migration(name=topic))

    terminate = parse_source(body.terminate_source) if body.terminate_source else None
    migration = in_place_requests.start_migration(name=topic, terminate=terminate, subject=subject)
    return _accept(topic, in_place.serialize_migration(migration))


def _accept(topic: TopicName, migration: rest.Migration) -> Accepted[rest.Migration]:
    return Accepted(migration, {"Location": reverse("migration", args=astuple(topic))})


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
        "inPlace": None,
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
    end = min(query.offset + query.fetch_limit, MAX_BIGINT)
    both_kinds: list[MigrationRecord | InPlaceRecord] = [
        *requests.list_migrations(limit=end),
        *in_place_requests.list_migrations(limit=end),
    ]
    records = sorted(both_kinds, key=lambda record: record.created_at_ms, reverse=True)[query.offset : end]
    return {"migrations": query.page(records, _serialize_either), "nextOffset": query.next_offset(records)}


def _serialize_either(migration: MigrationRecord | InPlaceRecord) -> rest.Migration:
    if isinstance(migration, InPlaceRecord):
        return in_place.serialize_migration(migration)
    return serialize_migration(migration)


@api.get(
    f"{TOPIC}/migration",
    Permission.SUPERUSER,
    errors=[MigrationNotFound],
    url_name="migration",
    attached=True,
)
def get_migration(topic: TopicName) -> rest.Migration:
    """Get the progress of a topic's latest migration."""
    return _serialize_either(
        in_place_requests.find_migration(name=topic) or requests.get_migration(name=topic)
    )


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


@api.post(
    f"{TOPIC}/migration/cancel",
    Permission.SUPERUSER,
    errors=STATE_ERRORS,
    audit="migration.cancel",
    attached=True,
)
def cancel_migration(topic: TopicName) -> rest.Migration:
    """Cancel a migration that has not changed its source yet, and delete any copy."""
    if migration := in_place_requests.find_migration(name=topic):
        return in_place.serialize_migration(in_place_requests.cancel_migration(migration))
    return serialize_migration(requests.cancel_migration(name=topic))
