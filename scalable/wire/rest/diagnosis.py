"""Problems, their history, their silences and the thresholds at which they are reported."""

from typing import Any, Literal, NotRequired, TypedDict

from scalable.domain.configuration.descriptions import ChangeKind
from scalable.domain.diagnosis.problems import ProblemKind, Severity
from scalable.wire.rest.common import Page
from scalable.wire.rest.subscriptions import RefusedActions


class Problem(TypedDict):
    """Something that needs attention, with a sentence that describes it and one that says what to do.

    `resource` is the affected topic, namespace or tenant, and is empty for a service. `details` has a `cause`
    and the measured values. `id` stays the same while the problem lasts. It is null for a service that has
    only just failed.

    `title` has the kind and the cause in a few words. `changedAtMs` is when the cause or the severity last
    changed, and null if they never did. `silencedUntilMs` is null unless a silence covers the problem.
    Only a notification that version 0.4 stored lacks these three fields.

    `owner` and `runbook` are the topic's properties of those names. They are any text, not only addresses.
    In a diagnosis, `refusedActions` says what the caller cannot do with the `subscription`.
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
    title: NotRequired[str]
    changedAtMs: NotRequired[int | None]
    silencedUntilMs: NotRequired[int | None]
    owner: NotRequired[str | None]
    runbook: NotRequired[str | None]
    refusedActions: NotRequired[list[RefusedActions]]


class EndedProblem(Problem):
    """A past period in which a problem had one cause and severity, with its last description.

    If the problem kept coming back within five minutes, the period spans all its `occurrences`.
    """

    endedAtMs: int
    occurrences: int


class EndedProblemPage(Page):
    """A page of ended problems. The one that ended last comes first. `total` counts the matches."""

    problems: list[EndedProblem]
    total: NotRequired[int]


class Change(TypedDict):
    """A change of a layout or a setting. `resource` is a topic or namespace, or empty for the cluster.

    `action` is its name in the audit log. Only superusers get the `actor` of a `configuration` change, and
    the old and new values in its `text`. A move to another node counts as a `layout` change.
    `mayCause` has the kinds of problems that such a change can cause.
    """

    atMs: int
    kind: ChangeKind
    action: str
    resource: str
    subscription: str | None
    text: str
    actor: str | None
    mayCause: NotRequired[list[ProblemKind]]


class Changes(TypedDict):
    """The changes in a time range, newest first. If `truncated` is true, older ones are missing."""

    changes: list[Change]
    truncated: bool


class Silence(TypedDict):
    """Keeps webhooks from reporting the matching problems of `resource`, and of everything in it.

    `resource` is a tenant, namespace or topic, or `/` for the cluster's own problems. A null `subscription`,
    `cause` or `severity` matches all. Only superusers get `createdBy`. A new silence has a `warning` if a
    longer one with the same conditions stays in effect.
    """

    id: int
    resource: str
    kind: ProblemKind
    subscription: str | None
    cause: str | None
    severity: Severity | None
    note: str
    createdBy: str | None
    createdAtMs: int
    endsAtMs: int
    warning: NotRequired[str]


class SilenceList(TypedDict):
    """One new silence for each resource."""

    silences: list[Silence]


class SilencePage(Page):
    """A page of the silences in effect, newest first."""

    silences: list[Silence]


class Diagnosis(Page):
    """A page of problems: failed services, critical problems, warnings, and then the silenced ones.

    Kinds and tenants take turns, with their newest problems first. `total` counts the matches of the filters.
    `counts` has the selected topics' problems by kind. `unsilencedGroups` has them by severity, and counts
    those with the same kind, cause and subscription once.

    If `stale` is true, topics have not been diagnosed since `checkedAtMs`, and `status` is not `healthy`.
    """

    status: Literal["healthy", "starting", "warning", "critical"]
    stale: bool
    checkedAtMs: int | None
    counts: dict[str, int]
    problems: list[Problem]
    total: int
    unsilencedGroups: NotRequired[dict[str, int]]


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
    idleSeconds: int


class ThresholdSettings(TypedDict):
    """The thresholds that a topic or namespace sets, those that a topic's namespace sets, and the result."""

    thresholds: Thresholds
    inherited: Thresholds
    effective: Thresholds
