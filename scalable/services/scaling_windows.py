"""List and edit the `schedules` of autoscale policies one at a time."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

import msgspec
from django.db import transaction

from scalable.domain.access import Subject
from scalable.domain.autoscale.policy import AutoScalePolicy, Schedule, parse_schedules
from scalable.domain.errors import ScalingWindowNotFound
from scalable.domain.names import SettingScope
from scalable.metadata import overrides, scaling_windows
from scalable.metadata.access import TopicSelector
from scalable.metadata.clock import database_now, milliseconds
from scalable.services import policies
from scalable.services.access.authorization import visible_scopes

MAX_SCOPES = 10_000


@dataclass(frozen=True, slots=True)
class ScalingWindow:
    """A schedule and its openings around now. The `scope` of the server's default is None."""

    scope: SettingScope | None
    schedule: Schedule
    is_enabled: bool
    is_open: bool
    last_start_ms: int | None
    next_start_ms: int | None


def list_windows(
    *, subject: Subject, selector: TopicSelector, limit: int, offset: int
) -> list[ScalingWindow]:
    """Return a page of the server's default windows, then those of namespaces, then those of topics."""
    found = [
        (scope, schedule, policy.enabled)
        for scope, policy in _read_policies(subject, selector, min(offset + limit, MAX_SCOPES))
        for schedule in dict.fromkeys(policy.schedules)
    ]
    now_ms = milliseconds(database_now())
    return [_describe(*each, now_ms) for each in found[offset : offset + limit]]


def _read_policies(
    subject: Subject, selector: TopicSelector, limit: int
) -> Iterator[tuple[SettingScope | None, AutoScalePolicy]]:
    if not (selector.topic or selector.search):
        yield None, policies.resolve_auto_scale_policy().policy
    for each in scaling_windows.list_scopes(visible_scopes(subject=subject), selector, limit=limit):
        with suppress(*policies.MALFORMED_POLICY_ERRORS):  # One corrupt policy must not hide the others.
            yield (
                each.scope,
                policies.resolve_auto_scale_policy(each.topic_policy, each.namespace_policy).policy,
            )


def _describe(scope: SettingScope | None, schedule: Schedule, is_enabled: bool, now_ms: int) -> ScalingWindow:
    last_ms = schedule.last_start_ms(now_ms)
    is_open = last_ms is not None and now_ms < last_ms + schedule.duration_seconds * 1000
    return ScalingWindow(scope, schedule, is_enabled, is_open, last_ms, schedule.next_start_ms(now_ms))


def set_window(*, scope: SettingScope, schedule: Schedule, replaces: str | None = None) -> None:
    """Add a window, in place of any with the same name and of the one whose id is `replaces`.

    Raises TopicNotFound, NamespaceNotFound, ScalingWindowNotFound, MalformedPolicy or PolicyInvalid.
    """
    _replace(scope, replaces, schedule)


def remove_window(*, scope: SettingScope, window_id: str) -> None:
    """Remove a window. After the last one, the scope inherits its windows again.

    Raises TopicNotFound, NamespaceNotFound, ScalingWindowNotFound or PolicyInvalid.
    """
    _replace(scope, window_id, None)


@transaction.atomic
def _replace(scope: SettingScope, old_id: str | None, new: Schedule | None) -> None:
    override = overrides.lock(scope, "auto_scale_policy").own or {}
    schedules = parse_schedules(override.get("schedules", []))
    kept = [each for each in schedules if each.id != old_id]
    if old_id is not None and len(kept) == len(schedules):
        raise ScalingWindowNotFound(scope=scope.path, window_id=old_id[:100])
    if new is not None:
        kept = [*(each for each in kept if each != new and not (new.name and each.name == new.name)), new]
    policies.set_auto_scale_policy(
        scope=scope, override={**override, "schedules": msgspec.to_builtins(kept) or None}
    )
