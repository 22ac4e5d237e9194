"""The users who log in to the console."""

from msgspec.structs import asdict
from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_actor
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.users import (
    CreateUserBody,
    ListUsersQuery,
    UpdateUserBody,
    UserPage,
    serialize_user,
)
from scalable.api.rest.views.base import EndpointView, parse_body
from scalable.domain.access import Permission
from scalable.domain.errors import AccessQuotaExceeded, UserExists, UserNotFound, UserProtected, WeakPassword
from scalable.services.access import users


class UsersView(EndpointView):
    tag = "Access"
    endpoints = {
        "GET": Endpoint(
            operation_id="listUsers",
            summary="List the console's users",
            permission=Permission.SUPERUSER,
            query=ListUsersQuery,
            responses={200: UserPage},
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(ListUsersQuery)
        page, total = users.list_users(search=query.search, limit=query.fetch_limit, offset=query.offset)
        return Response(query.paginate("users", [serialize_user(user) for user in page]) | {"total": total})


class UserView(EndpointView):
    tag = "Access"
    endpoints = {
        "PUT": Endpoint(
            operation_id="createUser",
            summary="Create a console user",
            permission=Permission.SUPERUSER,
            body=CreateUserBody,
            responses={204: None},
            errors=(UserExists, WeakPassword, AccessQuotaExceeded),
        ),
        "POST": Endpoint(
            operation_id="updateUser",
            summary="Change a user's password or status",
            permission=Permission.SUPERUSER,
            body=UpdateUserBody,
            responses={204: None},
            errors=(UserNotFound, UserProtected, WeakPassword),
        ),
        "DELETE": Endpoint(
            operation_id="deleteUser",
            summary="Delete a user and revoke the user's grants and tokens",
            permission=Permission.SUPERUSER,
            responses={204: None},
            errors=(UserNotFound, UserProtected),
        ),
    }

    def put(self, request: Request, username: str) -> Response:
        body = parse_body(request, CreateUserBody)
        users.create_user(username=username, actor=get_actor(request), **asdict(body))
        return Response(status=204)

    def post(self, request: Request, username: str) -> Response:
        body = parse_body(request, UpdateUserBody)
        users.update_user(username=username, actor=get_actor(request), **asdict(body))
        return Response(status=204)

    def delete(self, request: Request, username: str) -> Response:
        users.delete_user(username=username, actor=get_actor(request))
        return Response(status=204)
