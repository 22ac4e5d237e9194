"""Copy the recorded usage to Spark's storage, because Spark has no access to the database.

The database keeps a week, so an export also catches up on the nights that were missed.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

from scalable.domain.reports.usage_history import DAY_MS
from scalable.domain.stats import MIN_GAP_MS
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.reports.periods import DayRecord
from scalable.services.reports import periods, usage_history
from spark import usage

T = TypeVar("T")


def export_usage(location: str, *, on_progress: Callable[[], None] = lambda: None) -> None:
    """Export today and the days that are missing, and delete old days. Safe to repeat.

    `on_progress` is called after each page of topics, and may raise an exception to stop the export.
    Raises OSError or a database error.
    """
    now_ms = milliseconds(database_now())

    topics = usage_history.list_topics()
    resources = usage_history.list_resources(topics, now_ms=now_ms)
    usage.write_present(location, topics=topics, resources=resources)

    for day, start_ms in usage_history.list_retained_days(now_ms=now_ms).items():
        exported = usage.read_coverage(location, day)
        if exported is not None and exported.is_over:
            continue

        coverage = usage.Coverage(
            observed_ms=usage_history.read_observed_ms(start_ms=start_ms, now_ms=now_ms),
            # The nodes and the collector need a moment to store the day's last counts.
            is_over=now_ms >= start_ms + DAY_MS + MIN_GAP_MS,
        )
        pages = usage_history.read_topic_pages(start_ms=start_ms, now_ms=now_ms)
        steps = usage_history.list_cluster_steps(start_ms=start_ms)
        usage.write_day(
            location, day, coverage=coverage, topic_pages=_with_progress(pages, on_progress), steps=steps
        )

    usage.delete_old_days(location)
    import_days(location, on_progress=on_progress)


def import_days(location: str, *, on_progress: Callable[[], None] = lambda: None) -> None:
    """Store the exported days that the reports of periods lack, including those of earlier versions."""
    finished_days = periods.list_finished_days()
    for day in usage.list_days(location):
        if day in finished_days:
            continue

        on_progress()
        coverage = usage.read_coverage(location, day)
        topics = usage.read_topics(location, day)
        if coverage is not None and topics is not None:
            periods.store_day(DayRecord(day, coverage.is_over, coverage.is_complete), topics)

    for report in periods.list_uncopied_reports():
        on_progress()
        periods.copy_load(report)
    periods.delete_old_days()


def _with_progress(pages: Iterable[T], on_progress: Callable[[], None]) -> Iterator[T]:
    for page in pages:
        on_progress()
        yield page
