"""What a topic can do, and why not. A local topic can do everything; an attached one depends on Pulsar."""

import shlex
from collections.abc import Collection
from enum import StrEnum
from typing import NamedTuple
from urllib.parse import quote

from scalable.domain.access import Permission, Scope
from scalable.domain.attached.obstacles import VersionObstacle, forbids_all_changes, refuse
from scalable.domain.attached.topics import Allowance, split_tenant
from scalable.domain.errors import NamespaceNotFound, NotAllowedByCluster, OwnedByPulsar, ScalableError
from scalable.domain.names import is_attached


class Capability(StrEnum):
    """Something that not every topic can do. A caller needs the usual permission as well."""

    READ_MESSAGES = "readMessages"
    READ_SCHEMAS = "readSchemas"
    MASK_MESSAGES = "maskMessages"
    PRODUCE = "produce"
    PRODUCE_BATCHES = "produceBatches"
    RESEND = "resend"
    CONSUME = "consume"
    CREATE_TOPIC = "createTopic"
    DELETE_TOPIC = "deleteTopic"
    CREATE_SUBSCRIPTION = "createSubscription"
    DELETE_SUBSCRIPTION = "deleteSubscription"
    SEEK = "seek"
    CLEAR_BACKLOG = "clearBacklog"
    POLICIES = "policies"
    SETTINGS = "settings"
    MANAGE_NAMESPACES = "manageNamespaces"
    CHANGE_SCHEMAS = "changeSchemas"
    EDIT_PROPERTIES = "editProperties"
    PAUSE = "pause"
    PAUSE_WRITES = "pauseWrites"
    LIMIT_RATE = "limitRate"
    SCALE_CONSUMERS = "scaleConsumers"
    UNDO = "undo"
    SKIP = "skip"
    COPY_POSITION = "copyPosition"
    DISCONNECT = "disconnect"
    REDRIVE = "redrive"
    BLOCKED_KEYS = "blockedKeys"
    QUEUE_JOBS = "queueJobs"
    HOT_KEYS = "hotKeys"
    TRACE = "trace"
    CLASSIC_TOPICS = "classicTopics"
    MIGRATE = "migrate"
    FLEXIBLE_LAYOUT = "flexibleLayout"
    LOCAL_STORAGE = "localStorage"
    """Anything else that needs the messages or cursors to be stored here."""


class _Rule(NamedTuple):
    """What holds for an attached topic.

    Attributes:
        action: Completes "this server cannot".
        remedy: It can contain Pulsar's full names of the `{namespace}` and the `{topic}` for a shell, and
            the topic's `{path}` for a URL.
        allowance: What the cluster must allow. With None, the action is always refused.
    """

    action: str
    remedy: str = ""
    allowance: Allowance | None = None


