"""Question the roles that a list of changes gives access to, as the console does for a role that is typed.

Only superusers may learn which users exist. Other callers hear of a user only if that user was deleted after
having had access to the same target, which the target's history shows them.
"""

from collections.abc import Collection, Iterator, Sequence
from difflib import get_close_matches
from functools import cache

from scalable.domain.access import Subject, find_username, user_role
from scalable.domain.configuration.changes import Change
from scalable.domain.configuration.settings import GRANT, NEW_SUBSCRIPTION, ROLES
from scalable.domain.effects import Effect
from scalable.domain.identity import is_external_user
from scalable.metadata import access, audit

MAX_CANDIDATES = 1_000
MAX_ROLE_EVENTS = 1_000


def list_doubtful_roles(changes: Sequence[Change], subject: Subject) -> Iterator[tuple[int, Effect]]:
    gains = [(index, role) for index, change in enumerate(changes) for role in _list_gaining(change)]
    if not gains:
        return

    existing = access.select_usernames({find_username(role) or role for _, role in gains})
    deletions = audit.find_user_deletions({name for _, role in gains if (name := find_username(role))})

    @cache
    def list_candidates() -> list[str]:
        users, _ = access.list_users(search="", limit=MAX_CANDIDATES, offset=0)
        return [user.username for user in users]

    @cache
    def suggest(username: str) -> str:
        similar = get_close_matches(username, list_candidates(), n=1) if subject.superuser else []
        return f" (the closest name is {similar[0]})" if similar else ""

    for cause, role in gains:
        change, username = changes[cause], find_username(role)
        if username is None:
            if slip := _describe_slip(role, existing if subject.superuser else ()):
                yield cause, Effect("notice", subscription=change.subscription, detail=slip)
            continue

        was_deleted = username in deletions and _was_last_held_before(change, role, deletions[username])
        # A user of the identity provider may never log in, and nobody else can take that user's name.
        is_local = not is_external_user(username)

        if username not in existing and (was_deleted or (subject.superuser and is_local)):
            detail = f"whoever gets the name {username}, because there is no such user{suggest(username)}"
        elif was_deleted and is_local:
            detail = f"the present {username}, who is not the deleted user of that name who had it"
        else:
            continue
        yield cause, Effect("doubtful_user", subscription=change.subscription, detail=detail)


def _list_gaining(change: Change) -> list[str]:
    old = change.old if isinstance(change.old, list) else []
    if change.setting is GRANT and change.role:
        return [change.role] if set(change.new or ()) - set(old) else []
    if change.setting is ROLES:
        return [role for role in change.new or () if role not in old]
    if change.setting is NEW_SUBSCRIPTION and change.new:
        return list(change.new.get("roles", ()))
    return []


def _describe_slip(role: str, usernames: Collection[str]) -> str | None:
    if "," in role:
        return f"names one role, {role}, and not a list"
    if role in usernames:
        return f"names the role {role}, and not the user, whose role is {user_role(role)}"
    return None


def _was_last_held_before(change: Change, role: str, event_id: int) -> bool:
    """Return whether the target's history mentions the role before this audit event, and not after it."""
    if change.setting is GRANT:
        target = f"{change.scope.path}/permissions/{role}"
        mentions = audit.list_changes([target], ["grant.set", "grant.remove"], from_ms=0, limit=1)
    else:
        target = f"{change.scope}/subscriptions/{change.subscription}"
        actions = ["subscription.create", "subscription.roles"]
        events = audit.list_changes([target], actions, from_ms=0, limit=MAX_ROLE_EVENTS)
        mentions = [event for event in events if role in _list_recorded_roles(event)]

    return bool(mentions) and mentions[0].event_id < event_id


def _list_recorded_roles(event: audit.AuditRecord) -> list[str]:
    return [role for values in (event.before, event.after) if values for role in values.get("roles", ())]
