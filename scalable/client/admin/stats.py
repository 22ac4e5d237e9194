"""Admin operations for stats summaries and their history."""

from collections.abc import Mapping
from typing import Literal, cast

from scalable.client.admin.http import Json, RestClient, time_range_params, topic_path
from scalable.domain.names import TopicName
from scalable.wire import rest

STATS_ROOT = "/admin/v2/scalable-stats"
SUBSCRIPTIONS_ROOT = "/admin/v2/scalable-subscriptions"
APPLICATIONS_ROOT = "/admin/v2/scalable-applications"
WRITERS_ROOT = "/admin/v2/scalable-writers"
SubscriptionSort = Literal["name", "rate", "backlog", "lag"]
ApplicationSort = Literal["name", "topics", "backlog", "lag", "deadLetters"]


class StatsAdmin(RestClient):
    """Stats methods of `Admin`."""

    def get_stats_summary(self, topic: TopicName | str) -> rest.StatsSummary:
        """Return a topic's current rates, size and lag, without the per-segment detail of `get_stats`."""
        return cast("rest.StatsSummary", self._object("GET", topic_path(topic, "stats", "summary")))

    def get_stats_history(
        self,
        topic: TopicName | str,
        *,
        window_seconds: int = 3_600,
        to_ms: int | None = None,
        subscription: str | None = None,
    ) -> rest.StatsHistory:
        """Return a topic's throughput, backlog, storage and segment count over time.

        Args:
            topic: The topic name.
            window_seconds: How far to look back, up to 7 days.
            to_ms: The end of the time range in Unix milliseconds. Defaults to now.
            subscription: The subscription to include. Defaults to the six with the largest backlogs.

        Raises:
            SubscriptionNotFound: The subscription does not exist.
        """
        params = time_range_params(window_seconds, to_ms)
        if subscription is not None:
            params["subscription"] = subscription
        return cast(
            "rest.StatsHistory", self._object("GET", topic_path(topic, "stats", "history"), params=params)
        )

    def list_annotations(
        self, topic: TopicName | str, *, window_seconds: int = 3_600, to_ms: int | None = None
    ) -> rest.Annotations:
        """Return a topic's problems, changes, moves, scaling windows and periods without autoscaling.

        Args:
            topic: The topic name.
            window_seconds: How far to look back, up to 7 days.
            to_ms: The end of the time range in Unix milliseconds. Defaults to now.
        """
        params = time_range_params(window_seconds, to_ms)
        return cast("rest.Annotations", self._object("GET", topic_path(topic, "annotations"), params=params))

    def get_cluster_stats(self, namespace: str | None = None) -> rest.ClusterStats:
        """Return the totals of the topics that the caller can look up.

        Args:
            namespace: Include only this namespace, as `tenant/namespace`.
        """
        return cast(
            "rest.ClusterStats", self._object("GET", STATS_ROOT, params={"namespace": namespace or ""})
        )

    def get_cluster_stats_history(
        self, namespace: str | None = None, *, window_seconds: int = 3_600, to_ms: int | None = None
    ) -> rest.StatsHistory:
        """Return the summed history of the topics that the caller can look up.

        Args:
            namespace: Include only this namespace, as `tenant/namespace`.
            window_seconds: How far to look back, up to 7 days.
            to_ms: The end of the time range in Unix milliseconds. Defaults to now.
        """
        params = {"namespace": namespace or "", **time_range_params(window_seconds, to_ms)}
        return cast("rest.StatsHistory", self._object("GET", f"{STATS_ROOT}/history", params=params))

    def search_subscriptions(
        self,
        namespace: str | None = None,
        *,
        search: str = "",
        name: str | None = None,
        properties: Mapping[str, str] | None = None,
        lagging: bool = False,
        without_consumers: bool = False,
        sort: SubscriptionSort = "name",
        descending: bool = False,
        limit: int = 100,
        offset: int = 0,
    ) -> rest.SubscriptionSummaryPage:
        """Search the subscriptions of the topics that the caller can look up.

        Args:
            namespace: Include only this namespace, as `tenant/namespace`.
            search: Include only subscriptions whose name contains this text. A text with a slash is also
                compared with the topic's full name.
            name: Include only subscriptions with exactly this name.
            properties: Include only subscriptions of topics that have all of these properties.
            lagging: Include only subscriptions whose lag has reached its threshold.
            without_consumers: Include only subscriptions that have no consumer and no running job.
            sort: The field to sort by. `rate` is the acknowledgement rate.
            descending: Whether to reverse the order.
            limit: The page size.
            offset: The number of results to skip.
        """
        params: Json = {
            "namespace": namespace or "",
            "search": search,
            "lagging": str(lagging).lower(),
            "sort": sort,
            "descending": str(descending).lower(),
            "limit": limit,
            "offset": offset,
        }
        if name:
            params["name"] = name
        if without_consumers:
            params["withoutConsumers"] = "true"
        if properties:
            params["property"] = [f"{key}={value}" for key, value in properties.items()]

        return cast("rest.SubscriptionSummaryPage", self._object("GET", SUBSCRIPTIONS_ROOT, params=params))

    def list_applications(
        self,
        namespace: str | None = None,
        *,
        search: str = "",
        sort: ApplicationSort = "name",
        descending: bool = False,
        limit: int = 100,
        offset: int = 0,
    ) -> rest.ApplicationPage:
        """Return each subscription name with its totals over the topics that the caller can look up.

        Pass a name to `search_subscriptions` for its subscriptions.

        Args:
            namespace: Include only this namespace, as `tenant/namespace`.
            search: Include only names that contain this text.
            sort: The field to sort by.
            descending: Whether to reverse the order.
            limit: The page size.
            offset: The number of results to skip.
        """
        params = {
            "namespace": namespace or "",
            "search": search,
            "sort": sort,
            "descending": str(descending).lower(),
            "limit": limit,
            "offset": offset,
        }
        return cast("rest.ApplicationPage", self._object("GET", APPLICATIONS_ROOT, params=params))

    def list_writers(
        self,
        topic: TopicName | str | None = None,
        *,
        namespace: str | None = None,
        search: str = "",
        role: str = "",
        application: str = "",
        limit: int = 100,
        offset: int = 0,
    ) -> rest.WriterPage:
        """Return the roles that have written in the last 30 days to topics that the caller can look up.

        Args:
            topic: Include only this topic.
            namespace: Include only this namespace, as `tenant/namespace`.
            search: Include only topics whose name contains this text.
            role: Include only this role.
            application: Include only the roles of the subscriptions with this name. The first three
                arguments then choose those subscriptions, instead of the written topics.
            limit: The page size.
            offset: The number of results to skip.
        """
        params = {
            "topic": str(topic or ""),
            "namespace": namespace or "",
            "search": search,
            "role": role,
            "application": application,
            "limit": limit,
            "offset": offset,
        }
        return cast("rest.WriterPage", self._object("GET", WRITERS_ROOT, params=params))
