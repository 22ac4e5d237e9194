"""Permissions on tenants, namespaces and topics, and service tokens."""

from collections.abc import Mapping
from typing import Any

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_actor, get_subject
from scalable.api.core.endpoint import Endpoint, NoQuery
from scalable.api.core.parsing import Query
from scalable.api.rest.schemas.access import (
    Actions,
    CreateTokenBody,
    GrantPage,
    IssuedTokenBody,
    Permissions,
    SearchGrantsQuery,
    TokenPage,
    TopicPermissionsQuery,
    serialize_grant,
    serialize_issued_token,
    serialize_token,
)
from scalable.api.rest.schemas.common import PageQuery
from scalable.api.rest.views.base import EndpointView, parse_body
from scalable.domain.access import Level, Permission, Scope
from scalable.domain.errors import (
    AccessQuotaExceeded,
    NamespaceDeleting,
    NamespaceNotFound,
    ScalableError,
    TenantNotFound,
    TenantProtected,
    TokenNotFound,
)
from scalable.domain.names import validate_part
from scalable.services.access import grants, tokens

_NOT_FOUND_ERRORS: Mapping[Level, tuple[type[ScalableError], ...]] = {
    Level.TENANT: (TenantNotFound,),
    Level.NAMESPACE: (TenantNotFound, NamespaceNotFound),
    Level.TOPIC: (TenantNotFound, NamespaceNotFound),
}
NO_STORE = {"Cache-Control": "no-store"}


def _list_endpoints(level: Level) -> dict[str, Endpoint]:
    where = "on a topic, including inherited ones" if level is Level.TOPIC else f"on a {level}"
    return {
        "GET": Endpoint(
            operation_id=f"get{level.title()}Permissions",
            summary=f"List the permissions {where}",
            permission=Permission.ADMIN,
            level=level,
            query=TopicPermissionsQuery if level is Level.TOPIC else NoQuery,
            responses={200: Permissions},
            errors=_NOT_FOUND_ERRORS[level],
        )
    }


def _role_endpoints(level: Level) -> dict[str, Endpoint]:
    return {
        "POST": Endpoint(
            operation_id=f"grantOn{level.title()}",
            summary=f"Replace a role's permissions on a {level}",
            permission=Permission.ADMIN,
            level=level,
            body=Actions,
            responses={204: None},
            errors=(*_NOT_FOUND_ERRORS[level], NamespaceDeleting, TenantProtected, AccessQuotaExceeded),
        ),
        "DELETE": Endpoint(
            operation_id=f"revokeOn{level.title()}",
            summary=f"Revoke a role's permissions on a {level}",
            permission=Permission.ADMIN,
            level=level,
            responses={204: None},
            errors=_NOT_FOUND_ERRORS[level],
        ),
    }


class PermissionsView(EndpointView):
    """Base view that lists the grants in a scope."""

    tag = "Access"

    def get(self, request: Request, **path: str) -> Response:
        scope = _parse_scope(path)
        inherited = scope.topic and self.query(TopicPermissionsQuery).inherited
        granted = grants.effective_grants(scope=scope) if inherited else grants.list_grants(scope=scope)
        return Response({role: sorted(actions) for role, actions in granted.items()})


class RolePermissionsView(EndpointView):
    """Base view that changes one role's grant in a scope."""

    tag = "Access"

    def post(self, request: Request, **path: str) -> Response:
        actions: list[Any] = parse_body(request, Actions)
        scope = _parse_scope(path)
        grants.check_grantor(subject=get_subject(request), scope=scope, role=path["role"], actions=actions)
        grants.grant(scope=scope, role=path["role"], actions=actions, actor=get_actor(request))
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        grants.revoke(scope=_parse_scope(path), role=path["role"], actor=get_actor(request))
        return Response(status=204)


class TenantPermissionsView(PermissionsView):
    endpoints = _list_endpoints(Level.TENANT)


class TenantRolePermissionsView(RolePermissionsView):
    endpoints = _role_endpoints(Level.TENANT)


class NamespacePermissionsView(PermissionsView):
    endpoints = _list_endpoints(Level.NAMESPACE)


class NamespaceRolePermissionsView(RolePermissionsView):
    endpoints = _role_endpoints(Level.NAMESPACE)


class TopicPermissionsView(PermissionsView):
    endpoints = _list_endpoints(Level.TOPIC)


class TopicRolePermissionsView(RolePermissionsView):
    endpoints = _role_endpoints(Level.TOPIC)


def _parse_scope(path: Mapping[str, str]) -> Scope:
    for part in ("tenant", "namespace", "topic", "role"):
        if part in path:
            validate_part(path[part], part)
    return Scope.from_path(path)


class GrantSearchView(EndpointView):
    tag = "Access"
    endpoints = {
        "GET": Endpoint(
            operation_id="searchGrants",
            summary="Search the grants in all tenants",
            permission=Permission.SUPERUSER,
            query=SearchGrantsQuery,
            responses={200: GrantPage},
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(SearchGrantsQuery)
        page, total = grants.search_grants(search=query.search, limit=query.fetch_limit, offset=query.offset)
        return Response(query.paginate("grants", [serialize_grant(each) for each in page]) | {"total": total})


class TokensView(EndpointView):
    tag = "Access"
    endpoints = {
        "POST": Endpoint(
            operation_id="mintToken",
            summary="Create a token for a role",
            permission=Permission.SUPERUSER,
            body=CreateTokenBody,
            replayable=False,
            responses={200: IssuedTokenBody},
            errors=(AccessQuotaExceeded,),
        ),
        "GET": Endpoint(
            operation_id="listTokens",
            summary="List the metadata of issued tokens",
            permission=Permission.SUPERUSER,
            query=PageQuery,
            responses={200: TokenPage},
        ),
    }

    def post(self, request: Request) -> Response:
        body = parse_body(request, CreateTokenBody)
        issued = tokens.issue_token(role=body.role, ttl_seconds=body.ttl_seconds, actor=get_actor(request))
        return Response(serialize_issued_token(issued), headers=NO_STORE)

    def get(self, request: Request) -> Response:
        query = self.query(PageQuery)
        page, total = tokens.list_tokens(limit=query.fetch_limit, offset=query.offset)
        return Response(query.paginate("tokens", [serialize_token(each) for each in page]) | {"total": total})


class RevokeQuery(Query):
    """`role` is required to revoke a token that this server has no record of."""

    role: str = ""


class TokenView(EndpointView):
    tag = "Access"
    endpoints = {
        "DELETE": Endpoint(
            operation_id="revokeToken",
            summary="Revoke a token and close its WebSockets",
            permission=Permission.SUPERUSER,
            query=RevokeQuery,
            responses={204: None},
            errors=(TokenNotFound,),
        ),
    }

    def delete(self, request: Request, **path: str) -> Response:
        role = self.query(RevokeQuery).role
        tokens.revoke_token(token_id=path["token_id"], role=role, actor=get_actor(request))
        return Response(status=204)
