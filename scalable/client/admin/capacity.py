"""Admin operations for the capacity report."""

from typing import cast

from scalable.client.admin.http import Json, RestClient, page_items
from scalable.domain.names import TopicName
from scalable.wire import rest

CAPACITY_ROOT = "/admin/v2/scalable-capacity"


class CapacityAdmin(RestClient):
    """Capacity report methods of `Admin`. They cover the topics that the caller can look up."""

    def get_capacity_report(self, scope: TopicName | str | None = None) -> rest.CapacityReport:
        """Return the latest report's days and total usage. `start_job("daily_report")` creates a report.

        Args:
            scope: Include only this `tenant`, `tenant/namespace` or `tenant/namespace/topic`.

        Raises:
            CapacityReportNotFound: There is no report yet.
        """
        return cast("rest.CapacityReport", self._object("GET", CAPACITY_ROOT, params=_select(scope)))

    def list_outlooks(
        self, scope: TopicName | str | None = None, *, limit: int = 100, offset: int = 0
    ) -> list[rest.ResourceOutlook]:
        """Return when each resource runs out, most urgent first. Those of the cluster need a superuser.

        Args:
            scope: Include only the quotas in and around this tenant, namespace or topic.
            limit: The page size, at most 100.
            offset: The number of resources to skip.

        Raises:
            CapacityReportNotFound: There is no report yet.
        """
        params = {**_select(scope), "limit": limit, "offset": offset}
        return page_items(self._json("GET", f"{CAPACITY_ROOT}/outlooks", params=params), "outlooks")

    def export_outlooks(self, scope: TopicName | str | None = None) -> bytes:
        """Return all of `list_outlooks` as a CSV file.

        Raises:
            CapacityReportNotFound: There is no report yet.
        """
        return self._download(f"{CAPACITY_ROOT}/outlooks.csv", params=_select(scope)).content

    def list_usage(
        self,
        scope: TopicName | str | None = None,
        *,
        group_by: rest.Grouping = "topic",
        activity: rest.Activity | None = None,
        sort: rest.Measure = "storageBytes",
        rank_by: rest.Ranking = "size",
        limit: int = 100,
        offset: int = 0,
    ) -> list[rest.OwnerUsage]:
        """Return the last week's usage, its weekly change and its days.

        Args:
            scope: Include only this `tenant`, `tenant/namespace` or `tenant/namespace/topic`.
            group_by: Whether a row is a tenant, a namespace or a topic.
            activity: Include only the topics that were `unused` for a week, or written but `unread`.
            sort: The measure whose highest values come first.
            rank_by: With `growth`, sort by the measure's increase over the week before.
            limit: The page size, at most 100.
            offset: The number of rows to skip.

        Raises:
            CapacityReportNotFound: There is no report yet.
        """
        params = {**_select_usage(scope, group_by, activity, sort, rank_by), "limit": limit, "offset": offset}
        return page_items(self._json("GET", f"{CAPACITY_ROOT}/usage", params=params), "usage")

    def export_usage(
        self,
        scope: TopicName | str | None = None,
        *,
        group_by: rest.Grouping = "topic",
        activity: rest.Activity | None = None,
        sort: rest.Measure = "storageBytes",
        rank_by: rest.Ranking = "size",
    ) -> bytes:
        """Return all of `list_usage`, without the days, as a CSV file.

        Raises:
            CapacityReportNotFound: There is no report yet.
        """
        params = _select_usage(scope, group_by, activity, sort, rank_by)
        return self._download(f"{CAPACITY_ROOT}/usage.csv", params=params).content

    def get_period_report(
        self,
        period: str = "last-month",
        scope: TopicName | str | None = None,
        *,
        group_by: rest.Grouping = "topic",
        property_key: str = "",
        sort: rest.PeriodMeasure = "bytesIn",
        limit: int = 100,
        offset: int = 0,
    ) -> rest.PeriodReport:
        """Return the usage and load of a period, including deleted topics, and the days that it lacks.

        Args:
            period: `last-month`, `this-month`, a month like `2027-01`, a day, or `FIRST_DAY..LAST_DAY`.
            scope: Include only this `tenant`, `tenant/namespace` or `tenant/namespace/topic`.
            group_by: Whether a group is a tenant, a namespace or a topic.
            property_key: Group by the value of this property instead.
            sort: The measure whose highest values come first.
            limit: The page size, at most 1,000.
            offset: The number of groups to skip.
        """
        params = {
            **_select_period(period, scope, group_by, property_key, sort),
            "limit": limit,
            "offset": offset,
        }
        return cast("rest.PeriodReport", self._object("GET", f"{CAPACITY_ROOT}/period", params=params))

    def export_period_report(
        self,
        period: str = "last-month",
        scope: TopicName | str | None = None,
        *,
        group_by: rest.Grouping = "topic",
        property_key: str = "",
        sort: rest.PeriodMeasure = "bytesIn",
    ) -> bytes:
        """Return all groups of `get_period_report` as a CSV file."""
        params = _select_period(period, scope, group_by, property_key, sort)
        return self._download(f"{CAPACITY_ROOT}/period.csv", params=params).content

    def list_consumer_hours(
        self, scope: TopicName | str | None = None, *, limit: int = 100, offset: int = 0
    ) -> list[rest.ConsumerHours]:
        """Return each application's consumer-hours in the last week, beside those of a fixed size.

        Args:
            scope: Include only this `tenant`, `tenant/namespace` or `tenant/namespace/topic`.
            limit: The page size, at most 100.
            offset: The number of rows to skip.

        Raises:
            CapacityReportNotFound: There is no report yet.
        """
        params = {**_select(scope), "limit": limit, "offset": offset}
        return page_items(self._json("GET", f"{CAPACITY_ROOT}/consumers", params=params), "applications")

    def export_consumer_hours(self, scope: TopicName | str | None = None) -> bytes:
        """Return all of `list_consumer_hours` as a CSV file.

        Raises:
            CapacityReportNotFound: There is no report yet.
        """
        return self._download(f"{CAPACITY_ROOT}/consumers.csv", params=_select(scope)).content


def _select(scope: TopicName | str | None) -> Json:
    """Return the filter for a `tenant`, a `tenant/namespace` or a topic."""
    path = str(scope or "")
    if "/" not in path:
        return {"tenant": path}
    if path.count("/") == 1:
        return {"namespace": path}
    return {"topic": path}


def _select_usage(
    scope: TopicName | str | None,
    group_by: rest.Grouping,
    activity: rest.Activity | None,
    sort: rest.Measure,
    rank_by: rest.Ranking,
) -> Json:
    params = {**_select(scope), "groupBy": group_by, "sort": sort, "rankBy": rank_by}
    return {**params, "activity": activity} if activity else params


def _select_period(
    period: str,
    scope: TopicName | str | None,
    group_by: rest.Grouping,
    property_key: str,
    sort: rest.PeriodMeasure,
) -> Json:
    return {**_select(scope), "period": period, "groupBy": group_by, "property": property_key, "sort": sort}