_RULES = {
    Capability.READ_MESSAGES: _Rule("read messages", allowance="messages"),
    Capability.READ_SCHEMAS: _Rule("read schemas", allowance="messages"),
    Capability.MASK_MESSAGES: _Rule("mask messages", "Only a role with the read permission can see them."),
    Capability.PRODUCE: _Rule(
        "send messages", "Run `pulsar-client produce topic://{topic} --messages TEXT`.", "produce"
    ),
    Capability.PRODUCE_BATCHES: _Rule(
        "serve producers, or send several messages at once",
        "Send single messages, or run `pulsar-client produce topic://{topic} --files FILE`.",
    ),
    Capability.RESEND: _Rule("resend stored messages", "Copy the value, and send it as a new message."),
    Capability.CONSUME: _Rule(
        "serve consumers", "Run `pulsar-client consume topic://{topic} --subscription-name NAME`."
    ),
    Capability.CREATE_TOPIC: _Rule(
        "create topics", "Run `pulsar-admin scalable-topics create {topic}`.", "topics"
    ),
    Capability.DELETE_TOPIC: _Rule(
        "delete topics", "Run `pulsar-admin scalable-topics delete {topic}`.", "topics"
    ),
    Capability.CREATE_SUBSCRIPTION: _Rule(
        "create subscriptions",
        "Send `PUT /admin/v2/scalable/{path}/subscriptions/NAME?type=STREAM` (or QUEUE) to Pulsar.",
        "subscriptions",
    ),
    Capability.DELETE_SUBSCRIPTION: _Rule(
        "delete subscriptions",
        "Stop the consumers, and send `DELETE /admin/v2/scalable/{path}/subscriptions/NAME` to Pulsar.",
        "subscriptions",
    ),
    Capability.SEEK: _Rule(
        "reset subscriptions",
        "Stop any stream consumers, and run "
        "`pulsar-admin scalable-topics seek {topic} --subscription NAME --time 1h`.",
        "subscriptions",
    ),
    Capability.CLEAR_BACKLOG: _Rule(
        "clear backlogs",
        "Run `pulsar-admin scalable-topics clear-backlog {topic} --subscription NAME`.",
        "subscriptions",
    ),
    Capability.POLICIES: _Rule(
        "change retention, TTL or backlog quota",
        "Run `pulsar-admin namespaces set-retention {namespace}`, `set-message-ttl` or `set-backlog-quota`. "
        "For one topic, send `POST /admin/v2/topic/{path}/retention` (or `messageTTL`) to Pulsar.",
        "policies",
    ),
    Capability.SETTINGS: _Rule(
        "show or change this setting",
        "`scalable-topics settings get` shows the settings of a topic or namespace that can be changed here. "
        "For the others, run `pulsar-admin namespaces policies {namespace}`.",
    ),
    Capability.MANAGE_NAMESPACES: _Rule(
        "create or delete tenants and namespaces",
        "Use `pulsar-admin tenants` and `pulsar-admin namespaces`, "
        "or a tenant whose name does not begin with 'pulsar.'.",
    ),
    Capability.CHANGE_SCHEMAS: _Rule(
        "check or change schemas", "Run `pulsar-admin schemas upload {topic} --filename FILE`."
    ),
    Capability.EDIT_PROPERTIES: _Rule(
        "edit properties", "Pulsar sets a scalable topic's properties only when it creates the topic."
    ),
    Capability.PAUSE: _Rule("pause subscriptions", "Pulsar has no such command. Stop the consumers instead."),
    Capability.PAUSE_WRITES: _Rule(
        "pause writes", "Pulsar has no such command. Stop the producers, or revoke their permission."
    ),
    Capability.SCALE_CONSUMERS: _Rule(
        "start consumers in a scaling window", "Raise the minimum of their Deployment instead."
    ),
    Capability.LIMIT_RATE: _Rule(
        "limit a subscription's rate",
        "Run `pulsar-admin namespaces set-subscription-dispatch-rate {namespace}`.",
    ),
    Capability.UNDO: _Rule(
        "undo a reset",
        "Pulsar keeps no earlier position. To go back to a time, run "
        "`pulsar-admin scalable-topics seek {topic} --subscription NAME --time 1h`.",
    ),
    Capability.SKIP: _Rule(
        "skip single messages",
        "Pulsar has no such command for scalable topics. Let the consumer acknowledge the message, or skip "
        "all with `pulsar-admin scalable-topics clear-backlog {topic} --subscription NAME`.",
    ),
    Capability.COPY_POSITION: _Rule(
        "copy a subscription's position",
        "Pulsar has no such command for scalable topics. Use a time instead.",
    ),
    Capability.DISCONNECT: _Rule(
        "disconnect consumers", "Pulsar has no such command. Restart the consumer's application."
    ),
    Capability.REDRIVE: _Rule(
        "group or redrive dead letters",
        "Pulsar has no such command. Consume the dead-letter topic, and send its messages again.",
    ),
    Capability.BLOCKED_KEYS: _Rule("list or release blocked keys", "Pulsar does not report them."),
    Capability.QUEUE_JOBS: _Rule("list or change single jobs", "Pulsar does not report them."),
    Capability.HOT_KEYS: _Rule(
        "measure the load of keys",
        "Pulsar measures only whole segments. Run `pulsar-admin scalable-topics stats {topic}`.",
    ),
    Capability.TRACE: _Rule(
        "trace keys", "Pulsar does not report which messages a subscription has acknowledged."
    ),
    Capability.CLASSIC_TOPICS: _Rule(
        "manage classic topics", "Use `pulsar-admin topics`, as in `pulsar-admin topics list {namespace}`."
    ),
    Capability.MIGRATE: _Rule("migrate classic topics", allowance="migrations"),
    Capability.FLEXIBLE_LAYOUT: _Rule(
        "split unevenly or merge more than two segments",
        "Split a segment in half or merge two segments, and repeat as needed.",
    ),
    Capability.LOCAL_STORAGE: _Rule(OwnedByPulsar.action, OwnedByPulsar.remedy),
}
_CLIENT_CAPABILITIES = {
    Permission.PRODUCE: Capability.PRODUCE_BATCHES,
    Permission.CONSUME: Capability.CONSUME,
    Permission.READ: Capability.CONSUME,
}


