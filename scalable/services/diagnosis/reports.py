"""Read the diagnosis. Services are checked anew, because a failed one may keep the runs from storing it."""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from django.conf import settings

from scalable.domain.access import Permission, Subject
from scalable.domain.attached.topics import tenant_prefix
from scalable.domain.diagnosis.attached import find_cluster
from scalable.domain.diagnosis.problems import Problem, ProblemFilter, ProblemKind, Severity
from scalable.domain.subscriptions.lag import PREDICTABLE_CAUSES
from scalable.metadata.access import TopicSelector
from scalable.metadata.diagnosis import problems as problem_metadata
from scalable.metadata.diagnosis.problems import Audience
from scalable.services import cluster
from scalable.services.access import authorization
from scalable.services.cluster import Health
from scalable.services.diagnosis.findings import find_service_problems

ALL_TOPICS = TopicSelector(None, None, "")
Counts = Mapping[tuple[ProblemKind, Severity], int]


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """A page of problems. `counts` and `status` cover all pages, and ignore the filter.

    While `is_stale` is set, the problems of topics are those of `checked_at_ms`.
    """

    problems: list[Problem]
    counts: Counts
    is_starting: bool
    is_stale: bool
    checked_at_ms: int | None

    @property
    def status(self) -> Literal["healthy", "starting", "warning", "critical"]:
        if self.counts:
            return min(severity for _, severity in self.counts)  # "critical" sorts before "warning".
        return "starting" if self.is_starting else "healthy"

    @property
    def omitted(self) -> Counts:
        """The problems that are not on this page."""
        return Counter(self.counts) - _count(self.problems)


class Totals(NamedTuple):
    """`unsilenced_groups` counts each `Problem.group` once, whatever the filter is."""

    matches: int
    unsilenced_groups: Mapping[Severity, int]


def get_diagnosis(
    *, subject: Subject, selector: TopicSelector, wanted: ProblemFilter, limit: int, offset: int
) -> tuple[Diagnosis, Totals]:
    """Return the failed services, and then the problems of the selected topics that the subject can see."""
    health = cluster.check_health()
    audience = find_audience(subject, selector)
    services = _select_services(_read_services(health), subject, selector, audience)

    matching_services = [problem for problem in services if wanted.matches(problem)]
    page = matching_services[offset : offset + limit]
    matches = len(matching_services)
    groups = _count_unsilenced_groups(services)

    stored_counts = _count_stored(audience)
    if stored_counts:
        page += problem_metadata.list_problems(
            audience, wanted, limit=limit - len(page), offset=max(0, offset - len(matching_services))
        )
        matches += problem_metadata.count_matches(audience, wanted)
        groups.update(problem_metadata.count_unsilenced_groups(audience))

    return _build(health, page, _count(services) + stored_counts), Totals(matches, groups)


def find_audience(subject: Subject, selector: TopicSelector) -> Audience:
    scopes = authorization.visible_scopes(subject=subject)
    return Audience(selector.select(scopes), scopes, subject.superuser and selector.topic is None)


def get_cluster_diagnosis(health: Health, *, limit: int) -> Diagnosis:
    """Return the failed services, and up to `limit` other problems that need an alert most."""
    services = _read_services(health)
    audience = Audience(ALL_TOPICS.select(None), scopes=None, with_cluster=True)

    stored_counts = _count_stored(audience)
    stored = problem_metadata.list_for_alerts(audience, limit=limit) if stored_counts else []
    return _build(health, services + stored, _count(services) + stored_counts)


def _build(health: Health, page: list[Problem], counts: Counts) -> Diagnosis:
    diagnosis_task = next(
        (component for component in health.components if component.kind == "diagnosis"), None
    )
    return Diagnosis(
        page,
        counts,
        is_starting=any(component.status == "starting" for component in health.components),
        is_stale=diagnosis_task is not None and diagnosis_task.status != "healthy",
        checked_at_ms=diagnosis_task.last_seen_at_ms if diagnosis_task else None,
    )


def _count(problems: list[Problem]) -> Counter[tuple[ProblemKind, Severity]]:
    return Counter((problem.kind, problem.severity) for problem in problems)


def _count_stored(audience: Audience) -> Counter[tuple[ProblemKind, Severity]]:
    return Counter(problem_metadata.count_problems(audience) if settings.SCALABLE_TOPICS_ENABLED else {})


def _count_unsilenced_groups(problems: list[Problem]) -> Counter[Severity]:
    worst: dict[tuple[object, ...], Severity] = {}
    for problem in sorted(problems, key=lambda problem: problem.rank):
        if problem.silenced_until_ms is None:
            worst.setdefault(problem.group, problem.severity)
    return Counter(worst.values())


