"""The `reports` commands that read the capacity report."""

from pathlib import Path
from typing import Any, get_args

import click

from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.params import limit_option
from scalable.client import Admin
from scalable.domain.reports.capacity import WEEK_DAYS, Activity
from scalable.domain.reports.capacity_views import MAX_PAGE_SIZE, MEASURES, Grouping, Measure, Ranking
from scalable.wire import rest

optional_scope = click.argument("scope", required=False)
csv_option = click.option(
    "--csv",
    "path",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write all rows to this CSV file instead.",
)


@click.command()
@optional_scope
@csv_option
@limit_option
@with_admin
def outlook(
    invocation: Invocation, admin: Admin, /, scope: str | None, path: Path | None, limit: int | None
) -> None:
    """List what runs out first, and when.

    SCOPE is a tenant, tenant/namespace or tenant/namespace/topic. Nodes, the disk and the write-ahead log
    need a superuser.
    """
    _describe_report(invocation, admin.get_capacity_report(scope))
    if path:
        save_file(invocation, path, admin.export_outlooks(scope))
        return

    def fetch_page(size: int, offset: int) -> list[rest.ResourceOutlook]:
        return admin.list_outlooks(scope, limit=size, offset=offset)

    outlooks = fetch_all(fetch_page, limit, page_size=MAX_PAGE_SIZE)
    columns = ("kind", "owner", "used", "limit", "daysLeft", "summary", "fix")
    invocation.output.rows(outlooks, columns, empty="No storage quota that you may see applies here.")


@click.command()
@optional_scope
@click.option(
    "--by", "group_by", type=click.Choice(get_args(Grouping)), default="topic", help="What a row is."
)
@click.option("--only", "activity", type=click.Choice(get_args(Activity)), help="Only such topics.")
@click.option("--sort", type=click.Choice(MEASURES), default="storageBytes", help="Highest values first.")
@click.option("--rank-by", type=click.Choice(get_args(Ranking)), default="size", help="What to compare.")
@csv_option
@limit_option
@with_admin
def usage(
    invocation: Invocation,
    admin: Admin,
    /,
    scope: str | None,
    group_by: Grouping,
    activity: Activity | None,
    sort: Measure,
    rank_by: Ranking,
    path: Path | None,
    limit: int | None,
) -> None:
    """List who used what in the last week, with the weekly change of the sorted measure.

    SCOPE is a tenant, tenant/namespace or tenant/namespace/topic. For a week, an unused topic had no message
    in or out, and an unread topic none out. JSON output adds each day.
    """
    report = admin.get_capacity_report(scope)
    _describe_report(invocation, report)
    complete_days = sum(day["complete"] for day in report["recordedDays"])
    if activity and complete_days < WEEK_DAYS:
        invocation.output.warn(f"This list needs {WEEK_DAYS} complete days, and has {complete_days} so far.")

    options: dict[str, Any] = {"group_by": group_by, "activity": activity, "sort": sort, "rank_by": rank_by}
    if path:
        save_file(invocation, path, admin.export_usage(scope, **options))
        return

    def fetch_page(size: int, offset: int) -> list[rest.OwnerUsage]:
        return admin.list_usage(scope, limit=size, offset=offset, **options)

    owners = fetch_all(fetch_page, limit, page_size=MAX_PAGE_SIZE)
    if invocation.output.as_json:
        invocation.output.document(owners)
        return

    rows = [_to_row(owner, group_by, sort) for owner in owners]
    columns = [group_by, *MEASURES, "weeklyChange"]
    if group_by == "topic":
        columns.append("activity")
    invocation.output.rows(rows, columns, empty="The report has no such topics.")

    incomplete = [
        row[group_by] for row, owner in zip(rows, owners, strict=True) if owner.get("weekIncomplete")
    ]
    if incomplete:
        invocation.output.note(f"Some traffic in Pulsar went uncounted for: {', '.join(incomplete)}.")


@click.command()
@optional_scope
@csv_option
@limit_option
@with_admin
def consumers(
    invocation: Invocation, admin: Admin, /, scope: str | None, path: Path | None, limit: int | None
) -> None:
    """List each application's consumer-hours in the last week, beside those of a fixed size for its peak.

    SCOPE is a tenant, tenant/namespace or tenant/namespace/topic.
    """
    _describe_report(invocation, admin.get_capacity_report(scope))
    if path:
        save_file(invocation, path, admin.export_consumer_hours(scope))
        return

    def fetch_page(size: int, offset: int) -> list[rest.ConsumerHours]:
        return admin.list_consumer_hours(scope, limit=size, offset=offset)

    applications = fetch_all(fetch_page, limit, page_size=MAX_PAGE_SIZE)
    columns = ("application", "consumerHours", "peakConsumers", "fixedConsumerHours", "savedRatio")
    invocation.output.rows(applications, columns, empty="The report has no recorded consumers.")


def _to_row(owner: rest.OwnerUsage, group_by: Grouping, sort: Measure) -> dict[str, Any]:
    change = owner["weeklyChange"][sort]
    return {
        group_by: owner[group_by] or f"{owner['namespace']} (deleted topics)",
        **owner["week"],
        "weeklyChange": None if change is None else f"{change:+.0%}",
        "activity": owner["activity"],
    }


def _describe_report(invocation: Invocation, report: rest.CapacityReport) -> None:
    if report["stale"]:
        invocation.output.warn(f"The latest report is that of {report['day']}. Check the nightly Spark job.")
    else:
        invocation.output.note(f"Report of {report['day']}. Recorded days: {len(report['recordedDays'])}.")


def save_file(invocation: Invocation, path: Path, content: bytes) -> None:
    path.write_bytes(content)
    invocation.output.done(f"Wrote {path}", path=str(path))
