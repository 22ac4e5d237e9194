"""The scaling windows of topics and namespaces, which are the schedules of their autoscale policies."""

from scalable.api.rest.common import TOPIC, CreateOnlyQuery, FilterText, TopicSelectorQuery
from scalable.api.rest.router import Router
from scalable.domain.access import Permission, Subject
from scalable.domain.autoscale.cron import name_sunday
from scalable.domain.autoscale.schedules import Schedule
from scalable.domain.errors import (
    AlreadyExists,
    MalformedPolicy,
    PolicyInvalid,
    ScalingWindowEnded,
    ScalingWindowNotFound,
    SubscriptionNotFound,
    TopicNotFound,
)
from scalable.domain.names import SettingScope
from scalable.services import scaling_windows
from scalable.services.scaling_windows import ScalingWindow
from scalable.wire import rest

api = Router("Autoscaler")

MAX_CAPPED_TOPICS = 100


@api.get("admin/v2/scalable-windows", Permission.AUTHENTICATED)
def list_scaling_windows(query: TopicSelectorQuery, subject: Subject) -> rest.ScalingWindowPage:
    """List the scaling windows of the caller's namespaces and topics."""
    windows = scaling_windows.list_windows(
        subject=subject, selector=query.to_selector(), limit=query.fetch_limit, offset=query.offset
    )
    return {"windows": query.page(windows, _serialize_window), "nextOffset": query.next_offset(windows)}


def _serialize_window(window: ScalingWindow) -> rest.ScalingWindow:
    schedule = window.schedule
    return {
        "id": schedule.id,
        "scope": window.scope.path if window.scope else None,
        "name": schedule.name,
        "cron": name_sunday(schedule.cron) or None,
        "startsAt": schedule.starts_at or None,
        "timeZone": schedule.time_zone,
        "durationSeconds": schedule.duration_seconds,
        "minSegments": schedule.min_segments,
        "minConsumers": dict(schedule.min_consumers),
        "description": schedule.explain(),
        "enabled": window.is_enabled,
        "open": window.is_open,
        "ended": window.has_ended,
        "lastOpeningMs": window.last_start_ms,
        "nextOpeningMs": window.next_start_ms,
        "warnings": window.warnings,
    }


class SetWindowQuery(CreateOnlyQuery):
    """`replaces` is the id of a window to remove in the same step.

    With `replaces` or `createOnly`, the request fails if another window has the name.
    `preview` changes nothing, and says where the window would do less than it asks for.
    """

    replaces: FilterText | None = None
    preview: bool = False


@api.post(
    f"{TOPIC}/scalingWindows",
    Permission.ADMIN,
    errors=[
        TopicNotFound,
        ScalingWindowNotFound,
        ScalingWindowEnded,
        AlreadyExists,
        MalformedPolicy,
        PolicyInvalid,
        SubscriptionNotFound,
    ],
    audit="topic.policy",
    names_old_value=True,
    attached=True,
    namespace_too=True,
)
def set_scaling_window(
    scope: SettingScope, query: SetWindowQuery, body: Schedule
) -> rest.ScalingWindowPreview | None:
    """Add a scaling window to a topic, or replace the one with the same name."""
    if not query.preview:
        scaling_windows.set_window(
            scope=scope, schedule=body, replaces=query.replaces, create_only=query.create_only
        )
        return None

    capped = scaling_windows.find_capped_topics(scope=scope, schedule=body)
    return {
        "cappedTopics": [
            {"topic": topic.path, "maxSegments": maximum} for topic, maximum in capped[:MAX_CAPPED_TOPICS]
        ],
        "total": len(capped),
        "warnings": scaling_windows.explain_window(scope=scope, schedule=body),
    }


@api.delete(
    f"{TOPIC}/scalingWindows/<str:window_id>",
    Permission.ADMIN,
    errors=[TopicNotFound, ScalingWindowNotFound, PolicyInvalid],
    audit="topic.policy",
    names_old_value=True,
    attached=True,
    namespace_too=True,
)
def remove_scaling_window(scope: SettingScope, window_id: str) -> None:
    """Remove a scaling window from a topic."""
    scaling_windows.remove_window(scope=scope, window_id=window_id)