def _read_services(health: Health) -> list[Problem]:
    """Return the current problems of services. Those that are stored keep their ids, times and silences."""
    current = [finding.to_problem(now_ms=health.checked_at_ms) for finding in find_service_problems(health)]
    if not current:
        return []

    problems = {problem.key: problem for problem in current}
    for old, _, _ in problem_metadata.read_stored(["service"]):
        if new := problems.get(old.key):
            problems[old.key] = replace(
                new,
                problem_id=old.problem_id,
                started_at_ms=old.started_at_ms,
                changed_at_ms=old.changed_at_ms,
                silenced_until_ms=old.silenced_until_ms,
            )
    return sorted(problems.values(), key=lambda problem: problem.rank)


def _select_services(
    problems: list[Problem], subject: Subject, selector: TopicSelector, audience: Audience
) -> list[Problem]:
    """A failed service concerns everybody, but an attached cluster only those who look at its topics."""
    may_see_all = authorization.has_permission(subject=subject, permission=Permission.METRICS)
    is_unlimited = may_see_all and selector.topic is None and selector.namespace is None

    services = []
    clusters = []
    for problem in problems:
        name = find_cluster(problem)
        if name is None:
            services.append(problem)
        elif is_unlimited or problem_metadata.has_tenants(audience, prefix=tenant_prefix(name)):
            clusters.append(problem if may_see_all else _conceal_cluster(problem, name))

    if not may_see_all:
        services = [_conceal(problem) for problem in services[:1]]
    return sorted(services + clusters, key=lambda problem: problem.rank)


def _conceal_cluster(problem: Problem, name: str) -> Problem:
    """Hide the numbers of topics, most of which the subject may not see."""
    if problem.cause == "outdated_brokers":
        return replace(problem, fix="Tell an administrator.")

    summary = f"Some or all topics of Pulsar cluster {name} are not being checked."
    return replace(problem, summary=summary, fix="Tell an administrator.")


def _conceal(problem: Problem) -> Problem:
    """Hide the component, as the health endpoint does."""
    summary = (
        "A node of the cluster is saturated. Clients may be slow."
        if problem.details["status"] == "saturated"
        else "A service of the cluster has failed. Topics may not scale, and their status may be out of date."
    )
    return replace(
        problem, summary=summary, fix="Tell an administrator.", subject="", details={"cause": "hidden"}
    )


# The status of the rows of a list


class Status(NamedTuple):
    """A row's most urgent problem. Without one, its state is known only if it has been checked lately."""

    problem: Problem | None
    is_current: bool

    @property
    def name(self) -> ProblemKind | Literal["healthy", "unknown"]:
        if self.problem:
            return self.problem.kind
        return "healthy" if self.is_current else "unknown"

    @property
    def is_predictable(self) -> bool:
        """Whether nothing is known to keep a subscription's backlog from clearing at its current rates."""
        return self.problem is None or self.problem.details["cause"] in PREDICTABLE_CAUSES


def read_topic_statuses(paths: Collection[str]) -> dict[str, Status]:
    """Return the status of each `tenant/namespace/topic`. A full namespace or tenant affects its topics."""
    worst = {
        problem.path: problem for problem in problem_metadata.read_worst({_name(path) for path in paths})
    }
    is_current = cluster.is_diagnosis_current()
    unknown_paths = problem_metadata.find_unknown_paths(paths)

    statuses = {}
    for path in paths:
        enclosing_paths = [path.rsplit("/", removed_parts)[0] for removed_parts in range(3)]
        problems = [worst.get(scope) for scope in enclosing_paths]
        statuses[path] = _status(problems, is_current=is_current and path not in unknown_paths)
    return statuses


def read_subscription_statuses(keys: Collection[tuple[str, str]]) -> dict[tuple[str, str], Status]:
    """Return the status of each subscription, given as its topic's path and its name."""
    stored = problem_metadata.read_for_subscriptions(
        {_name(path) for path, _ in keys}, {name for _, name in keys}
    )
    problems: dict[tuple[str, str | None], list[Problem | None]] = defaultdict(list)
    for problem in stored:
        problems[problem.path, problem.subscription].append(problem)

    is_current = cluster.is_diagnosis_current()
    stale_paths = problem_metadata.find_stale_paths({path for path, _ in keys})
    return {
        (path, name): _status(
            [*problems[path, name], *problems[path, None]], is_current=is_current and path not in stale_paths
        )
        for path, name in keys
    }


def _status(problems: list[Problem | None], *, is_current: bool) -> Status:
    return Status(min(filter(None, problems), key=lambda problem: problem.rank, default=None), is_current)


def _name(path: str) -> str:
    return path.rpartition("/")[2]
