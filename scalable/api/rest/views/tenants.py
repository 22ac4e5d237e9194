"""Tenants, and which namespaces they have, by the paths and names of Pulsar."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import actor_of, subject_of
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.access import NamesQuery, TenantInfoBody, admin_roles_of, tenant_info
from scalable.api.rest.views.base import EndpointView, body_of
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

TOTAL = {TOTAL_HEADER: "how many there are, of which a page is answered"}


class TenantsView(EndpointView):
    """All tenants."""

    tag = "Tenants and namespaces"
    doors = {
        "GET": Endpoint(
            summary="List the tenants in which the caller may do anything",
            right=Permission.KNOWN,
            query=NamesQuery,
            answers={200: list[str]},
            headers=TOTAL,
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(NamesQuery)
        found, total = tenants.list_tenants(
            subject=subject_of(request), limit=query.limit, offset=query.offset
        )
        return Response([each.name for each in found], headers={TOTAL_HEADER: str(total)})


class TenantView(EndpointView):
    """One tenant."""

    tag = "Tenants and namespaces"
    doors = {
        "GET": Endpoint(
            summary="Get a tenant's admin roles",
            right=Permission.ADMIN,
            level=Level.TENANT,
            answers={200: TenantInfoBody},
            errors=(TenantNotFound,),
        ),
        "PUT": Endpoint(
            summary="Create a tenant",
            right=Permission.SUPERUSER,
            body=TenantInfoBody,
            body_required=False,
            answers={204: None},
            errors=(TenantExists, ClusterNotFound),
        ),
        "POST": Endpoint(
            summary="Replace a tenant's admin roles",
            right=Permission.SUPERUSER,
            body=TenantInfoBody,
            answers={204: None},
            errors=(TenantNotFound, TenantProtected, ClusterNotFound),
        ),
        "DELETE": Endpoint(
            summary="Delete a tenant without namespaces",
            right=Permission.SUPERUSER,
            answers={204: None},
            errors=(TenantNotFound, TenantProtected, TenantNotEmpty),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(tenant_info(tenants.get_tenant(tenant=_tenant(path))))

    def put(self, request: Request, **path: str) -> Response:
        roles = admin_roles_of(body_of(request, TenantInfoBody, default=TenantInfoBody()))
        tenants.create_tenant(tenant=_tenant(path), admin_roles=roles, actor=actor_of(request))
        return Response(status=204)

    def post(self, request: Request, **path: str) -> Response:
        roles = admin_roles_of(body_of(request, TenantInfoBody))
        tenants.update_tenant(tenant=_tenant(path), admin_roles=roles, actor=actor_of(request))
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        tenants.delete_tenant(tenant=_tenant(path), actor=actor_of(request))
        return Response(status=204)


class TenantNamespacesView(EndpointView):
    """The namespaces of a tenant."""

    tag = "Tenants and namespaces"
    doors = {
        "GET": Endpoint(
            summary="List a tenant's namespaces in which the caller may do anything",
            right=Permission.KNOWN,
            query=NamesQuery,
            answers={200: list[str]},
            errors=(TenantNotFound,),
            headers=TOTAL,
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query, tenant = self.query(NamesQuery), _tenant(path)
        found, total = tenants.list_namespaces(
            tenant=tenant, subject=subject_of(request), limit=query.limit, offset=query.offset
        )
        return Response([f"{tenant}/{name}" for name in found], headers={TOTAL_HEADER: str(total)})


def _tenant(path: dict[str, str]) -> str:
    return validate_part(path["tenant"], "tenant")
