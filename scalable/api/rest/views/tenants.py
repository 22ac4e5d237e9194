"""Tenants and their namespaces, with Pulsar's paths and field names."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_actor, get_subject
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.access import (
    DeleteTenantQuery,
    NamesQuery,
    TenantInfoBody,
    parse_admin_roles,
    serialize_tenant,
)
from scalable.api.rest.views.base import EndpointView, parse_body
from scalable.api.rest.views.topics import TOTAL_HEADER
from scalable.domain.access import Level, Permission
from scalable.domain.errors import (
    ClusterNotFound,
    TenantExists,
    TenantNotEmpty,
    TenantNotFound,
    TenantProtected,
)
from scalable.domain.names import validate_part
from scalable.services.access import tenants

TOTAL = {TOTAL_HEADER: "The number of items on all pages."}


class TenantsView(EndpointView):
    tag = "Tenants and namespaces"
    endpoints = {
        "GET": Endpoint(
            operation_id="listTenants",
            summary="List the tenants that the caller can access",
            permission=Permission.AUTHENTICATED,
            query=NamesQuery,
            responses={200: list[str]},
            headers=TOTAL,
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(NamesQuery)
        found, total = tenants.list_tenants(
            subject=get_subject(request), limit=query.limit, offset=query.offset
        )
        return Response([each.name for each in found], headers={TOTAL_HEADER: str(total)})


class TenantView(EndpointView):
    tag = "Tenants and namespaces"
    endpoints = {
        "GET": Endpoint(
            operation_id="getTenant",
            summary="Get a tenant's admin roles",
            permission=Permission.ADMIN,
            level=Level.TENANT,
            responses={200: TenantInfoBody},
            errors=(TenantNotFound,),
        ),
        "PUT": Endpoint(
            operation_id="createTenant",
            summary="Create a tenant",
            permission=Permission.SUPERUSER,
            body=TenantInfoBody,
            body_required=False,
            responses={204: None},
            errors=(TenantExists, ClusterNotFound),
        ),
        "POST": Endpoint(
            operation_id="updateTenant",
            summary="Replace a tenant's admin roles",
            permission=Permission.SUPERUSER,
            body=TenantInfoBody,
            responses={204: None},
            errors=(TenantNotFound, TenantProtected, ClusterNotFound),
        ),
        "DELETE": Endpoint(
            operation_id="deleteTenant",
            summary="Delete an empty tenant",
            permission=Permission.SUPERUSER,
            query=DeleteTenantQuery,
            responses={204: None},
            errors=(TenantNotFound, TenantProtected, TenantNotEmpty),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(serialize_tenant(tenants.get_tenant(tenant=_parse_tenant(path))))

    def put(self, request: Request, **path: str) -> Response:
        roles = parse_admin_roles(parse_body(request, TenantInfoBody, default=TenantInfoBody()))
        tenants.create_tenant(tenant=_parse_tenant(path), admin_roles=roles, actor=get_actor(request))
        return Response(status=204)

    def post(self, request: Request, **path: str) -> Response:
        roles = parse_admin_roles(parse_body(request, TenantInfoBody))
        tenants.update_tenant(tenant=_parse_tenant(path), admin_roles=roles, actor=get_actor(request))
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        tenants.delete_tenant(tenant=_parse_tenant(path), actor=get_actor(request))
        return Response(status=204)


class TenantNamespacesView(EndpointView):
    tag = "Tenants and namespaces"
    endpoints = {
        "GET": Endpoint(
            operation_id="listNamespaces",
            summary="List the namespaces that the caller can access",
            permission=Permission.AUTHENTICATED,
            query=NamesQuery,
            responses={200: list[str]},
            errors=(TenantNotFound,),
            headers=TOTAL,
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query, tenant = self.query(NamesQuery), _parse_tenant(path)
        found, total = tenants.list_namespaces(
            tenant=tenant, subject=get_subject(request), limit=query.limit, offset=query.offset
        )
        return Response([f"{tenant}/{name}" for name in found], headers={TOTAL_HEADER: str(total)})


def _parse_tenant(path: dict[str, str]) -> str:
    return validate_part(path["tenant"], "tenant")
