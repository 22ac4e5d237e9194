"""Admin operations for problems, their history, their silences and their thresholds."""

from typing import cast

from scalable.client.admin.http import Json, RestClient, page_items, scope_path, time_range_params, topic_path
from scalable.domain.names import SettingScope, TopicName
from scalable.wire import rest

PROBLEMS = "/admin/v2/scalable-problems"


class DiagnosisAdmin(RestClient):
    """Problem, silence and threshold methods of `Admin`."""

    def get_diagnosis(
        self,
        *,
        namespace: str | None = None,
        topic: TopicName | str | None = None,
        kind: rest.ProblemKind | None = None,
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
        return cast("rest.Diagnosis", self._object("GET", PROBLEMS, params=params))

    def list_ended_problems(
        self,
        *,
        namespace: str | None = None,
        topic: TopicName | str | None = None,
        kind: rest.ProblemKind | None = None,
        subscription: str | None = None,
        window_seconds: int = 3_600,
        to_ms: int | None = None,
        limit: int = 100,
        offset: int = 0,
    ) -> list[rest.EndedProblem]:
        """Return the ended problems that overlap a time range. The one that ended last comes first.

        They are kept for 30 days. Those of services need the `metrics` permission.

        Args:
            namespace: Include only the topics of this namespace, as `tenant/namespace`.
            topic: Include only this topic.
            kind: Include only problems of this kind.
            subscription: Include only the problems of subscriptions with this name.
            window_seconds: How far to look back, up to 30 days.
            to_ms: The end of the time range in Unix milliseconds. Defaults to now.
            limit: The page size.
            offset: The number of problems to skip.
        """
        params: Json = {
            "namespace": namespace or "",
            "topic": str(topic or ""),
            "subscription": subscription or "",
            "limit": limit,
            "offset": offset,
            **time_range_params(window_seconds, to_ms),
        }
        if kind:
            params["kind"] = kind
        return page_items(self._json("GET", f"{PROBLEMS}/history", params=params), "problems")

    def list_changes(
        self,
        *,
        namespace: str | None = None,
        topic: TopicName | str | None = None,
        window_seconds: int = 3_600,
        to_ms: int | None = None,
        max_per_kind: int = 100,
    ) -> rest.Changes:
        """Return the changes of the layouts and settings of the topics that the caller can look up.

        Args:
            namespace: Include only this namespace and its topics, as `tenant/namespace`.
            topic: Include only this topic and its namespace.
            window_seconds: How far to look back, up to 30 days.
            to_ms: The end of the time range in Unix milliseconds. Defaults to now.
            max_per_kind: The number of layout changes, and that of configuration changes, up to 1,000.
        """
        params: Json = {
            "namespace": namespace or "",
            "topic": str(topic or ""),
            "maxPerKind": max_per_kind,
            **time_range_params(window_seconds, to_ms),
        }
        return cast("rest.Changes", self._object("GET", f"{PROBLEMS}/changes", params=params))

    def create_silences(
        self,
        *resources: SettingScope | str,
        kind: rest.ProblemKind,
        seconds: float,
        note: str,
        subscription: str | None = None,
        cause: str | None = None,
        severity: rest.Severity | None = None,
    ) -> list[rest.Silence]:
        """Keep webhooks from reporting some problems. Return one silence for each resource.

        The problems stay visible. A silence replaces only the caller's own shorter ones with the same
        resource and conditions. If a longer one stays in effect, the new silence has a `warning`.

        Args:
            *resources: Up to 100 of `tenant`, `tenant/namespace` and `tenant/namespace/topic`, or `/` for
                the cluster's own problems.
            kind: The kind of the problems.
            seconds: How long the silences last, up to 30 days.
            note: The reason, in up to 500 characters.
            subscription: Cover only the problems of subscriptions with this name.
            cause: Cover only the problems with this `cause` in their details.
            severity: Cover only the problems with this severity.

        Raises:
            Forbidden: The caller lacks `admin` on a resource, or is no superuser and passed `/`.
            TooManySilences: A resource already has 50 silences.
        """
        body = {
            "resources": [str(resource) for resource in resources],
            "kind": kind,
            "seconds": seconds,
            "note": note,
            "subscription": subscription,
            "cause": cause,
            "severity": severity,
        }
        return page_items(self._json("POST", f"{PROBLEMS}/silences", json=body), "silences")

    def list_silences(
        self, resource: SettingScope | str | None = None, *, limit: int = 100, offset: int = 0
    ) -> list[rest.Silence]:
        """Return the silences in effect whose whole resource the caller can look up, newest first.

        Args:
            resource: Include only the silences in and around this tenant, namespace or topic.
            limit: The page size.
            offset: The number of silences to skip.
        """
        params = {"resource": str(resource or ""), "limit": limit, "offset": offset}
        return page_items(self._json("GET", f"{PROBLEMS}/silences", params=params), "silences")

    def end_silence(self, silence_id: int) -> None:
        """End a silence. Webhooks then report the problems that it covered and that are still open.

        Raises:
            SilenceNotFound: The silence has ended, or the caller cannot see it.
        """
        self._call("DELETE", f"{PROBLEMS}/silences/{silence_id:d}")

    def acknowledge_loss(self, topic: TopicName | str) -> None:
        """End a topic's `loss` problem, if it has one. It returns if a client reports further offsets."""
        self._call("POST", topic_path(topic, "acknowledgeLoss"))

    def get_thresholds(self, scope: SettingScope | str) -> rest.ThresholdSettings:
        """Return the `thresholds` that a topic or a `NamespaceName` sets, and the `effective` ones."""
        return cast("rest.ThresholdSettings", self._object("GET", scope_path(scope, "thresholds")))
