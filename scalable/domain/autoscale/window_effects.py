"""Say why a scaling window does less than it asks for."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from scalable.domain.autoscale.policy import AutoScalePolicy
from scalable.domain.autoscale.schedules import Schedule
from scalable.domain.errors import MalformedPolicy
from scalable.domain.suggestions import ConsumerLimits

MAX_NAMED_TOPICS = 5


def require_minimum(schedule: Schedule) -> None:
    """Raise MalformedPolicy for a window that no other setting could give an effect."""
    if schedule.min_segments == 1 and not schedule.min_consumers:
        problem = (
            f"the window {schedule.label!r} would have no effect, because every topic has a segment."
            " Ask for more segments or for consumers, or remove the window"
        )
        raise MalformedPolicy(field="minSegments", value="1", problem=problem)


def explain_segments(schedule: Schedule, policy: AutoScalePolicy, *, is_inherited: bool) -> Iterator[str]:
    """`policy` is that of the window's scope. If topics inherit the window, they can override the policy."""
    exception = ", unless a topic's own policy differs" if is_inherited else ""

    if schedule.min_segments == 1:
        if not schedule.min_consumers:
            yield "The window has no effect, because it asks for one segment and for no consumers."
    elif not policy.enabled:
        yield f"The window adds no segments, because autoscaling is off{exception}."
    elif schedule.min_segments <= policy.min_segments:
        yield f"The window adds no segments, because minSegments is always {policy.min_segments}{exception}."
    elif schedule.min_segments > policy.max_segments:
        yield f"The window asks for more segments than maxSegments, which is {policy.max_segments}."


def explain_consumers(schedule: Schedule, limits: Mapping[str, Collection[ConsumerLimits]]) -> Iterator[str]:
    """`limits` has those of the subscriptions in the window's scope, by name. Each topic can have its own."""
    for name, count in sorted(schedule.min_consumers.items()):
        all_limits = limits.get(name, ())
        caps = [own.maximum for own in all_limits if own.maximum is not None and own.maximum < count]

        if not all_limits:
            yield f"The window starts no consumers of {name}, because no subscription has that name."
        elif caps:
            where = "" if len(set(caps)) == 1 and len(caps) == len(all_limits) else " on some topics"
            yield f"The window asks for {count} consumers of {name}, but maxConsumers is {min(caps)}{where}."
        elif count <= (usual := min(own.minimum for own in all_limits)):
            yield f"The window adds no consumers of {name}, because minConsumers is always at least {usual}."


def explain_skipped(schedule: Schedule, overrides: Mapping[str, Mapping[str, Any]]) -> Iterator[str]:
    """Name the topics that a namespace's window leaves out, given their own policies."""
    replacing = {name for name, own in overrides.items() if schedule.cron and "schedules" in own}
    yield from _name_topics(replacing, "These topics have their own recurring windows instead")

    if schedule.min_segments > 1:
        disabled = {name for name, own in overrides.items() if own.get("enabled") is False}
        yield from _name_topics(disabled, "These topics get no segments, because their autoscaling is off")


def explain_capped(schedule: Schedule, overrides: Mapping[str, Mapping[str, Any]]) -> Iterator[str]:
    """Name the topics that inherit a namespace's window, but whose own maximum is lower."""
    capped = []
    for name, own in overrides.items():
        maximum = own.get("maxSegments")
        is_inherited = not (schedule.cron and "schedules" in own)
        if is_inherited and isinstance(maximum, int) and maximum < schedule.min_segments:
            capped.append(name)
    yield from _name_topics(capped, "These topics have a lower maximum")


def _name_topics(topics: Collection[str], reason: str) -> Iterator[str]:
    if topics:
        named = ", ".join(sorted(topics)[:MAX_NAMED_TOPICS])
        others = f" and {len(topics) - MAX_NAMED_TOPICS} more" if len(topics) > MAX_NAMED_TOPICS else ""
        yield f"{reason}: {named}{others}."
