"""What roles may do in a tenant, a namespace or a topic (Pulsar's permissions).

Service tokens: given out, listed, revoked.
"""

from collections.abc import Mapping
from typing import Any

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import actor_of
from scalable.api.core.endpoint import Endpoint
from scalable.api.core.parsing import Query
from scalable.api.rest.schemas.access import (
    Actions,
    IssuedBody,
    MintBody,
    Permissions,
    TokensBody,
    issued_body,
    token_body,
)
from scalable.api.rest.schemas.nodes import PageQuery
from scalable.api.rest.views.base import EndpointView, body_of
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

_MISSING: Mapping[Level, tuple[type[ScalableError], ...]] = {
    Level.TENANT: (TenantNotFound,),
    Level.NAMESPACE: (TenantNotFound, NamespaceNotFound),
    Level.TOPIC: (TenantNotFound, NamespaceNotFound),
}


def _list_door(level: Level) -> dict[str, Endpoint]:
    where = "on a topic, with those of its namespace and tenant" if level is Level.TOPIC else f"on a {level}"
    return {
        "GET": Endpoint(
            summary=f"List what each role may do {where}",
            right=Permission.ADMIN,
            level=level,
            answers={200: Permissions},
            errors=_MISSING[level],
        )
    }


def _role_doors(level: Level) -> dict[str, Endpoint]:
    return {
        "POST": Endpoint(
            summary=f"Let a role do these actions on a {level}, in place of what it could there",
            right=Permission.ADMIN,
            level=level,
            body=Actions,
            answers={204: None},
            errors=(*_MISSING[level], NamespaceDeleting, TenantProtected, AccessQuotaExceeded),
        ),
        "DELETE": Endpoint(
            summary=f"Take away what a role was granted on a {level}",
            right=Permission.ADMIN,
            level=level,
            answers={204: None},
            errors=_MISSING[level],
        ),
    }


class PermissionsView(EndpointView):
    """All grants of a scope."""

    tag = "Access"

    def get(self, request: Request, **path: str) -> Response:
        scope = _scope_of(path)
        granted = grants.effective_grants(scope=scope) if scope.topic else grants.list_grants(scope=scope)
        return Response({role: sorted(actions) for role, actions in granted.items()})


class RolePermissionsView(EndpointView):
    """The grant of a role in a scope."""

    tag = "Access"

    def post(self, request: Request, **path: str) -> Response:
        actions: list[Any] = body_of(request, Actions)
        grants.grant(scope=_scope_of(path), role=path["role"], actions=actions, actor=actor_of(request))
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        grants.revoke(scope=_scope_of(path), role=path["role"], actor=actor_of(request))
        return Response(status=204)


class TenantPermissionsView(PermissionsView):
    """All grants of a tenant."""

    doors = _list_door(Level.TENANT)


class TenantRolePermissionsView(RolePermissionsView):
    """The grant of a role in a tenant."""

    doors = _role_doors(Level.TENANT)


class NamespacePermissionsView(PermissionsView):
    """All grants of a namespace."""

    doors = _list_door(Level.NAMESPACE)


class NamespaceRolePermissionsView(RolePermissionsView):
    """The grant of a role in a namespace."""

    doors = _role_doors(Level.NAMESPACE)


class TopicPermissionsView(PermissionsView):
    """All grants that hold for a topic."""

    doors = _list_door(Level.TOPIC)


class TopicRolePermissionsView(RolePermissionsView):
    """The grant of a role on a topic."""

    doors = _role_doors(Level.TOPIC)


def _scope_of(path: Mapping[str, str]) -> Scope:
    for part in ("tenant", "namespace", "topic", "role"):
        if part in path:
            validate_part(path[part], part)
    return Scope.of_path(path)


NEVER_STORED = {"Cache-Control": "no-store"}


class TokensView(EndpointView):
    """All tokens."""

    tag = "Access"
    doors = {
        "POST": Endpoint(
            summary="Mint a token for a role; it is shown this once",
            right=Permission.SUPERUSER,
            body=MintBody,
            keeps_answer=False,
            answers={200: IssuedBody},
            errors=(AccessQuotaExceeded,),
        ),
        "GET": Endpoint(
            summary="List the tokens that were minted, without the tokens themselves",
            right=Permission.SUPERUSER,
            query=PageQuery,
            answers={200: TokensBody},
        ),
    }

    def post(self, request: Request) -> Response:
        asked = body_of(request, MintBody)
        issued = tokens.issue_token(role=asked.role, ttl_seconds=asked.ttl_seconds, actor=actor_of(request))
        return Response(issued_body(issued), headers=NEVER_STORED)

    def get(self, request: Request) -> Response:
        query = self.query(PageQuery)
        page, total = tokens.list_tokens(limit=query.limit, offset=query.offset)
        return Response({"tokens": [token_body(each) for each in page], "total": total})


class RevokeQuery(Query):
    """The role of a token that was not minted here, which its id alone does not find."""

    role: str = ""


class TokenView(EndpointView):
    """One token."""

    tag = "Access"
    doors = {
        "DELETE": Endpoint(
            summary="Revoke a token for ever; sockets that it opened are closed",
            right=Permission.SUPERUSER,
            query=RevokeQuery,
            answers={204: None},
            errors=(TokenNotFound,),
        ),
    }

    def delete(self, request: Request, **path: str) -> Response:
        role = self.query(RevokeQuery).role
        tokens.revoke_token(token_id=path["token_id"], role=role, actor=actor_of(request))
        return Response(status=204)
