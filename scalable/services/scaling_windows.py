"""List and edit the schedules of autoscale policies one at a time."""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from operator import attrgetter
from typing import Any

import msgspec
from django.db import transaction

from scalable.domain.access import Subject
from scalable.domain.autoscale import window_effects
from scalable.domain.autoscale.policy import AutoScalePolicy, read_one_time_schedules
from scalable.domain.autoscale.schedules import Schedule, parse_schedules
from scalable.domain.errors import AlreadyExists, ScalingWindowNotFound, SubscriptionNotFound
from scalable.domain.names import NamespaceName, SettingScope, TopicName
from scalable.metadata import attached, audit, scaling_windows, subscriptions
from scalable.metadata.access import TopicSelector
from scalable.metadata.audit import AuditRecord
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.configuration import overrides
from scalable.services import policies, preconditions
from scalable.services.access.authorization import visible_scopes

MAX_SCOPES = 10_000
MAX_CHANGES = 10_000
POLICY_ACTIONS = ("topic.policy", "namespace.policy")


@dataclass(frozen=True, slots=True)
class ScalingWindow:
    """A schedule and its openings around now. The `scope` of the server's default is None."""

    scope: SettingScope | None
    schedule: Schedule
    is_enabled: bool
    is_open: bool
    has_ended: bool
    last_start_ms: int | None
    next_start_ms: int | None
    warnings: list[str]
    """Why the window does less than it asks for."""


def list_windows(
    *, subject: Subject, selector: TopicSelector, limit: int, offset: int
) -> list[ScalingWindow]:
    """Return a page of the server's default windows, then those of namespaces, then those of topics."""
    schedules = list(_find_schedules(subject, selector, min(offset + limit, MAX_SCOPES)))
    now_ms = milliseconds(database_now())
    windows = [
        _describe(scope, schedule, policy, now_ms)
        for scope, schedule, policy in schedules[offset : offset + limit]
    ]

    namespaces = {window.scope for window in windows if isinstance(window.scope, NamespaceName)}
    exceptions = scaling_windows.list_exceptions(visible_scopes(subject=subject), namespaces)
    for window in windows:
        if isinstance(window.scope, NamespaceName) and not window.has_ended:
            own_policies = exceptions.get(window.scope, {})
            window.warnings.extend(window_effects.explain_skipped(window.schedule, own_policies))
            window.warnings.extend(window_effects.explain_capped(window.schedule, own_policies))

    targets = {str(window.scope) for window in windows if window.scope}
    from_ms = min((window.last_start_ms or now_ms for window in windows), default=now_ms)
    changes = defaultdict(list)
    for change in audit.list_changes(targets, POLICY_ACTIONS, from_ms=max(0, from_ms), limit=MAX_CHANGES):
        changes[change.target].append(change)
    return [
        replace(window, last_start_ms=_find_last_opening(window, changes[str(window.scope)]))
        for window in windows
    ]


def _find_last_opening(window: ScalingWindow, changes: list[AuditRecord]) -> int | None:
    """Return the schedule's last start only if the window existed then. `changes` has the newest first."""
    start_ms = window.last_start_ms
    if start_ms is None or window.scope is None:
        return start_ms if window.is_open else None  # Nothing records since when a default applies.

    for change in changes:
        if change.at_ms > start_ms and not _has_timing(change.before or {}, window.schedule):
            was_added_while_open = change.at_ms < start_ms + window.schedule.duration_seconds * 1000
            return change.at_ms if was_added_while_open else None
    return start_ms


def _has_timing(override: Mapping[str, Any], schedule: Schedule) -> bool:
    """A window keeps its past if only its name or size changes."""
    timing = attrgetter("cron", "starts_at", "time_zone")
    with suppress(*policies.MALFORMED_POLICY_ERRORS):
        return timing(schedule) in map(timing, _read_schedules(override))
    return False


def _find_schedules(
    subject: Subject, selector: TopicSelector, limit: int
) -> Iterator[tuple[SettingScope | None, Schedule, AutoScalePolicy]]:
    """Yield each schedule of each scope, with the scope and its policy."""
    if not (selector.topic or selector.search):
        policy = policies.resolve_auto_scale_policy().policy
        for schedule in dict.fromkeys(policy.all_schedules):
            yield None, schedule, policy

    for record in scaling_windows.list_scopes(visible_scopes(subject=subject), selector, limit=limit):
        with suppress(*policies.MALFORMED_POLICY_ERRORS):  # One corrupt policy must not hide the others.
            policy = policies.resolve_auto_scale_policy(record.topic_policy, record.namespace_policy).policy
            for schedule in dict.fromkeys(_read_schedules(record.own_policy)):
                yield record.scope, schedule, policy


def _read_schedules(override: Mapping[str, Any]) -> tuple[Schedule, ...]:
    return (*parse_schedules(override.get("schedules", ())), *read_one_time_schedules(override))


