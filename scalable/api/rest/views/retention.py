"""Retention and session grace of topics and namespaces."""

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.retention import (
    RetentionBody,
    RetentionSettingBody,
    SessionGraceBody,
    SessionGraceSettingBody,
    serialize_setting,
)
from scalable.api.rest.views.base import EndpointView, parse_body, parse_namespace, parse_topic
from scalable.domain.access import Permission
from scalable.domain.errors import (
    NamespaceNotFound,
    TopicNotFound,
)
from scalable.domain.names import NamespaceName
from scalable.services import policies


class TopicRetentionView(EndpointView):
    tag = "Topics"
    endpoints = {
        "GET": Endpoint(
            operation_id="getRetention",
            summary="Get the retention of a topic",
            permission=Permission.LOOKUP,
            responses={200: RetentionSettingBody},
            errors=(TopicNotFound,),
        ),
        "POST": Endpoint(
            operation_id="setRetention",
            summary="Set the retention of a topic",
            permission=Permission.ADMIN,
            body=RetentionBody,
            responses={204: None},
            errors=(TopicNotFound,),
        ),
        "DELETE": Endpoint(
            operation_id="removeRetention",
            summary="Remove the retention override of a topic",
            permission=Permission.ADMIN,
            responses={204: None},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        setting = policies.get_setting(scope=parse_topic(path), setting=policies.RETENTION)
        return Response(serialize_setting("retentionSeconds", setting))

    def post(self, request: Request, **path: str) -> Response:
        seconds = parse_body(request, RetentionBody).retention_seconds
        policies.set_setting(scope=parse_topic(path), setting=policies.RETENTION, seconds=seconds)
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        policies.set_setting(scope=parse_topic(path), setting=policies.RETENTION, seconds=None)
        return Response(status=204)


class NamespaceRetentionView(EndpointView):
    tag = "Tenants and namespaces"
    endpoints = {
        "GET": Endpoint(
            operation_id="getNamespaceRetention",
            summary="Get the retention of a namespace",
            permission=Permission.LOOKUP,
            responses={200: RetentionSettingBody},
            errors=(NamespaceNotFound,),
        ),
        "POST": Endpoint(
            operation_id="setNamespaceRetention",
            summary="Set the retention of a namespace",
            permission=Permission.ADMIN,
            body=RetentionBody,
            responses={204: None},
            errors=(NamespaceNotFound,),
        ),
        "DELETE": Endpoint(
            operation_id="removeNamespaceRetention",
            summary="Remove the retention override of a namespace",
            permission=Permission.ADMIN,
            responses={204: None},
            errors=(NamespaceNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        setting = policies.get_setting(
            scope=NamespaceName(**parse_namespace(path)), setting=policies.RETENTION
        )
        return Response(serialize_setting("retentionSeconds", setting))

    def post(self, request: Request, **path: str) -> Response:
        seconds = parse_body(request, RetentionBody).retention_seconds
        policies.set_setting(
            scope=NamespaceName(**parse_namespace(path)), setting=policies.RETENTION, seconds=seconds
        )
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        policies.set_setting(
            scope=NamespaceName(**parse_namespace(path)), setting=policies.RETENTION, seconds=None
        )
        return Response(status=204)


class TopicSessionGraceView(EndpointView):
    tag = "Topics"
    endpoints = {
        "GET": Endpoint(
            operation_id="getSessionGrace",
            summary="Get the session grace of a topic",
            permission=Permission.LOOKUP,
            responses={200: SessionGraceSettingBody},
            errors=(TopicNotFound,),
        ),
        "POST": Endpoint(
            operation_id="setSessionGrace",
            summary="Set the session grace of a topic",
            permission=Permission.ADMIN,
            body=SessionGraceBody,
            responses={204: None},
            errors=(TopicNotFound,),
        ),
        "DELETE": Endpoint(
            operation_id="removeSessionGrace",
            summary="Remove the session grace override of a topic",
            permission=Permission.ADMIN,
            responses={204: None},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        setting = policies.get_setting(scope=parse_topic(path), setting=policies.SESSION_GRACE)
        return Response(serialize_setting("sessionGraceSeconds", setting))

    def post(self, request: Request, **path: str) -> Response:
        seconds = parse_body(request, SessionGraceBody).session_grace_seconds
        policies.set_setting(scope=parse_topic(path), setting=policies.SESSION_GRACE, seconds=seconds)
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        policies.set_setting(scope=parse_topic(path), setting=policies.SESSION_GRACE, seconds=None)
        return Response(status=204)


class NamespaceSessionGraceView(EndpointView):
    tag = "Tenants and namespaces"
    endpoints = {
        "GET": Endpoint(
            operation_id="getNamespaceSessionGrace",
            summary="Get the session grace of a namespace",
            permission=Permission.LOOKUP,
            responses={200: SessionGraceSettingBody},
            errors=(NamespaceNotFound,),
        ),
        "POST": Endpoint(
            operation_id="setNamespaceSessionGrace",
            summary="Set the session grace of a namespace",
            permission=Permission.ADMIN,
            body=SessionGraceBody,
            responses={204: None},
            errors=(NamespaceNotFound,),
        ),
        "DELETE": Endpoint(
            operation_id="removeNamespaceSessionGrace",
            summary="Remove the session grace override of a namespace",
            permission=Permission.ADMIN,
            responses={204: None},
            errors=(NamespaceNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        setting = policies.get_setting(
            scope=NamespaceName(**parse_namespace(path)), setting=policies.SESSION_GRACE
        )
        return Response(serialize_setting("sessionGraceSeconds", setting))

    def post(self, request: Request, **path: str) -> Response:
        seconds = parse_body(request, SessionGraceBody).session_grace_seconds
        policies.set_setting(
            scope=NamespaceName(**parse_namespace(path)), setting=policies.SESSION_GRACE, seconds=seconds
        )
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        policies.set_setting(
            scope=NamespaceName(**parse_namespace(path)), setting=policies.SESSION_GRACE, seconds=None
        )
        return Response(status=204)
