"""Silences, which keep webhooks from reporting problems."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, replace

from scalable.domain.access import Scope
from scalable.domain.diagnosis.problems import Problem, ProblemKind, Severity
from scalable.domain.errors import InvalidParameter
from scalable.domain.names import TOPIC_SCHEME, validate_part
from scalable.domain.units import format_time

MAX_SECONDS = 30 * 86_400
MAX_NOTE_CHARACTERS = 500
MAX_PER_RESOURCE = 50
MAX_RESOURCES_PER_REQUEST = 100
CLUSTER = "/"


def parse_resource(text: str) -> Scope:
    """Parse a tenant, namespace or topic, or `CLUSTER`, whose scope is empty. Raises InvalidName."""
    if text == CLUSTER:
        return Scope()

    parts = text.removeprefix(TOPIC_SCHEME).split("/", 2)
    for field, part in zip(("tenant", "namespace", "topic"), parts, strict=False):
        validate_part(part, field)
    return Scope(*parts)


def format_resource(scope: Scope) -> str:
    return "/".join(filter(None, (scope.tenant, scope.namespace, scope.topic))) or CLUSTER


@dataclass(frozen=True, slots=True)
class Matcher:
    """Selects problems of one kind. A field that is None matches everything. Raises InvalidParameter."""

    kind: ProblemKind
    subscription: str | None = None
    cause: str | None = None
    severity: Severity | None = None

    def __post_init__(self) -> None:
        if self.subscription is not None and self.kind not in {"lag", "replication"}:
            problem = "only lag and replication problems belong to a subscription"
            raise InvalidParameter(parameter="subscription", value=self.subscription, problem=problem)

    def matches(self, problem: Problem) -> bool:
        return (
            self.kind == problem.kind
            and self.subscription in {None, problem.subscription}
            and self.cause in {None, problem.cause}
            and self.severity in {None, problem.severity}
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Silence:
    """Covers the matching problems of a tenant, namespace or topic, and of everything in it.

    A silence of the cluster covers only the cluster's own problems. `resource_id` is the id of the tenant,
    namespace or topic, which a later one of the same name does not have.
    """

    silence_id: int
    scope: Scope
    resource_id: int | None
    matcher: Matcher
    note: str
    created_by: str | None
    created_at_ms: int
    ends_at_ms: int


def warn_of_longer(silence: Silence, others: Iterable[Silence]) -> str | None:
    """Name the longest of a resource's other silences with the same conditions, if it outlasts this one."""
    alike = [other for other in others if other.matcher == silence.matcher]
    longest = max(alike, key=lambda other: other.ends_at_ms, default=None)
    if longest is None or longest.ends_at_ms <= silence.ends_at_ms:
        return None

    resource = format_resource(silence.scope) if silence.scope.tenant else "the cluster"
    return (
        f"A longer silence of {resource} stays until {format_time(longest.ends_at_ms)} ({longest.note})."
        f" To shorten it, end silence {longest.silence_id}."
    )


class Silences:
    """The silences in effect, by scope."""

    def __init__(self, silences: Iterable[Silence]) -> None:
        self._by_scope: dict[Scope, list[Silence]] = defaultdict(list)
        for silence in silences:
            self._by_scope[silence.scope].append(silence)

    def apply(self, problem: Problem) -> Problem:
        """Return the problem with the latest end of the silences that cover it."""
        scopes = Scope(problem.tenant, problem.namespace, problem.topic).enclosing or (Scope(),)

        ends_ms = []
        for scope in scopes:
            for silence in self._by_scope.get(scope, ()):
                is_other_topic = scope.topic and silence.resource_id != problem.incarnation
                if silence.matcher.matches(problem) and not is_other_topic:
                    ends_ms.append(silence.ends_at_ms)

        return replace(problem, silenced_until_ms=max(ends_ms, default=None))