class ClusterAccess(NamedTuple):
    """What decides the capabilities in an attached cluster. An empty `namespaces` selects all of them."""

    allows: Collection[Allowance] = ()
    obstacle: VersionObstacle | None = None
    namespaces: Collection[str] = ()


def find_deselection(scope: Scope, access: ClusterAccess) -> NamespaceNotFound | None:
    """A namespace is closed as soon as it is not selected, although its mirrors wait for a poll."""
    _, tenant = split_tenant(scope.tenant)
    if scope.namespace and access.namespaces and f"{tenant}/{scope.namespace}" not in access.namespaces:
        return NamespaceNotFound(namespace=f"{scope.tenant}/{scope.namespace}")
    return None


def find_refusal(capability: Capability, scope: Scope, access: ClusterAccess) -> ScalableError | None:
    """Return why a topic, or the topics of a namespace or tenant, cannot do something, or None."""
    rule = _RULES[capability]
    if not is_attached(scope.tenant):
        return None
    if rule.allowance is None:
        return _refuse(capability, scope)

    if deselection := find_deselection(scope, access):
        return deselection

    cluster, _ = split_tenant(scope.tenant)
    allows, obstacle = access.allows, access.obstacle
    if rule.allowance != "messages" and obstacle and forbids_all_changes(obstacle):
        return refuse(obstacle, cluster, action=rule.action)
    if rule.allowance in allows:
        return None

    # The command replaces all allowances, so it must repeat those that the cluster has.
    needed = {rule.allowance, "messages"} if rule.allowance == "produce" else {rule.allowance}
    options = " ".join(f"--allow {allowance}" for allowance in sorted({*allows, *needed}))
    if "messages" in needed and "messages" not in allows:
        options += " --service-url URL --pulsar-token-file FILE"

    remedy = _refuse(capability, scope).remedy
    return NotAllowedByCluster(
        cluster=cluster,
        action=rule.action,
        allowance=rule.allowance,
        options=options,
        alternative=remedy and f" Or {remedy[0].lower()}{remedy[1:]}",
    )


def require_served_here(permission: Permission, scope: Scope) -> None:
    """Raise OwnedByPulsar for a client of an attached topic, because sessions never relay to Pulsar."""
    if is_attached(scope.tenant):
        raise _refuse(_CLIENT_CAPABILITIES.get(permission, Capability.LOCAL_STORAGE), scope)


def _refuse(capability: Capability, scope: Scope) -> OwnedByPulsar:
    rule = _RULES[capability]
    _, tenant = split_tenant(scope.tenant)
    namespace = f"{tenant or 'TENANT'}/{scope.namespace or 'NAMESPACE'}"
    topic = f"{namespace}/{scope.topic or 'TOPIC'}"

    # Users paste these commands into a shell, and whoever creates a topic chooses its name.
    # A backtick would end the command early.
    shell_topic = f"{namespace}/TOPIC" if "`" in topic else topic
    remedy = rule.remedy.format(
        namespace=shlex.quote(namespace), topic=shlex.quote(shell_topic), path=quote(topic, safe="/:=@,")
    )
    return OwnedByPulsar(tenant=scope.tenant, action=rule.action, remedy=remedy)
