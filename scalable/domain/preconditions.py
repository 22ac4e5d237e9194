"""Decide whether a change would undo another that its caller has not seen.

A read can return a snapshot, which says which transactions had committed. A change that names this snapshot
conflicts with the audit events of later transactions, if they are about the same thing. So no resource needs
a version of its own, and one snapshot covers all rows of a list or preview.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

from scalable.domain.configuration.settings import CHANGEABLE
from scalable.domain.names import TOPIC_SCHEME

MAX_RUNNING = 1_000

type Values = Mapping[str, Any]


class Snapshot(NamedTuple):
    """Sees the transactions before `next_id`, except those that were still running."""

    taken_at_seconds: int
    next_id: int
    running_ids: tuple[int, ...] = ()

    def __str__(self) -> str:
        distances = (self.next_id - running_id for running_id in self.running_ids)
        return ".".join(f"{number:x}" for number in (self.taken_at_seconds, self.next_id, *distances))

    @classmethod
    def parse(cls, text: str) -> Self:
        """Raises ValueError."""
        if not re.fullmatch(rf"[0-9a-f]{{1,15}}(\.[0-9a-f]{{1,15}}){{1,{MAX_RUNNING + 1}}}", text):
            raise ValueError("it must be a snapshot that a response has returned")

        taken_at_seconds, next_id, *distances = (int(part, 16) for part in text.split("."))
        return cls(taken_at_seconds, next_id, tuple(next_id - distance for distance in distances))


# What conflicts with what


def list_changed_fields(before: Values, after: Values) -> set[str]:
    def read(values: Values, name: str) -> Any:  # A flag such as `urlChanged` is only in `after`.
        return None if values.get(name) is False else values.get(name)

    return {name for name in {*before, *after} if read(before, name) != read(after, name)}


def _list_roles(before: Values, after: Values) -> set[str]:
    return {*before, *after}


def _list_grant_kinds(before: Values, after: Values) -> set[str]:
    return {"temporary" if "endsAtMs" in {**before, **after} else "standing"}


def _list_peers(before: Values, after: Values) -> set[str]:
    return {values["peer"] for values in (before, after) if "peer" in values}


@dataclass(frozen=True, slots=True)
class Guard:
    """What a change must have seen, besides the creation of its target."""

    rivals: frozenset[str]
    """The audit actions on the same target whose result the change could undo."""
    list_parts: Callable[[Values, Values], set[str]] = lambda before, after: set()
    """Says which parts of the target an event is about. None at all stands for the whole target."""
    rivals_within: frozenset[str] = frozenset()
    """The same for the targets below it, such as a namespace's topics."""
    is_deletion: bool = False
    has_owners: bool = False
    """The service decides who may make the change. Until it has, a conflict would tell others too much."""

    def overlaps(self, ours: tuple[Any, Any], theirs: tuple[Any, Any]) -> bool:
        """Compare two events, each given as its values before and after."""
        our_parts, their_parts = (self.list_parts(old or {}, new or {}) for old, new in (ours, theirs))
        return not our_parts or not their_parts or bool(our_parts & their_parts)


GUARDS: dict[str, Guard] = {}
"""By the `audit` action of an endpoint. Other actions only conflict if their target has been recreated."""


def _declare(*actions: str, **options: Any) -> None:
    """Make these actions each other's rivals."""
    GUARDS.update(dict.fromkeys(actions, Guard(frozenset(actions), **options)))


def _declare_deletion(action: str, *, within: tuple[str, ...] = (), has_owners: bool = False) -> None:
    """A deletion undoes every guarded change of its target."""
    subject, _, _ = action.partition(".")
    rivals = frozenset(rival for rival in GUARDS if rival.startswith(f"{subject}."))
    GUARDS[action] = Guard(rivals, rivals_within=frozenset(within), is_deletion=True, has_owners=has_owners)


_FULLY_RECORDED = {
    *(f"{level}.{each.action}" for each in CHANGEABLE.values() if each.action for level in each.levels),
    "namespace.limits",
    "tenant.limits",
}
"""The events of these actions have the whole value. Others leave out secrets."""


def is_repetition(action: str, before: Values | None, after: Values | None) -> bool:
    """Return whether an event has stored the value that was there, as a deployment script does."""
    return action in _FULLY_RECORDED and before is not None and before == after


for _action in {*_FULLY_RECORDED, "pulsar.update", "user.change", "webhook.update"}:
    _declare(_action, list_parts=list_changed_fields)

_declare("grant.set", "grant.remove", "grant.set_temporary", "grant.end", list_parts=_list_grant_kinds)
_declare("mapping.set", "mapping.remove")
_declare("peer.set", "peer.delete")
_declare("pulsar.mode")
_declare("replication.enable", "replication.remove", list_parts=_list_peers)
_declare("replication.pause", "replication.resume", list_parts=_list_peers)
_declare("schedule.pause", "schedule.resume")
_declare("subscription.pause", "subscription.resume")
_declare("subscription.seek", "subscription.clear_backlog", "subscription.undo")
_declare("tenant.update")
_declare("topic.pause_writes", "topic.resume_writes", list_parts=_list_roles)
_declare("webhook.mute")
_declare("webhook.rotate_secret")

GUARDS["schema.delete"] = Guard(frozenset({"schema.register", "schema.import"}))
GUARDS["topic.acknowledge_loss"] = Guard(frozenset({"topic.loss"}))

_declare_deletion("namespace.delete", within=("topic.create",))
_declare_deletion("peer.delete")
_declare_deletion("pulsar.detach")
_declare_deletion("subscription.delete", has_owners=True)
_declare_deletion("tenant.delete")
_declare_deletion("topic.delete", within=("subscription.create",))
_declare_deletion("user.delete")
_declare_deletion("webhook.delete")


# Namesakes

CREATIONS = {
    "namespace.delete": "namespace.create",
    "peer.delete": "peer.set",
    "pulsar.detach": "pulsar.attach",
    "subscription.delete": "subscription.create",
    "subscription.expire": "subscription.create",
    "tenant.delete": "tenant.create",
    "topic.delete": "topic.create",
    "user.delete": "user.create",
    "webhook.delete": "webhook.create",
}
"""For each action that deletes a resource, the action that gives its name to another."""


class Deed(NamedTuple):
    """The audit action and the target of a request or an event."""

    action: str
    target: str

    @property
    def subject(self) -> str:
        return self.action.partition(".")[0]


def list_owners(target: str) -> set[str]:
    """Return an audit target, and the targets that it may belong to. A user's grant belongs to the user."""
    parts = target.removeprefix(TOPIC_SCHEME).split("/")
    owners = {target, parts[0], "/".join(parts[:2]), TOPIC_SCHEME + "/".join(parts[:3])}

    grantee = _find_grantee(target)
    return owners | {grantee} if grantee else owners


def is_of_owner(request: Deed, event: Deed) -> bool:
    """Tell an owner from a look-alike: `users/ada` is a user, or a namespace of the tenant `users`."""
    if event.subject == "user" and event.target == _find_grantee(request.target):
        return True

    return event.subject == request.subject or {event.subject, request.subject}.isdisjoint({"peer", "user"})


def is_stranded_grant(request: Deed, event: Deed) -> bool:
    """A grant for a deleted user would pass to the next user of that name."""
    is_deleted = event == ("user.delete", _find_grantee(request.target))
    return is_deleted and request.action in {"grant.set", "grant.set_temporary"}


def _find_grantee(target: str) -> str | None:
    _, is_user_grant, username = f"/{target}".rpartition("/permissions/user:")
    return f"users/{username}" if is_user_grant else None
