"""Inspect, hold and terminate the regular Pulsar topic that a migration copies."""

import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass
from http import HTTPStatus
from math import inf
from typing import Any
from urllib.parse import quote, unquote_plus

from scalable.domain.errors import PulsarRefused, SourceNotFound, SourceNotMigratable
from scalable.domain.migration import (
    MAX_PARTITIONS,
    PERSISTENT_SCHEME,
    SUBSCRIPTION_PREFIX,
    Position,
    SubscriptionMode,
    source_name,
)
from scalable.domain.names import TopicName
from scalable.domain.partitions import partition_names
from scalable.domain.schemas import MAX_VERSIONS, Schema, SchemaType, SchemaVersion, Strategy, parse_type
from scalable.pulsar.admin import PulsarAdmin
from scalable.pulsar.broker import Broker, connect_to_any
from scalable.pulsar.protocol import commands
from scalable.pulsar.protocol.records import SCHEMA_VERSION_BYTES
from scalable.pulsar.scalable_topics import schemas_path, topic_path

EARLIEST = Position(-1, -1)

_MODES: Mapping[str, SubscriptionMode] = {
    "Exclusive": "STREAM",
    "Failover": "STREAM",
    "Key_Shared": "KEY_SHARED",
    "Shared": "QUEUE",
}
_RANGE = re.compile(r"\((\d+:-?\d+)\.\.(\d+:-?\d+)\]")


@dataclass(frozen=True, slots=True)
class SourceCursor:
    """A durable subscription in one partition.

    The entries up to `mark_delete` are acknowledged, and so are those in the ranges (after, last].
    `mode` is None if no consumer has connected since the broker loaded the topic.
    """

    mode: SubscriptionMode | None
    is_failover: bool
    is_sticky: bool
    consumers: int
    backlog_entries: int
    mark_delete: Position
    acknowledged: tuple[tuple[Position, Position], ...]


@dataclass(frozen=True, slots=True)
class Partition:
    """A snapshot of a partition or plain topic. `ledgers` has the entry counts, by ascending ledger id."""

    name: str
    ledgers: Mapping[int, int]
    size_bytes: int
    producers: int
    cursors: Mapping[str, SourceCursor]
    migration_subscriptions: frozenset[str]
    is_terminated: bool
    is_compacted: bool
    is_deduplicated: bool
    is_replicated: bool
    has_readers: bool
    backlog_quota_bytes: int | None
    backlog_quota_seconds: int | None

    def entries_after(self, position: Position | None) -> Iterator[tuple[int, range]]:
        """Yield the id of each ledger that has later entries, with their ids."""
        after = position or EARLIEST
        for ledger_id, count in self.ledgers.items():
            first = after.entry_id + 1 if ledger_id == after.ledger_id else 0
            if ledger_id >= after.ledger_id and first < count:
                yield ledger_id, range(first, count)

    def count_after(self, position: Position | None) -> int:
        return sum(len(entry_ids) for _, entry_ids in self.entries_after(position))


@dataclass(frozen=True, slots=True)
class Policies:
    """What applies to a topic. A duration can be infinite, and is None if Pulsar does not report it."""

    retention_seconds: float | None
    ttl_seconds: float
    schema_strategy: Strategy
    roles: list[str]


def admin_path(topic: str) -> str:
    return "persistent/" + quote(topic.removeprefix(PERSISTENT_SCHEME))


