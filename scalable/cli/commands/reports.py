"""The `reports` commands."""

from datetime import date
from pathlib import Path
from typing import Literal, get_args

import click

from scalable.cli.commands import capacity, period_report
from scalable.cli.commands.diagnosis.problems import select_topics
from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.params import DAY, REPORT_TARGET, Target, limit_option
from scalable.client import Admin
from scalable.domain.reports.daily import MAX_PAGE_SIZE, Order
from scalable.wire import rest
from scalable.wire.spreadsheets import encode_csv

MEASURES = get_args(Order)
REPLAYED_MEASURES: tuple[Literal["overloadedMinutes", "segmentHours"], ...] = (
    "overloadedMinutes",
    "segmentHours",
)
REASONS = {
    "no_improvement": "no change to its policy helped in the replay",
    "not_reproduced": "the replay does not reproduce what was recorded",
    "time_limit": "the job had no time left to replay it",
}
CSV_COLUMNS = (
    *("topic", "messages", "minutes", "peakRate", "peakLoad", "skew", "overloadedMinutes"),
    *("fewestSegments", "mostSegments", "complete", "unjudgedMinutes", "bytesIn", "bytesOut"),
)

optional_target = click.argument("target", type=REPORT_TARGET, required=False)
day_option = click.option("--day", type=DAY, help="Date of the report. Defaults to the latest.")


@click.group()
def reports() -> None:
    """Read the nightly reports on capacity, usage and load."""


reports.add_command(capacity.outlook)
reports.add_command(capacity.usage)
reports.add_command(period_report.report_period)
reports.add_command(capacity.consumers)


@reports.command("list")
@optional_target
@with_admin
def list_reports(invocation: Invocation, admin: Admin, target: Target | None) -> None:
    """List the totals of each stored day."""
    summaries = admin.list_daily_reports(**select_topics(target))["reports"]
    empty = "No reports. Create one with `jobs daily-report`."
    invocation.output.rows(summaries, ("day", "complete", "topicCount", *MEASURES), empty=empty)

    for report in summaries:
        if report["unreadableFiles"]:
            _warn_if_incomplete(invocation, report)


@reports.command()
@optional_target
@day_option
@click.option("--sort", type=click.Choice(MEASURES), default="messages", help="Highest values first.")
@capacity.csv_option
@limit_option
@with_admin
def topics(
    invocation: Invocation,
    admin: Admin,
    /,
    target: Target | None,
    day: date | None,
    sort: Order,
    path: Path | None,
    limit: int | None,
) -> None:
    """List each topic's load on a day.

    JSON output adds the load over time and the busiest keys.
    """
    report_day = day or _latest_day(admin)
    selection = select_topics(target)

    def fetch_page(size: int, offset: int) -> list[rest.TopicReport]:
        return admin.list_topic_reports(report_day, sort=sort, limit=size, offset=offset, **selection)

    rows = fetch_all(fetch_page, None if path else limit, page_size=MAX_PAGE_SIZE)
    if path:
        cells = ([row.get(column) for column in CSV_COLUMNS] for row in rows)
        capacity.save_file(invocation, path, encode_csv(CSV_COLUMNS, cells))
    else:
        columns = ("topic", *MEASURES, "bytesIn")
        invocation.output.rows(rows, columns, empty=f"No load was recorded on {report_day}.")

    report = admin.get_daily_report(report_day, **selection)
    _warn_if_incomplete(invocation, report)
    if unjudged := report.get("unjudgedMinutes"):
        invocation.output.warn(f"The load leaves out {unjudged} minutes whose split thresholds are unknown.")


@reports.command()
@optional_target
@day_option
@with_admin
def recommendations(invocation: Invocation, admin: Admin, target: Target | None, day: date | None) -> None:
    """List the changes to the present policies that helped in a replay of the last week's load."""
    report = admin.get_daily_report(day or _latest_day(admin), **select_topics(target))
    advice = report["recommendations"]
    rows = advice if invocation.output.as_json else [{**row, **_describe_replay(row)} for row in advice]
    columns = ("topic", "advice", "finding", "changes", "key", "replayed", *REPLAYED_MEASURES)
    invocation.output.rows(rows, columns, empty="No recommendations.")

    if report["replayedFromMs"] is None:
        invocation.output.warn("This report comes from version 0.4, which does not check advice.")
    for skipped in report["withoutAdvice"]:
        reason = REASONS.get(skipped["reason"], skipped["reason"])
        invocation.output.warn(f"{skipped['topic']} has no advice, because {reason}.")
    for topic in report.get("outdatedTopics", ()):
        invocation.output.warn(f"The advice for {topic} is outdated, because its policy has changed.")
    _warn_if_incomplete(invocation, report)


def _describe_replay(recommendation: rest.Recommendation) -> dict[str, str]:
    before = recommendation["before"]
    after = recommendation["after"]
    if not (before and after):
        return {}

    description = {"replayed": f"{recommendation['replayedMinutes'] / 60:.3g} h"}
    for name in REPLAYED_MEASURES:
        description[name] = f"{round(before[name], 1):g} -> {round(after[name], 1):g}"
    return description


def _warn_if_incomplete(invocation: Invocation, report: rest.ReportSummary) -> None:
    if count := report["unreadableFiles"]:
        reason = f"Spark could not read {count} of its history files"
    elif not report["complete"]:
        reason = "the load reporter had not recorded the whole day"
    else:
        return
    invocation.output.warn(f"The report of {report['day']} is incomplete, because {reason}.")


def _latest_day(admin: Admin) -> str:
    stored = admin.list_daily_reports()
    return stored["reports"][-1]["day"] if stored["reports"] else stored["today"]
