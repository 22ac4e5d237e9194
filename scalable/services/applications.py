"""Read the applications, which are the subscriptions of one name, within a caller's permissions."""

from collections.abc import Collection

from scalable.domain.access import Subject
from scalable.domain.names import NamespaceName
from scalable.metadata import access, applications
from scalable.metadata.applications import Application, ApplicationFilter, Surroundings
from scalable.services.access.authorization import visible_scopes


def list_applications(
    *, subject: Subject, namespace: NamespaceName | None, criteria: ApplicationFilter, limit: int, offset: int
) -> tuple[list[Application], int]:
    """Return a page of the applications on the topics that the subject can look up, and their number."""
    topics = access.visible_topics(visible_scopes(subject=subject), namespace)
    page = applications.list_applications(topics, criteria, limit=limit, offset=offset)
    return page, applications.count_applications(topics, criteria)


def read_surroundings(*, subject: Subject, subscription_ids: Collection[int]) -> dict[int, Surroundings]:
    """Leave out the dead-letter topics that the subject cannot look up."""
    topics = access.visible_topics(visible_scopes(subject=subject))
    return applications.read_surroundings(topics, subscription_ids)
