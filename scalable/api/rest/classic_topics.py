"""Show the classic topics of attached Pulsar clusters."""

from dataclasses import replace
from typing import Annotated

from msgspec import Meta

from scalable.api.rest.common import NamespaceText, PageQuery
from scalable.api.rest.router import Router
from scalable.domain.access import Level, Permission, Subject
from scalable.domain.attached.classic_topics import (
    ClassicTopic,
    ClientGroup,
    Figures,
    Reason,
    Sort,
    Subscription,
    add_figures,
    group_clients,
    list_subscriptions,
)
from scalable.domain.attached.topics import split_tenant
from scalable.domain.diagnosis.attached import describe_strays
from scalable.domain.diagnosis.problems import Resource
from scalable.domain.errors import (
    ClassicTopicNotFound,
    CredentialUnreadable,
    PulsarRefused,
    PulsarUnavailable,
)
from scalable.domain.migration import PERSISTENT_SCHEME
from scalable.domain.names import NamespaceName, TopicName
from scalable.metadata.classic_topics import ClusterSummary
from scalable.services.attached import classic_topics
from scalable.wire import rest

api = Router("Attached Pulsar clusters")

CLASSIC_TOPICS = "admin/v2/scalable-classic-topics"
MAX_DETAILS = 1_000


class SearchClassicTopicsQuery(PageQuery):
    """`search` matches part of the name, ignoring case. With a slash, it matches `tenant/namespace/topic`."""

    namespace: NamespaceText = ""
    search: Annotated[str, Meta(max_length=255, pattern=r"^[^\x00]*$")] = ""
    sort: Sort = "name"
    descending: bool = False


@api.get(CLASSIC_TOPICS, Permission.AUTHENTICATED)
def search_classic_topics(query: SearchClassicTopicsQuery, subject: Subject) -> rest.ClassicTopicPage:
    """Search the classic topics in the attached namespaces that the caller can look up."""
    page = classic_topics.search_topics(
        subject=subject,
        namespace=NamespaceName.parse(query.namespace) if query.namespace else None,
        search=query.search.removeprefix(PERSISTENT_SCHEME),
        sort=query.sort,
        descending=query.descending,
        limit=query.fetch_limit,
        offset=query.offset,
    )
    return {
        "topics": query.page(page.topics, _serialize_topic),
        "nextOffset": query.next_offset(page.topics),
        "total": page.total,
        "clusters": [_serialize_totals(summary, with_error=subject.superuser) for summary in page.clusters],
    }


@api.get(
    f"{CLASSIC_TOPICS}/<str:tenant>/<str:namespace>/<str:topic>",
    Permission.LOOKUP,
    level=Level.NAMESPACE,
    errors=[ClassicTopicNotFound, CredentialUnreadable, PulsarRefused, PulsarUnavailable],
    attached=True,
)
def get_classic_topic(topic: TopicName) -> rest.ClassicTopicDetails:
    """Read a classic topic's partitions, subscriptions and clients from Pulsar, which loads the topic."""
    found, partitions = classic_topics.read_topic(topic)
    subscriptions = list_subscriptions(partitions)
    clients = group_clients(partitions)

    # If some must go, the busiest partitions stay.
    by_rate = sorted(partitions, key=lambda index: -partitions[index].msg_rate_in)
    indexes = sorted(by_rate[:MAX_DETAILS])

    _, remote_tenant = split_tenant(topic.tenant)
    return {
        **_serialize_topic(found),
        "remoteName": PERSISTENT_SCHEME + replace(topic, tenant=remote_tenant).path,
        "partitions": [
            {"index": index, **_serialize_figures(add_figures([partitions[index]]))} for index in indexes
        ],
        "subscriptions": [_serialize_subscription(each) for each in subscriptions[:MAX_DETAILS]],
        "clients": [_serialize_clients(group) for group in clients[:MAX_DETAILS]],
        "isTruncated": max(len(partitions), len(subscriptions), len(clients)) > MAX_DETAILS,
    }


def _serialize_topic(topic: ClassicTopic) -> rest.ClassicTopicSummary:
    known = topic.assessment
    return {
        "namespace": f"{topic.name.tenant}/{topic.name.namespace}",
        "name": topic.name.name,
        "partitionCount": topic.partition_count,
        "stats": _serialize_figures(known.figures) if known else None,
        "reasons": [_serialize_reason(reason) for reason in known.reasons] if known else None,
        "blockingClients": [_serialize_clients(group) for group in known.blockers] if known else None,
        "blockingClientCount": known.blocker_count if known else None,
        "loss": _serialize_loss(topic) if topic.strays else None,
    }


def _serialize_loss(topic: ClassicTopic) -> rest.ClassicLoss:
    finding = describe_strays(
        Resource(topic.name.tenant, topic.name.namespace, topic.name.name), topic.strays
    )
    return {"summary": finding.summary, "fix": finding.fix}


def _serialize_figures(figures: Figures) -> rest.ClassicFigures:
    return {
        "msgRateIn": figures.msg_rate_in,
        "byteRateIn": figures.byte_rate_in,
        "msgRateOut": figures.msg_rate_out,
        "msgBacklog": figures.msg_backlog,
        "storageSize": figures.storage_size,
    }


def _serialize_reason(reason: Reason) -> rest.ReasonToMigrate:
    return {"kind": reason.kind, "measurement": reason.measurement, "gain": reason.gain}


def _serialize_clients(group: ClientGroup) -> rest.ClassicClients:
    library = group.library
    return {
        "subscription": group.subscription,
        "host": group.host,
        "clientVersion": group.version,
        "language": library.language,
        "count": group.count,
        "names": group.names,
        "blocksMigration": group.blocks_migration,
        "hasV5Client": library.has_v5_client,
        "remedy": library.remedy if group.blocks_migration else None,
    }


def _serialize_subscription(subscription: Subscription) -> rest.ClassicSubscription:
    return {
        "name": subscription.name,
        "type": subscription.type,
        "msgBacklog": subscription.msg_backlog,
        "msgRateOut": subscription.msg_rate_out,
        "consumerCount": subscription.consumer_count,
    }


def _serialize_totals(summary: ClusterSummary, *, with_error: bool) -> rest.ClassicTotals:
    omitted_count = summary.excess_topics + summary.invalid_topics
    return {
        "cluster": summary.cluster,
        "topics": summary.topics + omitted_count,
        "omittedTopics": omitted_count,
        "unknownTopics": summary.unknown_topics + omitted_count,
        "msgRateIn": summary.msg_rate_in,
        "msgBacklog": summary.msg_backlog,
        "reachable": summary.is_reachable,
        "notices": classic_topics.list_notices(summary, with_error=with_error),
    }
