"""Migrate Pulsar topics. Only superusers may, because the server's Pulsar credentials reach all tenants."""

from django.urls import reverse
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_actor
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.common import PageQuery
from scalable.api.rest.schemas.migration import (
    CutOverBody,
    MigrateBody,
    MigrateQuery,
    MigrationBody,
    MigrationPage,
    MigrationPreviewBody,
    serialize_migration,
    serialize_plan,
)
from scalable.api.rest.views.base import EndpointView, parse_body, parse_topic
from scalable.domain.access import Permission
from scalable.domain.errors import (
    CopyMismatch,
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
from scalable.domain.migration import parse_source
from scalable.services.migration import requests

SOURCE_ERRORS = (
    PulsarNotConfigured,
    PulsarRefused,
    PulsarUnavailable,
    SourceNotFound,
    SourceNotMigratable,
    SubscriptionNotFound,
)
STATE_ERRORS = (MigrationNotFound, MigrationStateConflict)


class MigrateView(EndpointView):
    tag = "Migrations"
    endpoints = {
        "POST": Endpoint(
            operation_id="migrate",
            summary="Start copying a partitioned or plain Pulsar topic",
            permission=Permission.SUPERUSER,
            query=MigrateQuery,
            body=MigrateBody,
            body_required=False,
            responses={200: MigrationPreviewBody, 202: MigrationBody},
            errors=(
                *SOURCE_ERRORS,
                NamespaceNotFound,
                NamespaceDeleting,
                NamespaceProtected,
                TopicExists,
                TopicMigrating,
                TopicNameReserved,
            ),
            headers={"Location": "The URL of the migration."},
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        name, body = parse_topic(path), parse_body(request, MigrateBody, default=MigrateBody())
        plan = requests.plan_migration(
            name=name,
            source=name if body.source is None else parse_source(body.source),
            segments=body.segments,
            modes=body.subscription_types,
            actor=get_actor(request),
        )
        if self.query(MigrateQuery).preview:
            return Response(serialize_plan(plan))
        headers = {"Location": reverse("migration", kwargs=path)}
        return Response(serialize_migration(requests.start_migration(plan)), status=202, headers=headers)


class MigrationsView(EndpointView):
    tag = "Migrations"
    endpoints = {
        "GET": Endpoint(
            operation_id="listMigrations",
            summary="List migrations, newest first",
            permission=Permission.SUPERUSER,
            query=PageQuery,
            responses={200: MigrationPage},
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(PageQuery)
        page = requests.list_migrations(limit=query.fetch_limit, offset=query.offset)
        return Response(query.paginate("migrations", [serialize_migration(each) for each in page]))


class MigrationView(EndpointView):
    tag = "Migrations"
    endpoints = {
        "GET": Endpoint(
            operation_id="getMigration",
            summary="Get the progress of a topic's latest migration",
            permission=Permission.SUPERUSER,
            responses={200: MigrationBody},
            errors=(MigrationNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(serialize_migration(requests.get_migration(name=parse_topic(path))))


class CutOverView(EndpointView):
    tag = "Migrations"
    endpoints = {
        "POST": Endpoint(
            operation_id="cutOverMigration",
            summary="Verify the copy, terminate the source permanently and create the topic",
            permission=Permission.SUPERUSER,
            body=CutOverBody,
            responses={202: MigrationBody},
            errors=(*SOURCE_ERRORS, *STATE_ERRORS, SourceInUse, CopyMismatch),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        name, body = parse_topic(path), parse_body(request, CutOverBody)
        migration = requests.request_cut_over(
            name=name,
            terminate=parse_source(body.terminate_source),
            force=body.force,
            modes=body.subscription_types,
            actor=get_actor(request),
        )
        return Response(serialize_migration(migration), status=202)


class ResumeMigrationView(EndpointView):
    tag = "Migrations"
    endpoints = {
        "POST": Endpoint(
            operation_id="resumeMigration",
            summary="Resume a blocked migration",
            permission=Permission.SUPERUSER,
            responses={200: MigrationBody},
            errors=STATE_ERRORS,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        return Response(serialize_migration(requests.resume_migration(name=parse_topic(path))))


class CancelMigrationView(EndpointView):
    tag = "Migrations"
    endpoints = {
        "POST": Endpoint(
            operation_id="cancelMigration",
            summary="Cancel a migration and delete its copy",
            permission=Permission.SUPERUSER,
            responses={200: MigrationBody},
            errors=STATE_ERRORS,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        return Response(serialize_migration(requests.cancel_migration(name=parse_topic(path))))
