"""Report a caller's permissions, and search the namespaces and topics that the caller can see."""

from scalable.domain.access import Grants, Subject, implied
from scalable.domain.names import NamespaceName
from scalable.metadata.access import visibility
from scalable.metadata.topics import summaries
from scalable.metadata.topics.summaries import Page, TopicFilter
from scalable.services.access.acl_cache import rules
from scalable.services.access.authorization import visible_scopes


def effective_grants(*, subject: Subject) -> Grants:
    """Return the subject's current grants, including implied permissions."""
    granted = rules.refresh().grants.get(subject.role, {})
    return {scope: implied(permissions) for scope, permissions in granted.items()}


def search_namespaces(*, subject: Subject, search: str = "", limit: int, offset: int = 0) -> list[str]:
    """Return a page of the namespaces in which the subject has any permission, as `tenant/namespace`."""
    return visibility.list_namespaces(
        visible_scopes(subject=subject), search=search, limit=limit, offset=offset
    )


def search_topics(
    *, subject: Subject, namespace: NamespaceName | None, criteria: TopicFilter, limit: int, offset: int = 0
) -> Page:
    """Return a page of the topics that the subject can look up.

    A missing namespace and a forbidden one both produce an empty page.
    """
    rows = visibility.topics(visible_scopes(subject=subject), namespace)
    return summaries.summarize(rows, criteria=criteria, limit=limit, offset=offset)
