"""Admin operations for the daily reports."""

from datetime import date
from typing import cast

from scalable.client.admin.http import Json, RestClient, join_path, page_items
from scalable.domain.names import TopicName
from scalable.wire import rest

REPORT_ROOT = "/admin/v2/scalable-reports"


class ReportAdmin(RestClient):
    """Daily report methods of `Admin`. They cover the topics that the caller can look up."""

    def list_daily_reports(
        self, *, namespace: str | None = None, topic: TopicName | str | None = None
    ) -> rest.DailyReports:
        """Return the totals of each stored day. `start_job("daily_report")` creates a report.

        Args:
            namespace: Include only the topics of this namespace, as `tenant/namespace`.
            topic: Include only this topic.
        """
        return cast("rest.DailyReports", self._object("GET", REPORT_ROOT, params=_select(namespace, topic)))

    def get_daily_report(
        self, day: date | str, *, namespace: str | None = None, topic: TopicName | str | None = None
    ) -> rest.DailyReport:
        """Return a day's totals and recommendations.

        Args:
            day: A date, or its `YYYY-MM-DD` form.
            namespace: Include only the topics of this namespace, as `tenant/namespace`.
            topic: Include only this topic.

        Raises:
            ReportNotFound: The day has no report.
        """
        path = f"{REPORT_ROOT}/{join_path(day)}"
        return cast("rest.DailyReport", self._object("GET", path, params=_select(namespace, topic)))

    def list_topic_reports(
        self,
        day: date | str,
        *,
        namespace: str | None = None,
        topic: TopicName | str | None = None,
        sort: rest.Order = "messages",
        limit: int = 100,
        offset: int = 0,
    ) -> list[rest.TopicReport]:
        """Return each topic's load, capacity and busiest keys on a day.

        Args:
            day: A date, or its `YYYY-MM-DD` form.
            namespace: Include only the topics of this namespace, as `tenant/namespace`.
            topic: Include only this topic.
            sort: The measure whose highest values come first.
            limit: The page size, at most 100.
            offset: The number of topics to skip.

        Raises:
            ReportNotFound: The day has no report.
        """
        params = {**_select(namespace, topic), "sort": sort, "limit": limit, "offset": offset}
        return page_items(
            self._json("GET", f"{REPORT_ROOT}/{join_path(day, 'topics')}", params=params), "topics"
        )


def _select(namespace: str | None, topic: TopicName | str | None) -> Json:
    return {"namespace": namespace or "", "topic": str(topic or "")}
