"""Autoscale policies of topics and namespaces, and the autoscaler's decisions (PIP-483)."""

from typing import Any

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import get_subject
from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.schemas.autoscale import (
    DecisionPage,
    DecisionPreviewBody,
    EffectivePolicyBody,
    ListDecisionsQuery,
    SearchDecisionsQuery,
    SimulationBody,
    SimulationQuery,
    TopicDecisionPage,
    serialize_simulation,
)
from scalable.api.rest.schemas.common import EpochQuery
from scalable.api.rest.views.base import EndpointView, parse_body, parse_namespace, parse_topic
from scalable.domain.access import Permission
from scalable.domain.errors import (
    EpochMismatch,
    MalformedPolicy,
    NamespaceNotFound,
    PolicyInvalid,
    SegmentsProtected,
    TopicNotFound,
)
from scalable.domain.names import NamespaceName
from scalable.services import policies
from scalable.services.autoscale import evaluate, simulation

_NO_BODY: dict[str, Any] = {}
"""Sentinel that distinguishes a missing body from an empty policy."""


class DecisionsView(EndpointView):
    tag = "Autoscaler"
    endpoints = {
        "GET": Endpoint(
            operation_id="listDecisions",
            summary="List autoscale decisions, newest first",
            permission=Permission.LOOKUP,
            query=ListDecisionsQuery,
            responses={200: DecisionPage},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(ListDecisionsQuery)
        decisions = evaluate.list_decisions(
            name=parse_topic(path), limit=query.fetch_limit, offset=query.offset, before=query.before_id
        )
        return Response(query.paginate("decisions", [decision.to_json() for decision in decisions]))


class DecisionSearchView(EndpointView):
    tag = "Autoscaler"
    endpoints = {
        "GET": Endpoint(
            operation_id="searchDecisions",
            summary="Search the autoscale decisions of the caller's topics, newest first",
            permission=Permission.AUTHENTICATED,
            query=SearchDecisionsQuery,
            responses={200: TopicDecisionPage},
        ),
    }

    def get(self, request: Request) -> Response:
        query = self.query(SearchDecisionsQuery)
        found = evaluate.search_decisions(
            subject=get_subject(request),
            selector=query.to_selector(),
            kind=query.kind,
            latest=query.latest,
            from_ms=query.from_ms,
            limit=query.fetch_limit,
            offset=query.offset,
        )
        page = [decision.to_json() | {"topic": str(topic)} for topic, decision in found]
        return Response(query.paginate("decisions", page))


class SimulationView(EndpointView):
    tag = "Autoscaler"
    endpoints = {
        "POST": Endpoint(
            operation_id="simulatePolicy",
            summary="Compare a policy override with the current one on recorded load (204 if there is none)",
            permission=Permission.LOOKUP,
            query=SimulationQuery,
            body=dict[str, Any],
            responses={200: SimulationBody, 204: None},
            errors=(TopicNotFound, MalformedPolicy, PolicyInvalid),
            read_only=True,
            replayable=False,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        result = simulation.simulate_policy(
            name=parse_topic(path),
            override=parse_body(request, dict[str, Any]),
            window_seconds=self.query(SimulationQuery).window_seconds,
        )
        return Response(status=204) if result is None else Response(serialize_simulation(result))


class DecisionPreviewView(EndpointView):
    tag = "Autoscaler"
    endpoints = {
        "POST": Endpoint(
            operation_id="previewDecision",
            summary="Preview the next autoscale decision, optionally under a different policy",
            permission=Permission.LOOKUP,
            body=dict[str, Any],
            body_required=False,
            responses={200: DecisionPreviewBody},
            errors=(TopicNotFound, SegmentsProtected, MalformedPolicy, PolicyInvalid),
            read_only=True,
            replayable=False,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        body = parse_body(request, dict[str, Any], default=_NO_BODY)
        override = None if body is _NO_BODY else body
        decision, effective = evaluate.preview_decision(name=parse_topic(path), override=override)
        return Response({"decision": decision.explanation, "policy": effective.to_json()})


class PolicyView(EndpointView):
    tag = "Autoscaler"
    endpoints = {
        "GET": Endpoint(
            operation_id="getPolicy",
            summary="Get a topic's autoscale policy override (204 if it has none)",
            permission=Permission.LOOKUP,
            responses={200: dict[str, Any], 204: None},
            errors=(TopicNotFound,),
        ),
        "POST": Endpoint(
            operation_id="setPolicy",
            summary="Replace a topic's autoscale policy override",
            permission=Permission.ADMIN,
            query=EpochQuery,
            body=dict[str, Any],
            responses={204: None},
            errors=(TopicNotFound, MalformedPolicy, PolicyInvalid, EpochMismatch),
        ),
        "DELETE": Endpoint(
            operation_id="removePolicy",
            summary="Remove a topic's autoscale policy override",
            permission=Permission.ADMIN,
            query=EpochQuery,
            responses={204: None},
            errors=(TopicNotFound, EpochMismatch),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        override = policies.get_auto_scale_policy(scope=parse_topic(path))
        return Response(status=204) if override is None else Response(override)

    def post(self, request: Request, **path: str) -> Response:
        override = parse_body(request, dict[str, Any])
        policies.set_auto_scale_policy(
            scope=parse_topic(path), override=override, expected_epoch=self.query(EpochQuery).epoch
        )
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        policies.remove_auto_scale_policy(
            scope=parse_topic(path), expected_epoch=self.query(EpochQuery).epoch
        )
        return Response(status=204)


class EffectivePolicyView(EndpointView):
    tag = "Autoscaler"
    endpoints = {
        "GET": Endpoint(
            operation_id="getEffectivePolicy",
            summary="Get a topic's effective autoscale policy and the source of each field",
            permission=Permission.LOOKUP,
            responses={200: EffectivePolicyBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(policies.effective_policy(scope=parse_topic(path)).to_json())


class NamespacePolicyView(EndpointView):
    tag = "Autoscaler"
    endpoints = {
        "GET": Endpoint(
            operation_id="getNamespacePolicy",
            summary="Get a namespace's autoscale policy override (204 if it has none)",
            permission=Permission.LOOKUP,
            responses={200: dict[str, Any], 204: None},
            errors=(NamespaceNotFound,),
        ),
        "POST": Endpoint(
            operation_id="setNamespacePolicy",
            summary="Replace a namespace's autoscale policy override",
            permission=Permission.ADMIN,
            body=dict[str, Any],
            responses={204: None},
            errors=(NamespaceNotFound, MalformedPolicy, PolicyInvalid),
        ),
        "DELETE": Endpoint(
            operation_id="removeNamespacePolicy",
            summary="Remove a namespace's autoscale policy override",
            permission=Permission.ADMIN,
            responses={204: None},
            errors=(NamespaceNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        override = policies.get_auto_scale_policy(scope=NamespaceName(**parse_namespace(path)))
        return Response(status=204) if override is None else Response(override)

    def post(self, request: Request, **path: str) -> Response:
        override = parse_body(request, dict[str, Any])
        policies.set_auto_scale_policy(scope=NamespaceName(**parse_namespace(path)), override=override)
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        policies.remove_auto_scale_policy(scope=NamespaceName(**parse_namespace(path)))
        return Response(status=204)


class EffectiveNamespacePolicyView(EndpointView):
    tag = "Autoscaler"
    endpoints = {
        "GET": Endpoint(
            operation_id="getEffectiveNamespacePolicy",
            summary="Get a namespace's effective autoscale policy and the source of each field",
            permission=Permission.LOOKUP,
            responses={200: EffectivePolicyBody},
            errors=(NamespaceNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(policies.effective_policy(scope=NamespaceName(**parse_namespace(path))).to_json())


class NamespacePolicyPreviewView(EndpointView):
    tag = "Autoscaler"
    endpoints = {
        "POST": Endpoint(
            operation_id="previewNamespacePolicy",
            summary="Validate and resolve a namespace's policy override without saving it",
            permission=Permission.LOOKUP,
            body=dict[str, Any],
            responses={200: EffectivePolicyBody},
            errors=(NamespaceNotFound, MalformedPolicy, PolicyInvalid),
            read_only=True,
            replayable=False,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        override = parse_body(request, dict[str, Any])
        return Response(
            policies.preview_policy(scope=NamespaceName(**parse_namespace(path)), override=override).to_json()
        )
