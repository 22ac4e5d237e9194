"""Admin operations that simulate policies and search scaling activity across topics."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from scalable.client.admin.http import Json, RestClient, decode_body, page_items, topic_path
from scalable.domain.autoscale.decision import DecisionKind
from scalable.domain.names import TopicName
from scalable.domain.operations import OperationStatus
from scalable.wire import rest


class AutoscaleAdmin(RestClient):
    """Simulation and activity methods of `Admin`."""

    def simulate_policy(
        self, topic: TopicName | str, override: Mapping[str, Any], *, window_seconds: int = 3_600
    ) -> rest.Simulation | None:
        """Compare a topic's policy with another on its recorded load. Nothing is changed.

        Args:
            topic: The topic name.
            override: The policy override to try in place of the topic's own.
            window_seconds: How far to look back, from 2 minutes to 7 days.

        Returns:
            The results of both policies, or `None` if no load was recorded in the window.

        Raises:
            MalformedPolicy: A policy field cannot be parsed.
            PolicyInvalid: The policy's values are out of range or inconsistent.
            InvalidParameter: The window is out of range, or takes too long to simulate.
        """
        path, params = topic_path(topic, "autoScalePolicy", "simulate"), {"windowSeconds": window_seconds}
        response = self._call("POST", path, params=params, json=dict(override))
        result: rest.Simulation | None = decode_body(response) if response.content else None
        return result

    def search_decisions(
        self,
        namespace: str | None = None,
        *,
        search: str = "",
        kind: DecisionKind | None = None,
        latest: bool = False,
        from_ms: int = 0,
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
            limit: The page size.
            offset: The number of results to skip.
        """
        params: Json = {"namespace": namespace or "", "search": search, "limit": limit, "offset": offset}
        params |= {"latest": str(latest).lower(), "fromMs": from_ms}
        if kind:
            params["kind"] = kind
        return page_items(self._json("GET", "/admin/v2/scalable-decisions", params=params), "decisions")

    def search_operations(
        self,
        namespace: str | None = None,
        *,
        search: str = "",
        status: OperationStatus | None = None,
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
