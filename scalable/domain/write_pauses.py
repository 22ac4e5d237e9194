"""Pauses of the writes to a topic, and what one would cost. See docs/design/storage.md#paused-writes.

Each role has its own pause, so pausing or resuming one role never undoes the pause of another.
"""

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Literal, NamedTuple

from scalable.domain.access import EVERY_ROLE
from scalable.domain.pause_requests import OverlapCode, PauseRequest, list_in_force

MAX_ROLES = 32
"""The most pauses that a topic can have. Every append to it reads them."""
MAX_REASON_LENGTH = 200

WriteWarningCode = Literal["unknown_role", "dead_letters", "replication_waits", "local", OverlapCode]


class WritePause(NamedTuple):
    """`role` can be `EVERY_ROLE`. Without `until_ms`, the pause lasts until someone resumes the writes."""

    role: str
    since_ms: int
    until_ms: int | None
    actor: str
    reason: str
    covered: tuple[PauseRequest, ...] = ()

    def list_requests(self, *, now_ms: int) -> list[PauseRequest]:
        first = PauseRequest(self.actor, self.since_ms, self.until_ms, self.reason)
        return list_in_force(first, self.covered, now_ms=now_ms)

    def applies_to(self, roles: Collection[str]) -> bool:
        return self.role == EVERY_ROLE or self.role in roles


@dataclass(frozen=True, slots=True, kw_only=True)
class WritePausePlan:
    """A pause that has not begun, and the state of its topic.

    Attributes:
        writers: The roles that have written to the topic recently.
        source_roles: The roles with which peers replicate to the topic.
    """

    roles: Collection[str]
    writers: Collection[str]
    source_roles: Collection[str]
    has_dead_letters: bool
    is_replicated: bool

    def applies_to(self, role: str) -> bool:
        return EVERY_ROLE in self.roles or role in self.roles


def describe_writers(role: str) -> str:
    return "Writes" if role == EVERY_ROLE else f"Writes of role {role}"


def find_warnings(plan: WritePausePlan) -> Iterator[tuple[WriteWarningCode, str]]:
    for role in plan.roles:
        if role not in {EVERY_ROLE, *plan.writers, *plan.source_roles}:
            yield "unknown_role", f"Role {role} has not written to this topic recently. Check its spelling."

    if plan.has_dead_letters:
        yield "dead_letters", "This is a dead-letter topic. Failed messages stay in their subscriptions."
    if any(map(plan.applies_to, plan.source_roles)):
        yield "replication_waits", "Peers stop replicating to this topic, and keep the messages as a backlog."
    if plan.is_replicated:
        yield "local", "The pause applies only here. Producers on the topic's peers continue."