class SourceTopic:
    """A partitioned or plain topic. Each call can be repeated, and can raise the errors of `PulsarAdmin`."""

    def __init__(self, admin: PulsarAdmin, name: TopicName) -> None:
        self.admin = admin
        self.config = admin.config
        self.name = source_name(name)
        self._namespace_path = "namespaces/" + quote(f"{name.tenant}/{name.namespace}")
        self._schemas_path = schemas_path(name)
        self._scalable_path = topic_path(name)

    def require_classic(self) -> None:
        """Raise SourceNotMigratable after a migration in place, whose new messages a copy would miss."""
        # An older cluster, or one without scalable topics, refuses the request.
        response = self.admin.request("GET", self._scalable_path, allow=range(400, 429))
        if response.is_success and b'"legacyTopicName"' in response.content:
            problem = "Pulsar has migrated it to a scalable topic, whose messages cannot be copied"
            remedy = "Attach the cluster to see the topic here."
            raise SourceNotMigratable(source=self.name, problem=problem, remedy=remedy)

    def partition_names(self) -> list[str]:
        """Return the names in partition order. Raises SourceNotFound."""
        count = self._get(self.name, "partitions")["partitions"]
        return partition_names(self.name, count)

    def inspect(self) -> list[Partition]:
        """Return all partitions in order. Raises SourceNotFound or SourceNotMigratable."""
        names = self.partition_names()
        if len(names) > MAX_PARTITIONS:
            raise SourceNotMigratable(
                source=self.name,
                problem=f"it has {len(names)} partitions, and the limit is {MAX_PARTITIONS}",
                remedy="Copy this topic with a consumer and a producer.",
            )

        return [
            _parse_partition(name, self._get(name, "stats"), self._get(name, "internalStats"))
            for name in names
        ]

    def read_policies(self) -> Policies:
        """Raises SourceNotFound."""
        roles = sorted(self._get(self.name, "permissions"))
        retention = self._get_policy("retention")
        retention_seconds: float | None = None
        if retention:
            minutes = retention["retentionTimeInMinutes"]
            retention_seconds = inf if minutes < 0 else minutes * 60

        return Policies(
            retention_seconds=retention_seconds,
            ttl_seconds=self._get_policy("messageTTL") or inf,
            schema_strategy=Strategy(self._get_policy("schemaCompatibilityStrategy") or Strategy.UNDEFINED),
            roles=roles,
        )

    def find_retry_topics(self, subscriptions: Collection[str]) -> list[str]:
        """Return the retry and dead-letter topics that exist under the default names of Pulsar's clients."""
        if not subscriptions:
            return []

        namespace, _, topic = self.name.rpartition("/")
        # Some clients include the partition in the name, and old ones omit the topic.
        prefix = rf"{re.escape(namespace)}/(?:{re.escape(topic)}(?:-partition-\d+)?-)?"
        names = "|".join(map(re.escape, subscriptions))
        pattern = re.compile(rf"({prefix}(?:{names})-(?:RETRY|DLQ))(?:-partition-\d+)?")

        matches = map(pattern.fullmatch, self.admin.get(admin_path(namespace)))
        return sorted({match[1] for match in matches if match} - {self.name})

    def _get_policy(self, policy: str) -> Any:
        try:
            return self.admin.get(f"{admin_path(self.name)}/{policy}", params={"applied": True})
        except PulsarRefused as error:
            if error.status == HTTPStatus.NOT_FOUND:
                raise SourceNotFound(source=self.name) from None
            if error.status != HTTPStatus.METHOD_NOT_ALLOWED:
                raise
        return self.admin.get(f"{self._namespace_path}/{policy}")  # The broker has no topic policies.

    def read_schemas(self, *, min_versions: int) -> list[SchemaVersion]:
        """Return the schemas by version, from 0 on. Raises SourceNotMigratable or SchemaInvalid.

        A version that Pulsar no longer has is an empty schema, so that no other one gets its number.
        """
        created_at_ms = self._list_schemas()
        count = max(min_versions, max(created_at_ms, default=-1) + 1)
        if count > MAX_VERSIONS:
            raise SourceNotMigratable(
                source=self.name,
                problem=f"it has {count} schema versions, and the limit is {MAX_VERSIONS}",
                remedy="Copy this topic with a consumer and a producer.",
            )

        # The admin API rewrites some definitions, such as that of a key and a value.
        with closing(connect_to_any(self.config)) as broker:
            return [
                self._read_schema(broker, version, created_at_ms.get(version)) for version in range(count)
            ]

    def _list_schemas(self) -> dict[int, int]:
        """Return the Unix time in milliseconds of each version that is not deleted."""
        response = self.admin.request("GET", self._schemas_path, allow=[HTTPStatus.NOT_FOUND])
        schemas = response.json()["getSchemaResponses"] if response.is_success else []
        return {schema["version"]: schema["timestamp"] for schema in schemas}

    def _read_schema(self, broker: Broker, version: int, created_at_ms: int | None) -> SchemaVersion:
        is_deleted = created_at_ms is None
        encoded = version.to_bytes(SCHEMA_VERSION_BYTES)
        request = commands.GetSchema(request_id=version, topic=self.name, schema_version=encoded)

        try:
            schema = broker.request(request, commands.GetSchemaResponse).schema
        except PulsarRefused as error:
            if error.status != HTTPStatus.NOT_FOUND or not is_deleted:
                raise
            return SchemaVersion(version, Schema(SchemaType.NONE), 0, is_deleted)

        properties = {pair.key: pair.value for pair in schema.properties}
        return SchemaVersion(
            version,
            Schema(parse_type(schema.type), schema.schema_data, properties),
            created_at_ms or 0,
            is_deleted,
        )

    def subscribe(self, partition: str, subscription: str, position: Position) -> None:
        """Create a subscription whose backlog starts at `position`, unless it exists."""
        path = _subscription_path(partition, subscription)
        self.admin.request("PUT", path, json=_message_id(position), allow=[HTTPStatus.CONFLICT])

    def seek(self, partition: str, subscription: str, position: Position) -> None:
        path = f"{_subscription_path(partition, subscription)}/resetcursor"
        self.admin.request("POST", path, json=_message_id(position), allow=[HTTPStatus.NOT_FOUND])

    def unsubscribe(self, partition: str, subscription: str) -> None:
        path = _subscription_path(partition, subscription)
        self.admin.request("DELETE", path, params={"force": True}, allow=[HTTPStatus.NOT_FOUND])

    def terminate(self, partition: str) -> None:
        """Make a partition reject messages forever."""
        self.admin.request("POST", f"{admin_path(partition)}/terminate")

    def _get(self, topic: str, resource: str) -> Any:
        response = self.admin.request("GET", f"{admin_path(topic)}/{resource}", allow=[HTTPStatus.NOT_FOUND])
        if not response.is_success:
            raise SourceNotFound(source=topic)
        return response.json()


