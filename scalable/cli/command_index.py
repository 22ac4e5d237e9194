"""The top-level commands. Each is imported when it is called, which keeps the start of the others short."""

import pkgutil
from collections.abc import Callable, Iterator, Mapping

import click

COMMANDS = {
    "audit": ("audit:audit", "Read the audit log (superusers only)."),
    "autoscale": ("autoscale:autoscale", "Configure the autoscaler and inspect its decisions."),
    "cluster": ("cluster:cluster", "Inspect the cluster."),
    "config": ("documents:config", "Keep a namespace's configuration in a file."),
    "consume": ("consume:consume", "Print and acknowledge messages."),
    "history": ("diagnosis.history:history", "Look back at ended problems, and at what was changed."),
    "jobs": ("jobs:jobs", "Run and monitor Spark batch jobs (superusers only)."),
    "limits": ("limits:limits", "Limit the objects, connections and rates of tenants and namespaces."),
    "mappings": ("access:mappings", "Map external identities to roles (superusers only)."),
    "messages": (
        "messages:messages",
        "Browse, search, trace, export and import messages without a subscription.",
    ),
    "migrations": ("migration:migrations", "Migrate Pulsar topics to scalable topics (superusers only)."),
    "namespaces": ("namespaces:namespaces", "Manage namespaces."),
    "nodes": ("cluster:nodes", "Inspect server nodes (superusers only)."),
    "operations": ("operations:operations", "Track, abort and retry splits, merges and rebuckets."),
    "peers": ("replication:peers", "Manage the installations that topics are replicated to."),
    "permissions": ("access:permissions", "Grant and revoke permissions."),
    "problems": (
        "diagnosis.problems:problems",
        "List what needs attention in a topic, a namespace or all topics, and how to fix it.",
    ),
    "produce": ("produce:produce", "Publish messages and wait until they are stored."),
    "producers": ("messages:producers", "Manage the deduplication state of producers."),
    "pulsar": ("attached:pulsar", "Observe and scale the topics of Pulsar 5 clusters."),
    "quotas": ("settings:quotas", "Manage size limits, message TTL and subscription expiry."),
    "replication": ("replication:replication", "Replicate topics and namespaces to peers."),
    "reports": ("reports:reports", "Read the nightly reports on capacity, usage and load."),
    "retention": ("settings:retention", "Manage how long consumed messages are kept."),
    "schedules": ("cluster:schedules", "Manage periodic tasks (superusers only)."),
    "schemas": ("schemas:schemas", "Manage the schemas that describe a topic's values."),
    "segments": ("segments:segments", "Split, merge and inspect segments."),
    "session-grace": (
        "settings:session_grace",
        "Manage how long a disconnected consumer keeps its segments.",
    ),
    "settings": (
        "configuration:settings",
        "Show and change any setting of a namespace, topic or subscription.",
    ),
    "silences": ("diagnosis.silences:silences", "Keep webhooks from reporting known problems for a time."),
    "stats": ("stats:stats", "Show throughput, backlog and lag."),
    "storage": ("settings:storage", "Show what is stored in PostgreSQL and in Apache Pulsar."),
    "subscriptions": ("subscriptions:subscriptions", "Manage subscriptions and their positions."),
    "tenants": ("access:tenants", "Manage tenants."),
    "thresholds": ("diagnosis.problems:thresholds", "Show when problems start."),
    "tokens": ("access:tokens", "Manage service tokens (superusers only)."),
    "topics": ("topics:topics", "Create, inspect and delete topics."),
    "transactions": ("transactions:transactions", "Begin, inspect and end transactions."),
    "users": ("access:users", "Manage console users."),
    "webhooks": ("webhooks:webhooks", "Notify other systems when problems start and end."),
    "worker": ("worker:worker", "Call a Python function for each message."),
    "writes": ("write_pauses:writes", "Pause and resume the writes to a topic."),
}
"""Where each command is in `scalable.cli.commands`, and the first line of its help, for `--help`."""


class LazyCommands(Mapping[str, click.Command]):
    """Imports a command when it is looked up, and passes it to `prepare`."""

    def __init__(self, prepare: Callable[[click.Command], None]) -> None:
        self._prepare = prepare

    def __getitem__(self, name: str) -> click.Command:
        location, _ = COMMANDS[name]
        command: click.Command = pkgutil.resolve_name(f"scalable.cli.commands.{location}")
        self._prepare(command)
        return command

    def __iter__(self) -> Iterator[str]:
        return iter(COMMANDS)

    def __len__(self) -> int:
        return len(COMMANDS)