def _describe(
    scope: SettingScope | None, schedule: Schedule, policy: AutoScalePolicy, now_ms: int
) -> ScalingWindow:
    last_start_ms = schedule.last_start_ms(now_ms)
    has_ended = schedule.has_ended(now_ms)
    return ScalingWindow(
        scope,
        schedule,
        is_enabled=policy.enabled,
        is_open=last_start_ms is not None and now_ms < last_start_ms + schedule.duration_seconds * 1000,
        has_ended=has_ended,
        last_start_ms=last_start_ms,
        next_start_ms=schedule.next_start_ms(now_ms),
        warnings=[] if has_ended else list(_explain(scope, schedule, policy)),
    )


def _explain(scope: SettingScope | None, schedule: Schedule, policy: AutoScalePolicy) -> Iterator[str]:
    """Say why the window does less than it asks for. `policy` is that of the scope."""
    if isinstance(scope, TopicName) and attached.is_scaled_by_pulsar(scope):
        yield "The window adds no segments, because Pulsar scales this topic."
    else:
        yield from window_effects.explain_segments(
            schedule, policy, is_inherited=not isinstance(scope, TopicName)
        )

    if scope is not None and schedule.min_consumers:
        limits = scaling_windows.read_consumer_limits(scope, list(schedule.min_consumers))
        yield from window_effects.explain_consumers(schedule, limits)


def set_window(
    *, scope: SettingScope, schedule: Schedule, replaces: str | None = None, create_only: bool = False
) -> None:
    """Add a window, in place of the one whose id is `replaces`, or else of any with the same name.

    With `replaces` or `create_only`, no other window may have its name.

    Raises TopicNotFound, NamespaceNotFound, ScalingWindowNotFound, ScalingWindowEnded, MalformedPolicy,
    PolicyInvalid, AlreadyExists or SubscriptionNotFound.
    """
    window_effects.require_minimum(schedule)
    if isinstance(scope, TopicName) and schedule.min_consumers:
        incarnation = subscriptions.get_incarnation(scope)
        existing = {record.name for record in subscriptions.list_for_topics([incarnation])}
        if unknown := sorted(schedule.min_consumers.keys() - existing):
            raise SubscriptionNotFound(subscription=unknown[0])

    _replace(scope, replaces, schedule, keeps_others=create_only or replaces is not None)


def explain_window(*, scope: SettingScope, schedule: Schedule) -> list[str]:
    """Say why a new window would do less than it asks for. Raises TopicNotFound or NamespaceNotFound."""
    warnings = list(_explain(scope, schedule, policies.effective_policy(scope=scope).policy))
    if isinstance(scope, NamespaceName):
        exceptions = scaling_windows.list_exceptions(None, [scope])
        warnings += window_effects.explain_skipped(schedule, exceptions.get(scope, {}))
    return warnings


def find_capped_topics(*, scope: SettingScope, schedule: Schedule) -> list[tuple[TopicName, int]]:
    """Return the topics that would inherit a window but have a lower maximum, each with that maximum."""
    overrides.read(scope, "auto_scale_policy")  # Raises TopicNotFound or NamespaceNotFound.
    if not isinstance(scope, NamespaceName):
        return []
    return scaling_windows.list_capped_topics(scope, schedule.min_segments, is_recurring=bool(schedule.cron))


def remove_window(*, scope: SettingScope, window_id: str) -> None:
    """Remove a window. After the last recurring one, the scope inherits those again.

    Raises TopicNotFound, NamespaceNotFound, ScalingWindowNotFound or PolicyInvalid.
    """
    _replace(scope, window_id, None)


@transaction.atomic
def _replace(
    scope: SettingScope, old_id: str | None, new: Schedule | None, *, keeps_others: bool = False
) -> None:
    stored = overrides.lock(scope, "auto_scale_policy")
    override = stored.own or {}
    schedules = _read_schedules(override)

    remaining = [schedule for schedule in schedules if schedule.id != old_id]
    if old_id is not None and len(remaining) == len(schedules):
        _blame_colleague(scope, f"{stored.level}.policy", old_id)
        raise ScalingWindowNotFound(scope=scope.path, window_id=old_id[:100])
    if new is not None:
        others = [old for old in remaining if old != new and not (new.name and old.name == new.name)]
        if keeps_others and len(others) < len(remaining):
            raise AlreadyExists(problem=f"{scope.path} already has the window {new.label}")
        remaining = [*others, new]

    changes = {
        "schedules": msgspec.to_builtins([schedule for schedule in remaining if schedule.cron]) or None,
        "oneTimeSchedules": msgspec.to_builtins([schedule for schedule in remaining if schedule.starts_at]),
    }
    # An empty list turns the inherited schedules off, and a one-time window must not undo that.
    if override.get("schedules") == [] and changes["schedules"] is None:
        del changes["schedules"]
    policies.set_auto_scale_policy(scope=scope, override={**override, **changes})


def _blame_colleague(scope: SettingScope, action: str, window_id: str) -> None:
    """Raise ChangeConflict if the caller has missed the change that ended this id. An edit gives a new id."""
    for event in preconditions.list_unseen(action, scope):
        with suppress(*policies.MALFORMED_POLICY_ERRORS):
            before, after = (_read_schedules(override or {}) for override in (event.before, event.after))
            for schedule in before:
                if schedule.id == window_id:
                    deed = "has edited it" if len(after) >= len(before) else "has removed it"
                    change = f"the scaling window {schedule.label}"
                    raise preconditions.explain(change, event, f"{deed} meanwhile", is_gone=True)
