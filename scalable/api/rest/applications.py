"""Applications: the subscriptions of one name, summed over the caller's topics."""

from typing import Literal

from scalable.api.rest.common import NamespaceText, PageQuery
from scalable.api.rest.router import Router
from scalable.domain.access import Permission, Subject
from scalable.domain.names import NamespaceName
from scalable.metadata.applications import Application, ApplicationFilter
from scalable.services import applications
from scalable.wire import rest

api = Router("Subscriptions")


class ListApplicationsQuery(PageQuery):
    """`namespace` is `tenant/namespace`. `search` matches part of the name, ignoring case.

    `name` selects one application.
    """

    namespace: NamespaceText = ""
    search: NamespaceText = ""
    name: NamespaceText = ""
    sort: Literal["name", "topics", "backlog", "lag", "deadLetters"] = "name"
    descending: bool = False


@api.get("admin/v2/scalable-applications", Permission.AUTHENTICATED)
def list_applications(query: ListApplicationsQuery, subject: Subject) -> rest.ApplicationPage:
    """List the subscription names of the caller's topics, each with the totals of its subscriptions."""
    records, total = applications.list_applications(
        subject=subject,
        namespace=NamespaceName.parse(query.namespace) if query.namespace else None,
        criteria=ApplicationFilter(query.search, query.sort, query.descending, query.name),
        limit=query.fetch_limit,
        offset=query.offset,
    )
    return {
        "applications": query.page(records, serialize_application),
        "nextOffset": query.next_offset(records),
        "total": total,
    }


def serialize_application(application: Application) -> rest.Application:
    return {
        "name": application.name,
        "topicCount": application.topic_count,
        "namespaceCount": application.namespace_count,
        "consumerCount": application.consumer_count,
        "msgBacklog": application.backlog,
        "msgAckRate": application.ack_rate,
        "lagMs": application.lag_ms,
        "lagExact": application.lag_exact,
        "laggingCount": application.lagging_count,
        "pausedCount": application.paused_count,
        "problemCount": application.problem_count,
        "deadLetters": application.dead_letters,
        "backlogInEntries": application.counts_entries,
        "backlogKnown": application.is_backlog_known,
        "stale": application.is_stale,
    }
