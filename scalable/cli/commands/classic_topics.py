"""The `pulsar classic` commands."""

from collections.abc import Mapping
from typing import Any, get_args

import click

from scalable.cli.invocation import Invocation, fetch_all, with_admin
from scalable.cli.params import NAMESPACE, limit_option, topic_argument
from scalable.client import Admin
from scalable.domain.attached.classic_topics import Sort
from scalable.domain.names import TopicName
from scalable.wire.rest.classic_topics import ClassicTopicSummary

COLUMNS = ("topic", "partitionCount", "msgRateIn", "msgBacklog", "storageSize", "wouldGain", "blockedBy")
PARTITION_COLUMNS = ("index", "msgRateIn", "byteRateIn", "msgRateOut", "msgBacklog", "storageSize")
SUBSCRIPTION_COLUMNS = ("name", "type", "msgBacklog", "msgRateOut", "consumerCount")
CLIENT_COLUMNS = ("subscription", "names", "count", "host", "clientVersion", "blocksMigration")


@click.group()
def classic() -> None:
    """Show the classic (persistent://) topics of attached clusters."""


@classic.command("list")
@click.argument("namespace", type=NAMESPACE, required=False)
@click.option("--search", default="", help="Filter by part of the name.")
@click.option("--sort", type=click.Choice(get_args(Sort)), default="name", help="Figures sort highest first.")
@limit_option
@with_admin
def list_topics(
    invocation: Invocation, admin: Admin, namespace: str | None, search: str, sort: Sort, limit: int | None
) -> None:
    """List classic topics, with the reasons to migrate them and the clients in the way."""
    notices: list[str] = []

    def fetch_page(size: int, offset: int) -> list[ClassicTopicSummary]:
        page = admin.search_classic_topics(
            namespace=namespace,
            search=search,
            sort=sort,
            descending=sort != "name",
            limit=size,
            offset=offset,
        )
        notices[:] = [notice for cluster in page["clusters"] for notice in cluster["notices"]]
        return page["topics"]

    topics = fetch_all(fetch_page, limit)
    rows = topics if invocation.output.as_json else [_row(topic) for topic in topics]
    invocation.output.rows(rows, COLUMNS, empty="No classic topics.")
    for notice in notices:
        invocation.output.warn(notice)


def _row(topic: ClassicTopicSummary) -> Mapping[str, Any]:
    blockers = topic["blockingClients"] or []
    return {
        "topic": f"{topic['namespace']}/{topic['name']}",
        "partitionCount": topic["partitionCount"],
        **(topic["stats"] or {}),
        "wouldGain": " ".join(reason["measurement"] for reason in topic["reasons"] or []) or None,
        "blockedBy": sorted({group["clientVersion"] or "unknown" for group in blockers}),
    }


@classic.command()
@topic_argument
@with_admin
def get(invocation: Invocation, admin: Admin, topic: TopicName) -> None:
    """Show a classic topic's partitions, subscriptions and clients. This makes Pulsar load the topic."""
    details = admin.get_classic_topic(topic)
    output = invocation.output
    if output.as_json:
        output.document(details)
        return

    output.rows(details["partitions"], PARTITION_COLUMNS, empty="No partitions.")
    output.rows(details["subscriptions"], SUBSCRIPTION_COLUMNS, empty="No subscriptions.")
    output.rows(details["clients"], CLIENT_COLUMNS, empty="No connected clients.")

    for reason in details["reasons"] or []:
        output.note(f"{reason['measurement']} {reason['gain']}")
    remedies = {group["clientVersion"]: group["remedy"] for group in details["clients"] if group["remedy"]}
    for version, remedy in remedies.items():
        output.warn(f"A client of {version or 'an unknown library'} blocks a migration. {remedy}")
    if details["isTruncated"]:
        output.warn("Only the first 1,000 rows of each table are shown.")
