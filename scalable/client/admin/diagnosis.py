"""Admin operations for problems and their thresholds."""

from __future__ import annotations

from collections.abc import Collection

from scalable.client.admin.http import Json, RestClient, scope_path, topic_path
from scalable.domain.diagnosis import ProblemKind
from scalable.domain.names import SettingScope, TopicName
from scalable.wire import rest


class DiagnosisAdmin(RestClient):
    """Problem and threshold methods of `Admin`."""

    def get_diagnosis(
        self,
        *,
        namespace: str | None = None,
        topic: TopicName | str | None = None,
        kind: ProblemKind | None = None,
        limit: int = 100,
        offset: int = 0,
    ) -> rest.Diagnosis:
        """Return the failed services, and the problems of the topics that the caller can look up.

        Args:
            namespace: Include only the topics of this namespace, as `tenant/namespace`.
            topic: Include only this topic.
            kind: List only problems of this kind.
            limit: The page size.
            offset: The number of problems to skip.
        """
        params: Json = {
            "namespace": namespace or "",
            "topic": str(topic or ""),
            "limit": limit,
            "offset": offset,
        }
        if kind:
            params["kind"] = kind
        return self._result(rest.Diagnosis, "GET", "/admin/v2/scalable-problems", params=params)

    def acknowledge_loss(self, topic: TopicName | str) -> None:
        """End a topic's `loss` problem, if it has one. It returns if a client reports further offsets."""
        self._call("POST", topic_path(topic, "acknowledgeLoss"))

    def get_thresholds(self, scope: SettingScope | str) -> rest.ThresholdSettings:
        """Return the `thresholds` that a topic or a `NamespaceName` sets, and the `effective` ones."""
        return self._result(rest.ThresholdSettings, "GET", scope_path(scope, "thresholds"))

    def set_thresholds(
        self,
        scope: SettingScope | str,
        *,
        lag_seconds: int | None = None,
        blocked_seconds: int | None = None,
        overload_seconds: int | None = None,
        dead_letters: int | None = None,
        quota_percent: int | None = None,
        replication_lag_seconds: int | None = None,
    ) -> None:
        """Change when problems start. An omitted threshold is unchanged, and -1 turns one off.

        Args:
            scope: The topic, or a `NamespaceName` to set the default for each of its topics.
            lag_seconds: The age of a subscription's oldest unacknowledged message.
            blocked_seconds: How long messages have waited behind an open transaction.
            overload_seconds: How long a segment that cannot be split has been overloaded.
            dead_letters: The number of unhandled messages in a dead-letter topic.
            quota_percent: The used share of a storage or backlog quota, up to 100.
            replication_lag_seconds: The age of the oldest message that waits for a peer.

        Raises:
            InvalidParameter: A threshold other than `blocked_seconds` or `overload_seconds` is 0.
        """
        values = {
            "lagSeconds": lag_seconds,
            "blockedSeconds": blocked_seconds,
            "overloadSeconds": overload_seconds,
            "deadLetters": dead_letters,
            "quotaPercent": quota_percent,
            "replicationLagSeconds": replication_lag_seconds,
        }
        body = {name: value for name, value in values.items() if value is not None}
        self._call("POST", scope_path(scope, "thresholds"), json=body)

    def remove_thresholds(self, scope: SettingScope | str, *, only: Collection[str] | None = None) -> None:
        """Make a topic or namespace inherit its thresholds.

        Args:
            scope: The topic or a `NamespaceName`.
            only: The thresholds to remove, by their REST names, such as `lagSeconds`. The default is all.
        """
        if only is None:
            self._call("DELETE", scope_path(scope, "thresholds"))
        else:
            self._call("POST", scope_path(scope, "thresholds"), json=dict.fromkeys(only))
