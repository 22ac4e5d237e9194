"""Admin operations for simulations, scaling windows and the scaling activity across topics."""

from collections.abc import Mapping
from typing import Any, cast

from scalable.client.admin.http import (
    Json,
    RestClient,
    decode_body,
    page_items,
    scope_path,
    time_range_params,
    topic_path,
)
from scalable.domain.names import SettingScope, TopicName
from scalable.wire import rest


class AutoscaleAdmin(RestClient):
    """Simulation, scaling window and activity methods of `Admin`."""

    def simulate_policy(
        self,
        topic: TopicName | str,
        override: Mapping[str, Any],
        *,
        window_seconds: int = 3_600,
        to_ms: int | None = None,
    ) -> rest.Simulation | None:
        """Compare a topic's policy with another on its recorded load. Nothing is changed.

        Args:
            topic: The topic name.
            override: The policy override to try in place of the topic's own.
            window_seconds: How far to look back, from 2 minutes to 7 days.
            to_ms: The end of the time range in Unix milliseconds. Defaults to now.

        Returns:
            The results of both policies, or `None` if no load was recorded in the window.

        Raises:
            MalformedPolicy: A policy field cannot be parsed.
            PolicyInvalid: The policy's values are out of range or inconsistent.
            InvalidParameter: The window is out of range, or takes too long to simulate.
        """
        path = topic_path(topic, "autoScalePolicy", "simulate")
        params = time_range_params(window_seconds, to_ms)
        response = self._call("POST", path, params=params, json=dict(override))
        result: rest.Simulation | None = decode_body(response) if response.content else None
        return result

    def list_scaling_windows(
        self,
        namespace: str | None = None,
        *,
        topic: TopicName | str | None = None,
        limit: int = 100,
        offset: int = 0,
    ) -> list[rest.ScalingWindow]:
        """Return the scaling windows that the caller can look up, with their last and next opening.

        Args:
            namespace: Include only this namespace and its topics, as `tenant/namespace`.
            topic: Include only this topic's own windows.
            limit: The page size.
            offset: The number of results to skip.
        """
        params = {"namespace": namespace or "", "topic": str(topic or ""), "limit": limit, "offset": offset}
        return page_items(self._json("GET", "/admin/v2/scalable-windows", params=params), "windows")

    def set_scaling_window(
        self,
        scope: SettingScope | str,
        name: str,
        *,
        cron: str | None = None,
        starts_at: str | None = None,
        duration_seconds: int,
        min_segments: int = 1,
        min_consumers: Mapping[str, int] | None = None,
        time_zone: str = "UTC",
        replaces: str | None = None,
        preview: bool = False,
    ) -> rest.ScalingWindowPreview | None:
        """Add a scaling window, or replace the one with this name. Pass either `cron` or `starts_at`.

        A topic's recurring windows hide those of its namespace. One-time windows apply in addition.

        Args:
            scope: The topic or a `NamespaceName`.
            name: The window's name.
            cron: When a recurring window opens, such as `45 7 * * MON-FRI`.
            starts_at: When a one-time window opens, as a local time such as `2027-11-26T08:00`.
            duration_seconds: How long it stays open.
            min_segments: The minimum segment count while it is open.
            min_consumers: The fewest consumers to suggest while it is open, by subscription.
            time_zone: The IANA time zone of `cron` or `starts_at`.
            replaces: The id of a window to remove in the same step.
            preview: Change nothing, and return where the window would do less than it asks for.

        Raises:
            MalformedBody: The cron expression, date, time zone or duration is invalid.
            MalformedPolicy: The window asks for nothing, or the scope already has 20 windows of this kind
                that have not ended.
            PolicyInvalid: `min_segments` is above the policy's `maxSegments`.
            ScalingWindowEnded: The one-time window lies in the past.
            ScalingWindowNotFound: No window has the id `replaces`.
            SubscriptionNotFound: The topic lacks a subscription of `min_consumers`.
        """
        opening = {"cron": cron, "startsAt": starts_at}
        body = {
            "name": name,
            **{field: value for field, value in opening.items() if value is not None},
            "timeZone": time_zone,
            "durationSeconds": duration_seconds,
            "minSegments": min_segments,
            **({"minConsumers": dict(min_consumers)} if min_consumers else {}),
        }

        params = {} if replaces is None else {"replaces": replaces}
        if preview:
            params["preview"] = "true"

        response = self._call("POST", scope_path(scope, "scalingWindows"), params=params, json=body)
        return cast("rest.ScalingWindowPreview", decode_body(response)) if preview else None

    def remove_scaling_window(self, scope: SettingScope | str, window_id: str) -> None:
        """Remove a window, given its id from `list_scaling_windows`. Raises ScalingWindowNotFound."""
        self._call("DELETE", scope_path(scope, "scalingWindows", window_id))

    def search_decisions(
        self,
        namespace: str | None = None,
        *,
        search: str = "",
        kind: rest.DecisionKind | None = None,
        latest: bool = False,
        from_ms: int = 0,
        to_ms: int | None = None,
        limit: int = 100,
        offset: int = 0,
    ) -> list[rest.TopicDecision]:
        """Return the autoscale decisions of the topics that the caller can look up, newest first.

        Args:
            namespace: Include only this namespace, as `tenant/namespace`.
            search: Include only topics whose name contains this text.
            kind: Include only decisions of this kind.
            latest: Consider only each topic's latest decision. With `BLOCKED`, this lists the blocked topics.
            from_ms: The earliest time to include, in Unix milliseconds.
            to_ms: The latest time to include.
            limit: The page size.
            offset: The number of results to skip.
        """
        params: Json = {"namespace": namespace or "", "search": search, "limit": limit, "offset": offset}
        params |= {"latest": str(latest).lower(), "fromMs": from_ms}
        if to_ms is not None:
            params["toMs"] = to_ms
        if kind:
            params["kind"] = kind

        return page_items(self._json("GET", "/admin/v2/scalable-decisions", params=params), "decisions")

    def search_operations(
        self,
        namespace: str | None = None,
        *,
        search: str = "",
        status: rest.OperationStatus | None = None,
        limit: int = 100,
        offset: int = 0,
    ) -> list[rest.Operation]:
        """Return the operations of the topics that the caller can look up, newest first.

        Args:
            namespace: Include only this namespace, as `tenant/namespace`.
            search: Include only topics whose name contains this text.
            status: Include only operations with this status.
            limit: The page size.
            offset: The number of results to skip.
        """
        params: Json = {"namespace": namespace or "", "search": search, "limit": limit, "offset": offset}
        if status:
            params["status"] = status
        return page_items(self._json("GET", "/admin/v2/scalable-operations", params=params), "operations")
