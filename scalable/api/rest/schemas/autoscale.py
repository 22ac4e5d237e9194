"""Request and response types for autoscale policies and decisions."""

from typing import Any

from scalable.api.core.parsing import Body
from scalable.api.rest.schemas.common import Identifier, Page, PageQuery


class ListDecisionsQuery(PageQuery):
    """`beforeId` excludes that decision and newer ones."""

    before_id: Identifier | None = None


class DecisionBody(Body):
    """A logged autoscale decision. `explanation` has the measurements and guards behind it."""

    id: Identifier
    at_ms: int
    action: str | None
    rule: str
    segment_ids: list[Identifier]
    explanation: dict[str, Any]
    operation_id: str | None


class DecisionPage(Page):
    """A page of autoscale decisions, newest first."""

    decisions: list[DecisionBody]


class EffectivePolicyBody(Body):
    """The effective policy, the source of each field, and any constraints that it violates."""

    policy: dict[str, Any]
    sources: dict[str, str]
    violations: list[str]


class DecisionPreviewBody(Body):
    """The decision that the autoscaler would make now, and the policy that it used."""

    decision: dict[str, Any]
    policy: EffectivePolicyBody
