"""Request and response types for the caller's identity and for searches across tenants."""

from dataclasses import astuple
from typing import Annotated, Any

from django.conf import settings
from msgspec import Meta

from scalable.api.core.parsing import Body
from scalable.api.rest.schemas.common import Page, PageQuery
from scalable.api.rest.schemas.topics import ListSummariesQuery
from scalable.domain.access import Grants, Subject
from scalable.domain.names import NamespaceName, TopicName
from scalable.metadata.access import TopicSelector

NamespaceText = Annotated[str, Meta(max_length=511, pattern=r"^[^\x00]*$")]


class EffectiveGrantBody(Body):
    """The granted and implied permissions on a tenant, namespace or topic."""

    scope: str
    permissions: list[str]


class IdentityBody(Body):
    """The caller. A superuser needs no grants. `readOnly` is true if the node rejects all changes."""

    role: str
    superuser: bool
    read_only: bool
    grants: list[EffectiveGrantBody]


class SearchNamespacesQuery(PageQuery):
    """`search` matches part of `tenant/namespace`, ignoring case."""

    search: NamespaceText = ""


class NamespacePage(Page):
    """A page of namespaces, each as `tenant/namespace`."""

    namespaces: list[str]


class SearchTopicsQuery(ListSummariesQuery):
    """`namespace` is `tenant/namespace`. The default is all namespaces outside the system tenant."""

    namespace: NamespaceText = ""


class TopicSelectorQuery(PageQuery):
    """`topic` takes precedence over `namespace`. `search` matches part of a topic's name."""

    topic: Annotated[str, Meta(max_length=1024)] = ""
    namespace: NamespaceText = ""
    search: NamespaceText = ""

    def to_selector(self) -> TopicSelector:
        return TopicSelector(
            TopicName.resolve(self.topic) if self.topic else None,
            NamespaceName.parse(self.namespace) if self.namespace else None,
            self.search,
        )


def serialize_identity(subject: Subject, grants: Grants) -> dict[str, Any]:
    return {
        "role": subject.role,
        "superuser": subject.superuser,
        "readOnly": settings.SCALABLE_READ_ONLY,
        "grants": [
            {"scope": "/".join(filter(None, astuple(scope))), "permissions": sorted(grants[scope])}
            for scope in sorted(grants)
        ],
    }
