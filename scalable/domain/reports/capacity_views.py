"""How users see a capacity report: the measures that they sort by, and the sentences about each resource."""

from collections.abc import Mapping
from datetime import date, timedelta
from typing import Literal, get_args

from scalable.domain.diagnosis.problems import OUTLOOK_SUBJECT, Finding
from scalable.domain.diagnosis.problems import Resource as ProblemResource
from scalable.domain.reports.capacity import DAYS_FOR_TREND, HORIZON_DAYS, Outlook, Resource, ResourceKind

MAX_PAGE_SIZE = 100
"""Lower than in other lists, because each row comes with its days."""
MAX_AGE_DAYS = 2
"""The nightly job reports on yesterday, so until it has run, the latest report is two days old."""

Measure = Literal["messagesIn", "bytesIn", "messagesOut", "bytesOut", "storageBytes", "segmentHours"]
MEASURES: tuple[Measure, ...] = get_args(Measure)
"""The fields of `Usage`, in their order."""
Grouping = Literal["tenant", "namespace", "topic"]
Ranking = Literal["size", "growth"]

LABELS: Mapping[ResourceKind, str] = {
    "node_cpu": "The nodes' CPU",
    "disk": "The database's disk",
    "wal": "The write-ahead log's budget",
    "commits": "The database's commits",
    "tenant_storage": "The tenant's storage limit",
    "total_storage": "The namespace's storage quota",
    "storage": "The topic's storage quota",
}
_LESS_STORAGE = "To store less, let lagging consumers catch up, or shorten a retention that nobody needs."
REMEDIES: Mapping[ResourceKind, str] = {
    "node_cpu": "Add nodes, or make the busiest producers send larger batches. The limit of several nodes"
    " allows for the loss of one, so it starts to rise with the third.",
    "disk": f"Enlarge the disk. {_LESS_STORAGE}",
    "wal": "Give the database faster storage and raise SCALABLE_WAL_BUDGET_BYTES_PER_SECOND. To write less,"
    " compress the batches, or store the busiest topics' payloads in Pulsar.",
    "tenant_storage": f"Ask a superuser to raise the limit. {_LESS_STORAGE}",
    "total_storage": f"Ask a superuser to raise the quota. {_LESS_STORAGE}",
    "storage": f"Raise the quota. {_LESS_STORAGE}",
}
_HOW_TO_MEASURE: Mapping[ResourceKind, str] = {
    "disk": "Set SCALABLE_DATABASE_BUDGET_BYTES to the disk's size to get a date.",
    "wal": "Set SCALABLE_WAL_BUDGET_BYTES_PER_SECOND to what the database can sustain to get a date.",
    "commits": "PostgreSQL does not report its CPU use. Watch that in the monitoring of its machine.",
}


def is_stale(report_day: date, *, today: date) -> bool:
    """Return whether a nightly report is missing."""
    return (today - report_day).days > MAX_AGE_DAYS


def owner_path(resource: Resource) -> str:
    """Return `tenant/namespace/topic`, or as much of it as a quota has. It is empty for the cluster."""
    return "/".join(filter(None, (resource.tenant, resource.namespace, resource.name)))


def add_days(report_day: date, days: int | None) -> date | None:
    return None if days is None else report_day + timedelta(days=days)


def summarize(outlook: Outlook, report_day: date) -> str:
    """Say in one sentence when a resource runs out, or why that is unknown."""
    label = LABELS[outlook.resource.kind]

    match outlook.verdict:
        case "reached":
            return f"{label} has run out, according to the report of {report_day}."
        case "runs_out":
            basis = "the growth of the last few days" if outlook.is_provisional else "the present growth"
            return f"{label} will run out around {add_days(report_day, outlook.days_left)}, at {basis}."
        case "beyond_horizon":
            return f"{label} will last more than {HORIZON_DAYS} days at the present growth."
        case "no_clear_growth":
            return "The use shows no clear growth."
        case "not_enough_data":
            return f"A trend needs {DAYS_FOR_TREND} complete days, and has {outlook.complete_days} so far."
        case "no_limit":
            return "There is no limit to compare the use with."
        case "not_measured":
            return "The use was not measured."


def advise(outlook: Outlook) -> str | None:
    """Return how to gain room if the resource runs out, or how to get a date if it has no limit."""
    if outlook.days_left is not None:
        return REMEDIES.get(outlook.resource.kind)
    if outlook.verdict == "no_limit":
        return _HOW_TO_MEASURE.get(outlook.resource.kind)
    return None


def describe_outlook(outlook: Outlook, report_day: date) -> Finding:
    """Describe an urgent outlook as a problem."""
    resource = outlook.resource
    owner = ProblemResource(
        resource.tenant or "", resource.namespace or "", resource.name or "", resource.incarnation
    )

    fix = REMEDIES[resource.kind]
    if not resource.tenant:
        fix += " Then update the capacity report, or wait for the nightly one."

    runs_out_on = str(add_days(report_day, outlook.days_left))
    details = {"cause": "runs_out", "resourceKind": resource.kind, "runsOutOn": runs_out_on}
    summary = summarize(outlook, report_day)
    return Finding("capacity", "warning", owner, summary, fix, details, OUTLOOK_SUBJECT + resource.kind)
