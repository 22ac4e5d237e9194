"""Errors of Apache Pulsar, as a message store and as an attached cluster."""

from scalable.domain.errors.base import Conflict, NotFound, PreconditionFailed, TemporaryFailure
from scalable.domain.errors.messages import SKIP_CORRUPT_HINT


class PulsarNotConfigured(PreconditionFailed):
    """See the [Pulsar settings](docs/reference/settings.md#apache-pulsar)."""

    code = "pulsar_not_configured"
    message_template = "The server is not set up for Apache Pulsar: {problem}."
    hint_template = "Install the server's `pulsar` extra and check the PULSAR_* settings of every process."
    problem: str


class PulsarUnavailable(TemporaryFailure):
    code = "pulsar_unavailable"
    message_template = "Apache Pulsar is unavailable: {problem}."
    hint_template = "Retry after a short delay. If the error persists, check the Pulsar cluster."
    problem: str


class PulsarRefused(PreconditionFailed):
    code = "pulsar_refused"
    message_template = "Apache Pulsar refused {request} with status {status}: {problem}."
    hint_template = "Check that the resource exists in Pulsar and that the Pulsar token may access it."
    request: str
    status: int
    problem: str


class StoredBatchLost(Conflict):
    """See [Handle a lost batch](docs/how-to/pulsar-storage.md#handle-a-lost-batch)."""

    code = "stored_batch_lost"
    message_template = (
        "Cannot read {count} messages from offset {offset} of segment {segment_id}: Pulsar {problem}."
    )
    hint_template = (
        f"Restore the entry in Pulsar if you can. {SKIP_CORRUPT_HINT}"
        " To drop all missing batches of the topic, run `scalable-topics messages skip-lost TOPIC`."
    )
    segment_id: int
    offset: int
    count: int
    problem: str


class AttachedClusterNotFound(NotFound):
    code = "attached_cluster_not_found"
    message_template = "No Pulsar cluster is attached as {cluster}."
    hint_template = "List the attached clusters to check the name."
    cluster: str


class AttachmentConflict(Conflict):
    code = "attachment_conflict"
    message_template = "Cannot attach or change Pulsar cluster {cluster}: {problem}."
    hint_template = "{remedy}"
    cluster: str
    problem: str
    remedy: str = "List the attached clusters, and update or detach an existing one."


class NamespacesRemoved(Conflict):
    code = "namespaces_removed"
    message_template = (
        "The new list leaves out {namespaces}. That deletes their grants, policies and history on this "
        "server, with those of their topics ({topics})."
    )
    hint_template = "List every namespace to keep, or pass force=true (--force) to remove the others."
    namespaces: str
    topics: int


class OwnedByPulsar(PreconditionFailed):
    """The remedy names Pulsar's own command, if there is one."""

    code = "owned_by_pulsar"
    message_template = "This server cannot {action} in {tenant}, whose topics are stored in Pulsar."
    hint_template = "{remedy}"
    tenant: str
    action: str = "do this"
    remedy: str = "Use Pulsar's clients and tools, or a tenant whose name does not begin with 'pulsar.'."


class NotAllowedByCluster(PreconditionFailed):
    code = "not_allowed_by_cluster"
    message_template = "The settings of Pulsar cluster {cluster} do not allow this server to {action}."
    hint_template = (
        "A superuser can allow it under Pulsar clusters in the console, or with "
        "`scalable-topics pulsar update {cluster} {options}`.{alternative}"
    )
    cluster: str
    action: str
    allowance: str
    options: str
    alternative: str = ""


class PulsarOutcomeUnknown(Conflict):
    """The server does not repeat the request, and a retry with the same idempotency key does not either."""

    code = "pulsar_outcome_unknown"
    message_template = "It is unknown whether Pulsar has {change}: {problem}."
    hint_template = (
        "Check the present state before you try again. A repeated request can skip newer messages, or "
        "store a message twice."
    )
    change: str
    problem: str


class PulsarChangeIgnored(Conflict):
    code = "pulsar_change_ignored"
    message_template = "Pulsar answered that it has {change}, but {problem}."
    hint_template = "Check the present state and the brokers' logs before you try again."
    change: str
    problem: str


class ConsumersConnected(Conflict):
    code = "consumers_connected"
    message_template = "Subscription {subscription} is in use by {clients}, so Pulsar cannot {action}."
    hint_template = "Stop these consumers first. One that has crashed counts until its grace period ends."
    subscription: str
    clients: str
    action: str


class BacklogAgeUnknown(PreconditionFailed):
    code = "backlog_age_unknown"
    message_template = "Pulsar does not report where the backlog of subscription {subscription} starts."
    hint_template = (
        "Set exposeSubscriptionBacklogAgeInPrometheus and preciseTimeBasedBacklogQuotaCheck to true on the "
        "brokers, and wait a minute for their next check. Until then, browse the messages from a time."
    )
    subscription: str


class ClassicTopicNotFound(NotFound):
    code = "classic_topic_not_found"
    message_template = "No attached cluster lists the classic topic {topic}."
    hint_template = (
        "Name it as pulsar.CLUSTER.TENANT/NAMESPACE/TOPIC, without -partition-N. A new topic appears within "
        "about a minute, and a migrated one is among the scalable topics."
    )
    topic: str


class ClassicNameTaken(Conflict):
    """See [Classic topics](docs/reference/attached-clusters.md#classic-topics)."""

    code = "classic_name_taken"
    message_template = "Cannot create {topic}, because the name belongs to {owner}."
    hint_template = "{remedy}"
    topic: str
    owner: str
    remedy: str = "Choose another name. To make a classic topic scalable, migrate it."


class TopicNotAttached(PreconditionFailed):
    code = "topic_not_attached"
    message_template = "Topic {topic} does not belong to an attached Pulsar cluster."
    hint_template = "Attached topics are named pulsar.CLUSTER.TENANT/NAMESPACE/TOPIC."
    topic: str


class TopicNotManaged(PreconditionFailed):
    code = "topic_not_managed"
    message_template = "Cannot change the layout of attached topic {topic}: {problem}."
    hint_template = "Set the topic's mode to manage, and wait for a successful poll of its cluster."
    topic: str
    problem: str


class PulsarChangeUnsafe(PreconditionFailed):
    """See [Keep messages safe](docs/how-to/attach-pulsar.md#keep-messages-safe)."""

    code = "pulsar_change_unsafe"
    message_template = "This server does not {action} in Pulsar cluster {cluster}, because {problem}."
    hint_template = "{remedy}"
    cluster: str
    action: str
    obstacle: str
    problem: str
    remedy: str


class ChangeUnsupported(PreconditionFailed):
    code = "change_unsupported"
    message_template = "Pulsar cannot make this {kind} in one operation."
    hint_template = "Split a segment in half or merge two segments, and repeat as needed."
    kind: str
