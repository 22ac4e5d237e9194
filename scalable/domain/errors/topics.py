"""Errors of tenants, namespaces and topics."""

from datetime import UTC, datetime
from typing import Any

from scalable.domain.errors.base import Conflict, NotFound, PreconditionFailed


class ClusterNotFound(PreconditionFailed):
    code = "cluster_not_found"
    message_template = "Cluster {cluster!r} does not exist."
    hint_template = "Omit the cluster list, or use the only cluster, {known}."
    cluster: str
    known: str


class TopicNotFound(NotFound):
    """A client stops, and reports `topic_deleted` if the topic existed earlier."""

    code = "topic_not_found"
    message_template = "Topic {topic} does not exist."
    hint_template = "Check the name against the namespace's topic list, or create the topic first."
    topic: str


class TopicExists(Conflict):
    code = "topic_exists"
    message_template = "Topic {topic} already exists."
    hint_template = "Use the existing topic, or choose another name."
    topic: str


class TopicNameReserved(Conflict):
    """See [Handle dead letters](docs/how-to/work-queues.md#handle-dead-letters)."""

    code = "topic_name_reserved"
    message_template = (
        "{dead_letter_topic} would appear to hold dead letters of {topic}, but {role} can write to it."
    )
    hint_template = "Choose another name, or delete that dead-letter topic after you redrive its messages."
    topic: str
    dead_letter_topic: str
    role: str


class TopicDeleted(NotFound):
    """A client must not recreate the topic automatically."""

    code = "topic_deleted"
    close_code = 4410
    message_template = "Topic {topic} was deleted."
    hint_template = "Close this client. If the topic is recreated, connect with a new one."
    topic: str


class TopicProtected(PreconditionFailed):
    code = "topic_protected"
    message_template = "Topic {topic} is protected from deletion."
    hint_template = "To delete it, first turn off its deletionProtection setting."
    topic: str


class WritesPaused(Conflict):
    """A producer reacts as it does to `quota_exceeded`. `role` is `*` if the pause applies to everybody."""

    code = "writes_paused"
    message_template = "Writes to the topic are paused"
    hint_template = "Resend the rejected messages after the pause. An administrator of the topic can end it."
    role: str
    until_ms: int | None
    note: str

    def __init__(self, **fields: Any) -> None:
        super().__init__(**fields)
        if self.role != "*":
            self.reason += f" for role {self.role}"
        if self.until_ms is not None:
            self.reason += f" until {datetime.fromtimestamp(self.until_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
        self.reason += f" ({self.note})." if self.note else "."
        self.args = (self.reason,)


class TopicInUse(Conflict):
    code = "topic_in_use"
    message_template = "Topic {topic} is in use by {clients}."
    hint_template = "Close these clients, or pass force=true (--force) to disconnect them."
    topic: str
    clients: str


class NamespaceNotFound(NotFound):
    code = "namespace_not_found"
    message_template = "Namespace {namespace} does not exist."
    hint_template = "Create the namespace first."
    namespace: str


class NamespaceNotEmpty(Conflict):
    code = "namespace_not_empty"
    message_template = "Namespace {namespace} still has topics ({topics})."
    hint_template = "Delete the topics first, or pass force=true to delete them with the namespace."
    namespace: str
    topics: int


class NamespaceDeleting(Conflict):
    code = "namespace_deleting"
    message_template = "Namespace {namespace} is being deleted."
    hint_template = "It accepts no new topics. Repeat the delete request to wait for completion."
    namespace: str


class NamespaceProtected(PreconditionFailed):
    code = "namespace_protected"
    message_template = "Namespace {namespace} is reserved for the system and cannot be changed."
    hint_template = "Use a tenant other than 'system'."
    namespace: str


class TopicsDisabled(PreconditionFailed):
    code = "topics_disabled"
    message_template = (
        "Scalable topics are disabled, so the {topics} topics in namespace {namespace} cannot be deleted."
    )
    hint_template = "Start the node with SCALABLE_TOPICS_ENABLED=true to delete them."
    namespace: str
    topics: int


class TenantNotFound(NotFound):
    code = "tenant_not_found"
    message_template = "Tenant {tenant} does not exist."
    hint_template = "Create the tenant first."
    tenant: str


class TenantExists(Conflict):
    code = "tenant_exists"
    message_template = "Tenant {tenant} already exists."
    hint_template = "Choose another name, or update the existing tenant."
    tenant: str


class TenantNotEmpty(Conflict):
    code = "tenant_not_empty"
    message_template = "Tenant {tenant} still has namespaces ({namespaces})."
    hint_template = "Delete its namespaces first."
    tenant: str
    namespaces: int


class TenantProtected(PreconditionFailed):
    code = "tenant_protected"
    message_template = "Tenant {tenant} is reserved for the system and cannot be changed."
    hint_template = "Use another tenant. Permissions cannot be granted on the 'system' tenant."
    tenant: str
