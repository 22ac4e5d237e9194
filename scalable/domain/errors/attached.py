"""Errors about attached Pulsar clusters and their topics."""

from __future__ import annotations

from scalable.domain.errors.base import ScalableError


class AttachedClusterNotFound(ScalableError):
    """No Pulsar cluster is attached as {cluster}."""

    code = "attached_cluster_not_found"
    hint_template = "List the attached clusters to check the name."
    cluster: str


class AttachmentConflict(ScalableError):
    """Cannot attach or change Pulsar cluster {cluster}: {problem}."""

    code = "attachment_conflict"
    hint_template = "List the attached clusters, and update or detach an existing one."
    cluster: str
    problem: str


class OwnedByPulsar(ScalableError):
    """Tenant {tenant} is reserved for an attached Pulsar cluster, which keeps its own topics and messages."""

    code = "owned_by_pulsar"
    hint_template = "Use Pulsar's clients and tools, or a tenant whose name does not begin with 'pulsar.'."
    tenant: str


class TopicNotAttached(ScalableError):
    """Topic {topic} does not belong to an attached Pulsar cluster."""

    code = "topic_not_attached"
    hint_template = "Attached topics are named pulsar.CLUSTER.TENANT/NAMESPACE/TOPIC."
    topic: str


class TopicNotManaged(ScalableError):
    """Cannot change the layout of attached topic {topic}: {problem}."""

    code = "topic_not_managed"
    hint_template = "Set the topic's mode to manage, and wait for a successful poll of its cluster."
    topic: str
    problem: str


class ChangeUnsupported(ScalableError):
    """Pulsar cannot make this {kind} in one operation."""

    code = "change_unsupported"
    hint_template = "Split a segment in half or merge two segments, and repeat as needed."
    kind: str
