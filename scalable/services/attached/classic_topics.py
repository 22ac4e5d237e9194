"""Show the classic topics of attached clusters. `classic_listing.py` keeps their list current."""

from dataclasses import replace
from typing import NamedTuple

from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.attached.classic_names import is_partition, is_system_topic
from scalable.domain.attached.classic_topics import MAX_TOPICS, ClassicTopic, Partitions, Sort, assess
from scalable.domain.attached.topics import split_tenant
from scalable.domain.errors import ClassicNameTaken, ClassicTopicNotFound, Forbidden
from scalable.domain.names import NamespaceName, TopicName
from scalable.metadata import classic_topics
from scalable.metadata.classic_topics import ClusterSummary
from scalable.pulsar import classic_topics as calls
from scalable.pulsar.admin import PulsarAdmin
from scalable.services import capabilities
from scalable.services.access import authorization
from scalable.services.attached.attempts import connect

# The list


class TopicPage(NamedTuple):
    """`total` counts the matches of the search. `clusters` does not depend on the search."""

    topics: list[ClassicTopic]
    total: int
    clusters: list[ClusterSummary]


def search_topics(
    *,
    subject: Subject,
    namespace: NamespaceName | None,
    search: str,
    sort: Sort,
    descending: bool,
    limit: int,
    offset: int,
) -> TopicPage:
    """Search the namespaces that the subject can look up as a whole. This does not contact Pulsar."""
    namespaces = classic_topics.visible_namespaces(authorization.visible_scopes(subject=subject), namespace)
    topics, total = classic_topics.search_topics(
        namespaces, search=search, sort=sort, descending=descending, limit=limit, offset=offset
    )
    return TopicPage(topics, total, classic_topics.summarize(namespaces))


def list_notices(summary: ClusterSummary, *, with_error: bool) -> list[str]:
    """Say what the list lacks. Pulsar's error can reveal the cluster's addresses."""
    cluster = summary.cluster
    notices = []
    if count := summary.excess_topics:
        notices.append(
            f"The list has at most {MAX_TOPICS:,} classic topics of {cluster}, and leaves out {count:,}. "
            "Select fewer of the cluster's namespaces."
        )
    if count := summary.invalid_topics:
        notices.append(
            f"The list leaves out {count:,} of the classic topics of {cluster}, because their names are too "
            "long or have control characters."
        )
    if count := summary.pending_namespaces:
        notices.append(f"The next polls will list {count:,} more of the namespaces of {cluster}.")
    if count := summary.failed_namespaces:
        cause = summary.error if with_error else "A superuser can see the cause."
        notices.append(
            f"Could not list the classic topics in {count:,} of the namespaces of {cluster}. {cause}"
        )
    if summary.namespaces_without_reports and summary.topics:
        notices.append(
            f"The brokers' stats of {cluster} cannot be read, which needs a Pulsar superuser's token and a "
            "direct connection. Open a topic to see its figures."
        )
    return notices


# One topic


def has_namesake(*, name: TopicName, subject: Subject) -> bool | None:
    """Return whether a classic topic has a scalable topic's name, or None if the subject may not know."""
    return classic_topics.find_topic(name) is not None if _may_list(name, subject) else None


def _may_list(name: TopicName, subject: Subject) -> bool:
    namespace = Scope(name.tenant, name.namespace)
    return authorization.has_permission(subject=subject, permission=Permission.LOOKUP, scope=namespace)


def read_topic(name: TopicName) -> tuple[ClassicTopic, Partitions]:
    """Ask Pulsar for a listed topic's current stats, which makes the brokers load it.

    Raises ClassicTopicNotFound, CredentialUnreadable, TooManyRequests, PulsarUnavailable or PulsarRefused.
    """
    listed = classic_topics.find_topic(name)
    if listed is None:
        raise ClassicTopicNotFound(topic=name.path)

    cluster, tenant = split_tenant(name.tenant)
    is_partitioned = listed.partition_count is not None
    with connect(cluster) as admin:
        stats = calls.read_stats(admin, replace(name, tenant=tenant), is_partitioned=is_partitioned)
    if stats is None:
        raise ClassicTopicNotFound(topic=name.path)

    is_complete = len(stats.partitions) == (stats.partition_count or 1)
    assessment = assess(stats.partitions) if is_complete else None
    return ClassicTopic(name, stats.partition_count, assessment, listed.strays), stats.partitions


# Changes that reach classic topics


def list_names(namespace: NamespaceName) -> list[str]:
    """Ask Pulsar for a namespace's classic topics, because the stored list can be a minute old.

    Raises NamespaceNotFound, CredentialUnreadable, TooManyRequests, PulsarUnavailable or PulsarRefused.
    """
    capabilities.require_selected(Scope(namespace.tenant, namespace.namespace))
    cluster, tenant = split_tenant(namespace.tenant)
    with connect(cluster) as admin:
        listing = calls.list_topics(admin, replace(namespace, tenant=tenant))
    return list(listing.without_migrated(classic_topics.list_scalable_topics(namespace)).topics)


def require_free_name(admin: PulsarAdmin, name: TopicName, remote_name: TopicName, subject: Subject) -> None:
    """Raise ClassicNameTaken if a new scalable topic would take over the name of a classic one.

    Any answer reveals whether that topic exists, so a subject that may not know gets Forbidden in both cases.
    """
    if not _may_list(name, subject):
        raise Forbidden(role=subject.role, permission="namespace lookup")

    if is_system_topic(remote_name):
        raise ClassicNameTaken(topic=str(name), owner="Pulsar's system topics")
    if is_partition(name.name):
        raise ClassicNameTaken(topic=str(name), owner="the partitions of classic topics")
    if not calls.exists(admin, remote_name):
        return

    listing = calls.list_topics(admin, NamespaceName(remote_name.tenant, remote_name.namespace))
    listed = listing.topics.get(remote_name.name)
    if listed and not listed.parts:
        raise ClassicNameTaken(
            topic=str(name),
            owner="a partitioned classic topic whose partitions do not exist",
            remedy="Pulsar keeps such a name when a migrated topic is deleted. If no application uses it, "
            "remove it with `pulsar-admin topics delete-partitioned-topic`.",
        )
    raise ClassicNameTaken(topic=str(name), owner="a classic topic")
