"""Request and response types for attached Pulsar clusters and their topics."""

from typing import Annotated, Any

import msgspec
from msgspec import Meta

from scalable.api.core.parsing import Body, Query
from scalable.domain.attached import Attachment, Mode
from scalable.metadata.attached import ClusterRecord, ClusterState

AdminUrl = Annotated[str, Meta(max_length=160)]
Token = Annotated[str, Meta(max_length=8_192, pattern=r"^[!-~]*(?!\n)$")]
Certificate = Annotated[str, Meta(max_length=32_768, pattern=r"^[^\x00]*$")]
Namespaces = Annotated[list[str], Meta(max_length=100)]


class AttachClusterBody(Body):
    """`caCertificate` is PEM text. `namespaces` has `tenant/namespace` names, or is empty to select all."""

    admin_url: AdminUrl
    token: Token = ""
    ca_certificate: Certificate = ""
    namespaces: Namespaces = []
    mode: Mode = "observe"


class UpdateAttachedClusterBody(Body):
    """An omitted or null field is unchanged. An empty string removes the token or certificate."""

    admin_url: AdminUrl | None = None
    token: Token | None = None
    ca_certificate: Certificate | None = None
    namespaces: Namespaces | None = None
    mode: Mode | None = None


class DetachClusterQuery(Query):
    """`force` finishes even if Pulsar's autoscaler cannot be restored."""

    force: bool = False


class AttachmentModeBody(Body):
    """A topic's own mode, or null to inherit the cluster's."""

    mode: Mode | None


class AttachedClusterBody(Body):
    """An attached cluster. `managedTopics` counts the topics taken over from Pulsar's autoscaler."""

    name: str
    admin_url: str
    has_token: bool
    namespaces: list[str]
    mode: Mode
    state: ClusterState
    polled_at_ms: int | None
    error: str | None
    topics: int
    stale_topics: int
    managed_topics: int


class AttachedClustersBody(Body):
    """All attached clusters, ordered by name."""

    clusters: list[AttachedClusterBody]


class AttachmentBody(Body):
    """An attached topic. It is `managed` while this server may change its layout.

    Only superusers receive `error`, which can name other tenants.
    """

    cluster: str
    remote_name: str
    mode: Mode
    topic_mode: Mode | None
    managed: bool
    stale: bool
    polled_at_ms: int | None
    error: str | None


def serialize_cluster(cluster: ClusterRecord) -> Any:
    return msgspec.to_builtins(msgspec.convert(cluster, AttachedClusterBody, from_attributes=True))


def serialize_attachment(attachment: Attachment, *, with_error: bool) -> dict[str, Any]:
    return attachment.summary() | {
        "remoteName": str(attachment.remote_name),
        "topicMode": attachment.topic_mode,
        "polledAtMs": attachment.polled_at_ms,
        "error": attachment.error if with_error else None,
    }
