"""Configure the replication of topics and namespaces, and report its status."""

from collections.abc import Mapping
from dataclasses import replace

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_subject
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.discovery import TopicSelectorQuery
from scalable.api.rest.schemas.peers import (
    EnableReplicationBody,
    RebindSourceBody,
    RemoveReplicationQuery,
    ReplicationPage,
    ResumeReplicationQuery,
    serialize_link,
    serialize_rule,
)
from scalable.api.rest.views.base import EndpointView, parse_body, parse_topic
from scalable.domain.access import Permission
from scalable.domain.errors import (
    CredentialUnreadable,
    NamespaceNotFound,
    PeerInvalid,
    PeerNotFound,
    ReplicationNotFound,
    TenantProtected,
    TopicNotFound,
)
from scalable.domain.names import NamespaceName, validate_part
from scalable.domain.replication import ReplicationScope, validate_peer_name
from scalable.services.replication import inbound, peers, rules

_MISSING = (PeerNotFound, NamespaceNotFound, TopicNotFound)
_REMOTE = (PeerInvalid, CredentialUnreadable)


class ReplicationView(EndpointView):
    tag = "Replication"
    endpoints = {
        "GET": Endpoint(
            operation_id="getReplication",
            summary="Get the replication rules and the state, rate, lag and gaps of the caller's topics",
            permission=Permission.AUTHENTICATED,
            query=TopicSelectorQuery,
            responses={200: ReplicationPage},
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(TopicSelectorQuery)
        found, links = peers.search_replication(
            subject=get_subject(request),
            selector=query.to_selector(),
            limit=query.fetch_limit,
            offset=query.offset,
        )
        rule_page = query.paginate("rules", [serialize_rule(rule) for rule in found])
        link_page = query.paginate("links", [serialize_link(link) for link in links])
        return Response(
            rule_page | link_page | {"nextOffset": rule_page["nextOffset"] or link_page["nextOffset"]}
        )


class RuleView(EndpointView):
    tag = "Replication"
    endpoints = {
        "PUT": Endpoint(
            operation_id="enableReplication",
            summary="Replicate a topic to a peer, or change the backlog quota",
            permission=Permission.REPLICATE,
            body=EnableReplicationBody,
            body_required=False,
            responses={204: None},
            errors=(*_MISSING, *_REMOTE, TenantProtected),
        ),
        "DELETE": Endpoint(
            operation_id="removeReplication",
            summary="Remove the replication rule of a topic and release its backlog",
            permission=Permission.REPLICATE,
            query=RemoveReplicationQuery,
            responses={204: None},
            errors=(*_MISSING, *_REMOTE, ReplicationNotFound),
        ),
    }

    def put(self, request: Request, **path: str) -> Response:
        scope, peer = _parse_path(path)
        body = parse_body(request, EnableReplicationBody, default=EnableReplicationBody())
        rules.enable(
            scope=scope, peer=peer, both_ways=body.both_ways, backlog_quota_bytes=body.backlog_quota_bytes
        )
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        scope, peer = _parse_path(path)
        rules.remove(scope=scope, peer=peer, both_ways=self.query(RemoveReplicationQuery).both_ways)
        return Response(status=204)


class PauseView(EndpointView):
    tag = "Replication"
    endpoints = {
        "POST": Endpoint(
            operation_id="pauseReplication",
            summary="Pause the replication of a topic",
            permission=Permission.REPLICATE,
            responses={204: None},
            errors=(*_MISSING, ReplicationNotFound),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        scope, peer = _parse_path(path)
        rules.pause(scope=scope, peer=peer)
        return Response(status=204)


class ResumeView(EndpointView):
    tag = "Replication"
    endpoints = {
        "POST": Endpoint(
            operation_id="resumeReplication",
            summary="Resume the paused or stopped replication of a topic",
            permission=Permission.REPLICATE,
            query=ResumeReplicationQuery,
            responses={204: None},
            errors=(*_MISSING, ReplicationNotFound),
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        scope, peer = _parse_path(path)
        rules.resume(scope=scope, peer=peer, skip_rejected=self.query(ResumeReplicationQuery).skip_rejected)
        return Response(status=204)


class GapsView(EndpointView):
    tag = "Replication"
    endpoints = {
        "DELETE": Endpoint(
            operation_id="acknowledgeReplicationGaps",
            summary="Acknowledge the replication gaps of a topic",
            permission=Permission.REPLICATE,
            responses={204: None},
            errors=_MISSING,
        ),
    }

    def delete(self, request: Request, **path: str) -> Response:
        scope, peer = _parse_path(path)
        rules.acknowledge_gaps(scope=scope, peer=peer)
        return Response(status=204)


class SourceView(EndpointView):
    tag = "Replication"
    endpoints = {
        "PUT": Endpoint(
            operation_id="rebindReplicationSource",
            summary="Choose the role that may write to a topic in the name of another installation",
            permission=Permission.ADMIN,
            body=RebindSourceBody,
            responses={204: None},
        ),
    }

    def put(self, request: Request, **path: str) -> Response:
        role = parse_body(request, RebindSourceBody).role
        inbound.rebind_source(
            scope=_parse_scope(path), lineage_id=validate_part(path["lineage"], "lineage"), role=role
        )
        return Response(status=204)


def _for_namespace(view: type[EndpointView]) -> dict[str, Endpoint]:
    return {
        method: replace(
            endpoint,
            operation_id=endpoint.operation_id.replace("Replication", "NamespaceReplication"),
            summary=endpoint.summary.replace("a topic", "a namespace"),
            errors=tuple(error for error in endpoint.errors if error is not TopicNotFound),
        )
        for method, endpoint in view.endpoints.items()
    }


class NamespaceRuleView(RuleView):
    endpoints = _for_namespace(RuleView)


class NamespacePauseView(PauseView):
    endpoints = _for_namespace(PauseView)


class NamespaceResumeView(ResumeView):
    endpoints = _for_namespace(ResumeView)


class NamespaceGapsView(GapsView):
    endpoints = _for_namespace(GapsView)


class NamespaceSourceView(SourceView):
    endpoints = _for_namespace(SourceView)


def _parse_scope(path: Mapping[str, str]) -> ReplicationScope:
    return parse_topic(path) if "topic" in path else NamespaceName(path["tenant"], path["namespace"])


def _parse_path(path: Mapping[str, str]) -> tuple[ReplicationScope, str]:
    return _parse_scope(path), validate_peer_name(path["peer"])
