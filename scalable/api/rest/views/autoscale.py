"""The autoscaler: a topic's policy, what was decided about it, and what would be.

The auto-scale policy that a namespace sets for its topics (PIP-483, Policies).
"""

from typing import Any

from rest_framework.request import Request
from rest_framework.response import Response

from scalable.api.core.authentication import actor_of
from scalable.api.core.endpoint import Endpoint
from scalable.api.core.parsing import (
    DecisionPreviewBody,
    DecisionsBody,
    EffectivePolicyBody,
    EpochQuery,
    ListDecisionsQuery,
)
from scalable.api.rest.views.base import EndpointView, body_of, namespace_of, topic_of
from scalable.domain.access import Permission
from scalable.domain.errors import (
    EpochMismatch,
    MalformedPolicy,
    NamespaceNotFound,
    PolicyInvalid,
    SegmentsProtected,
    TopicNotFound,
)
from scalable.services.autoscale import evaluate as autoscaler
from scalable.services.policies import namespace as namespace_policies
from scalable.services.topics import lifecycle as topics

AS_IT_IS: dict[str, Any] = {}
"""Stands for no body: the topic's own policy counts."""


class DecisionsView(EndpointView):
    """What the autoscaler decided."""

    tag = "Autoscaler"
    doors = {
        "GET": Endpoint(
            summary="List decisions that said something new, the newest first",
            right=Permission.LOOKUP,
            query=ListDecisionsQuery,
            answers={200: DecisionsBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        query = self.query(ListDecisionsQuery)
        found = autoscaler.list_decisions(name=topic_of(path), limit=query.limit, before=query.before)
        following = found[-1].decision_id if len(found) == query.limit else None
        return Response({"decisions": [each.to_json() for each in found], "next": following})


class DecisionPreviewView(EndpointView):
    """What the autoscaler would do."""

    tag = "Autoscaler"
    doors = {
        "POST": Endpoint(
            summary="Tell what would be decided now, under its policy or the given one; changes nothing",
            right=Permission.LOOKUP,
            body=dict[str, Any],
            body_required=False,
            answers={200: DecisionPreviewBody},
            errors=(TopicNotFound, SegmentsProtected, MalformedPolicy, PolicyInvalid),
            read_only=True,
            keeps_answer=False,
        ),
    }

    def post(self, request: Request, **path: str) -> Response:
        sent = body_of(request, dict[str, Any], default=AS_IT_IS)
        override = None if sent is AS_IT_IS else sent
        decision, effective = autoscaler.preview_decision(name=topic_of(path), override=override)
        return Response({"decision": decision.explanation, "policy": effective.to_json()})


class PolicyView(EndpointView):
    """A topic's own policy: what it sets over namespace and defaults."""

    tag = "Autoscaler"
    doors = {
        "GET": Endpoint(
            summary="Get the topic's own policy; 204 when it sets nothing",
            right=Permission.LOOKUP,
            answers={200: dict[str, Any], 204: None},
            errors=(TopicNotFound,),
        ),
        "POST": Endpoint(
            summary="Replace the topic's own policy",
            right=Permission.ADMIN,
            query=EpochQuery,
            body=dict[str, Any],
            answers={204: None},
            errors=(TopicNotFound, MalformedPolicy, PolicyInvalid, EpochMismatch),
        ),
        "DELETE": Endpoint(
            summary="Remove the topic's own policy",
            right=Permission.ADMIN,
            query=EpochQuery,
            answers={204: None},
            errors=(TopicNotFound, EpochMismatch),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        override = topics.get_auto_scale_policy(name=topic_of(path))
        return Response(status=204) if override is None else Response(override)

    def post(self, request: Request, **path: str) -> Response:
        override = body_of(request, dict[str, Any])
        topics.set_auto_scale_policy(
            name=topic_of(path),
            override=override,
            expected_epoch=self.query(EpochQuery).epoch,
            actor=actor_of(request),
        )
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        topics.remove_auto_scale_policy(
            name=topic_of(path), expected_epoch=self.query(EpochQuery).epoch, actor=actor_of(request)
        )
        return Response(status=204)


class EffectivePolicyView(EndpointView):
    """The policy that rules a topic."""

    tag = "Autoscaler"
    doors = {
        "GET": Endpoint(
            summary="Get the resolved policy with the source of each field",
            right=Permission.LOOKUP,
            answers={200: EffectivePolicyBody},
            errors=(TopicNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(topics.effective_policy(name=topic_of(path)).to_json())


class NamespacePolicyView(EndpointView):
    """What a namespace sets of the policy."""

    tag = "Autoscaler"
    doors = {
        "GET": Endpoint(
            summary="Get the policy that a namespace sets for its topics; 204 when it sets nothing",
            right=Permission.LOOKUP,
            answers={200: dict[str, Any], 204: None},
            errors=(NamespaceNotFound,),
        ),
        "POST": Endpoint(
            summary="Replace the policy that a namespace sets for its topics",
            right=Permission.ADMIN,
            body=dict[str, Any],
            answers={204: None},
            errors=(NamespaceNotFound, MalformedPolicy, PolicyInvalid),
        ),
        "DELETE": Endpoint(
            summary="Remove the policy that a namespace sets for its topics",
            right=Permission.ADMIN,
            answers={204: None},
            errors=(NamespaceNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        override = namespace_policies.settings_of(**namespace_of(path)).auto_scale_policy
        return Response(status=204) if override is None else Response(override)

    def post(self, request: Request, **path: str) -> Response:
        override = body_of(request, dict[str, Any])
        namespace_policies.set_auto_scale_policy(
            **namespace_of(path), override=override, actor=actor_of(request)
        )
        return Response(status=204)

    def delete(self, request: Request, **path: str) -> Response:
        namespace_policies.remove_auto_scale_policy(**namespace_of(path), actor=actor_of(request))
        return Response(status=204)


class EffectiveNamespacePolicyView(EndpointView):
    """The policy of topics that set nothing themselves."""

    tag = "Autoscaler"
    doors = {
        "GET": Endpoint(
            summary="Get the resolved policy of a namespace with the source of each field",
            right=Permission.LOOKUP,
            answers={200: EffectivePolicyBody},
            errors=(NamespaceNotFound,),
        ),
    }

    def get(self, request: Request, **path: str) -> Response:
        return Response(namespace_policies.effective_policy(**namespace_of(path)).to_json())