def _subscription_path(partition: str, subscription: str) -> str:
    return f"{admin_path(partition)}/subscription/{subscription}"


def _message_id(position: Position) -> dict[str, int]:
    return {"ledgerId": position.ledger_id, "entryId": position.entry_id}


def _parse_position(text: str) -> Position:
    return Position(*map(int, text.split(":")))


def _parse_partition(name: str, stats: Any, internal: Any) -> Partition:
    cursors = {unquote_plus(key): cursor for key, cursor in internal["cursors"].items()}
    replicators = [peer for peer in stats["replication"].values() if peer.get("inboundConnection")]
    quota_bytes = stats.get("backlogQuotaLimitSize", -1)
    quota_seconds = stats.get("backlogQuotaLimitTime", -1)

    subscriptions = {
        key: subscription
        for key, subscription in stats["subscriptions"].items()
        if key != "__compaction" and not key.startswith(SUBSCRIPTION_PREFIX)
    }
    durable = {
        key: subscription for key, subscription in subscriptions.items() if subscription.get("durable", True)
    }

    return Partition(
        name=name,
        ledgers=_count_entries(internal),
        size_bytes=internal["totalSize"],
        producers=len(stats["publishers"]) + len(replicators),
        cursors={
            key: _parse_cursor(subscription, cursors.get(key, {})) for key, subscription in durable.items()
        },
        migration_subscriptions=frozenset(key for key in cursors if key.startswith(SUBSCRIPTION_PREFIX)),
        is_terminated=internal["state"] == "Terminated",
        is_compacted=internal.get("compactedLedger", {}).get("ledgerId", -1) >= 0,
        is_deduplicated=stats.get("deduplicationStatus") == "Enabled",
        is_replicated=bool(stats["replication"]),
        has_readers=len(durable) < len(subscriptions),
        backlog_quota_bytes=quota_bytes if quota_bytes >= 0 else None,
        backlog_quota_seconds=quota_seconds if quota_seconds > 0 else None,
    )


def _count_entries(internal: Any) -> dict[int, int]:
    """Return the number of entries in each ledger, up to the last confirmed entry."""
    last = _parse_position(internal["lastConfirmedEntry"])

    counts = {}
    for ledger in internal["ledgers"]:
        ledger_id = ledger["ledgerId"]
        if ledger_id < last.ledger_id:
            counts[ledger_id] = ledger["entries"]
        elif ledger_id == last.ledger_id:  # Pulsar reports 0 entries for the ledger that is still open.
            counts[ledger_id] = last.entry_id + 1
    return counts


def _parse_cursor(subscription: Any, cursor: Any) -> SourceCursor:
    ranges = _RANGE.findall(cursor.get("individuallyDeletedMessages", ""))
    return SourceCursor(
        mode=_MODES.get(subscription.get("type")),
        is_failover=subscription.get("type") == "Failover",
        is_sticky=subscription.get("keySharedMode") == "STICKY",
        consumers=len(subscription["consumers"]),
        backlog_entries=subscription["msgBacklog"],
        mark_delete=_parse_position(cursor.get("markDeletePosition", str(EARLIEST))),
        acknowledged=tuple((_parse_position(after), _parse_position(last)) for after, last in ranges),
    )
