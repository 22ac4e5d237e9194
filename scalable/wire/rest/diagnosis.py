"""Problems, and the thresholds at which they are reported."""

from typing import Any, Literal, TypedDict

from scalable.domain.diagnosis import ProblemKind, Severity
from scalable.wire.rest.common import Page


class Problem(TypedDict):
    """Something that needs attention, with a sentence that describes it and one that says what to do.

    `resource` is the affected topic, namespace or tenant, and is empty for a service. `details` has a `cause`
    and the measured values. `id` stays the same while the problem lasts. It is null for a service that has
    only just failed.
    """

    id: int | None
    kind: ProblemKind
    severity: Severity
    summary: str
    fix: str
    startedAtMs: int
    resource: str
    topic: str | None
    subscription: str | None
    details: dict[str, Any]


class Diagnosis(Page):
    """A page of problems: failed services, and then the most urgent. `counts` has the totals by kind.

    If `stale` is true, topics have not been diagnosed since `checkedAtMs`, and `status` is not `healthy`.
    """

    status: Literal["healthy", "starting", "warning", "critical"]
    stale: bool
    checkedAtMs: int | None
    counts: dict[str, int]
    problems: list[Problem]
    total: int


class Diagnosed(TypedDict):
    """The most urgent `problem` and its kind. Without one, a stale diagnosis gives the status `unknown`."""

    status: Literal["healthy", "unknown", ProblemKind]
    problem: Problem | None


class Thresholds(TypedDict, total=False):
    """The values at which problems start. -1 means off."""

    lagSeconds: int
    blockedSeconds: int
    overloadSeconds: int
    deadLetters: int
    quotaPercent: int
    replicationLagSeconds: int


class ThresholdSettings(TypedDict):
    """The thresholds that a topic or namespace sets, those that a topic's namespace sets, and the result."""

    thresholds: Thresholds
    inherited: Thresholds
    effective: Thresholds
