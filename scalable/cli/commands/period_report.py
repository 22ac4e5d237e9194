"""The `reports period` command."""

from pathlib import Path
from typing import Any, get_args

import click

from scalable.cli.commands.capacity import csv_option, optional_scope, save_file
from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.params import limit_option
from scalable.client import Admin
from scalable.domain.reports.capacity_views import Grouping
from scalable.domain.reports.periods import PeriodMeasure, describe_days
from scalable.wire import rest

MEASURES = get_args(PeriodMeasure)
PAGE_SIZE = 1_000


@click.command("period")
@click.argument("period")
@optional_scope
@click.option(
    "--by", "group_by", type=click.Choice(get_args(Grouping)), help="What a row is. [default: topic]"
)
@click.option("--by-property", "property_key", metavar="KEY", help="Group by a property, such as owner.")
@click.option("--sort", type=click.Choice(MEASURES), default="bytesIn", help="Highest values first.")
@csv_option
@limit_option
@with_admin
def report_period(
    invocation: Invocation,
    admin: Admin,
    /,
    period: str,
    scope: str | None,
    group_by: Grouping | None,
    property_key: str | None,
    sort: PeriodMeasure,
    path: Path | None,
    limit: int | None,
) -> None:
    """Add up the usage and load of a period, including deleted topics.

    PERIOD is last-month, this-month, a month like 2027-01, a day, or FIRST_DAY..LAST_DAY.
    SCOPE is a tenant, tenant/namespace or tenant/namespace/topic.
    """
    if group_by and property_key is not None:
        raise click.UsageError("Pass either --by or --by-property.")
    if property_key == "":
        raise click.UsageError("--by-property needs the key of a property.")
    grouping = group_by or "topic"
    options: dict[str, Any] = {"group_by": grouping, "property_key": property_key or "", "sort": sort}

    report = admin.get_period_report(period, scope, limit=1, **options)
    _describe_days(invocation, report)
    days = f"{report['firstDay']}..{report['lastDay']}"  # A month can end between two requests.
    if path:
        save_file(invocation, path, admin.export_period_report(days, scope, **options))
        return

    def fetch_page(size: int, offset: int) -> list[rest.PeriodGroup]:
        return admin.get_period_report(days, scope, limit=size, offset=offset, **options)["groups"]

    groups = fetch_all(fetch_page, limit, page_size=PAGE_SIZE)
    if invocation.output.as_json:
        invocation.output.document(
            {name: value for name, value in report.items() if name != "nextOffset"} | {"groups": groups}
        )
        return

    rows = [{**group, "name": _name(group), "incomplete": _list_incomplete(group)} for group in groups]
    invocation.output.rows(rows, ("name", *MEASURES, "incomplete"), empty="No usage was recorded.")


def _describe_days(invocation: Invocation, report: rest.PeriodReport) -> None:
    output = invocation.output
    output.note(f"From {report['firstDay']} to {report['lastDay']}.")

    if days := report["missingDays"]:
        output.warn(f"These days are missing, and do not count: {describe_days(days)}.")
    if days := report["partialDays"]:
        output.warn(f"These days were only partly recorded: {describe_days(days)}.")
    if days := report["daysLackingLoad"]:
        output.warn(f"These days have no complete load report: {describe_days(days)}.")


def _name(group: rest.PeriodGroup) -> str:
    if name := group["topic"] or group["namespace"] or group["tenant"]:
        return f"{name} (deleted)" if group["deleted"] else name
    if not group["propertyKnown"]:
        return "(not recorded)"
    return "(not set)" if group["propertyValue"] is None else group["propertyValue"] or "(empty)"


def _list_incomplete(group: rest.PeriodGroup) -> list[str]:
    parts = {"traffic": group["trafficComplete"], "load": group["loadComplete"]}
    return [part for part, is_complete in parts.items() if not is_complete]
