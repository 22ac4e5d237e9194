"""The calls that inspect a classic topic, and migrate it within its cluster. They need a Pulsar superuser.

Every call can be repeated, and raises PulsarUnavailable or PulsarRefused. None of them deletes anything.
"""

import json
from http import HTTPStatus
from typing import Annotated, Any

import msgspec

from scalable.domain.attached.subscriptions import is_sendable, validate_subscription
from scalable.domain.attached.topics import find_epoch_offset
from scalable.domain.attached.untrusted import Amount, clean_text
from scalable.domain.configuration.pulsar_policies import BacklogQuota, RemoteAction, Retention
from scalable.domain.errors import SourceNotFound, SourceNotMigratable
from scalable.domain.in_place_migration.plan import Plan
from scalable.domain.in_place_migration.snapshot import (
    CHECKED_POLICIES,
    COPIED_POLICIES,
    LOST_POLICIES,
    MAX_NAMED,
    Inherited,
    Partition,
    Snapshot,
)
from scalable.domain.migration import MAX_PARTITIONS, source_name
from scalable.domain.names import NamespaceName, SegmentName, TopicName
from scalable.domain.partitions import partition_names
from scalable.pulsar import policies, scalable_topics
from scalable.pulsar.admin import Parameters, PulsarAdmin, parse_json
from scalable.pulsar.scalable_topics import parsing
from scalable.pulsar.source import SourceTopic, admin_path

MAX_POLICY_BYTES = 8 * 1024

_Settings = dict[str, bool | int | float | str | None]
_POLICY_TYPES: dict[str, Any] = {
    "retention": dict[str, int],
    "messageTTL": int,
    "maxMessageSize": int,
    "delayedDelivery": _Settings,
    "persistence": _Settings,
    "replication": list[str],
    "compactionThreshold": int,
}
"""The policies whose values are used. Of the others, it only matters whether they are set."""


class _Metadata(msgspec.Struct):
    partitions: Annotated[int, msgspec.Meta(ge=0)]


class _PartitionedStats(msgspec.Struct):
    partitions: dict[str, Partition] = {}


class _Backlog(msgspec.Struct, rename="camel"):
    msg_backlog: Amount = 0


class _Backlogs(msgspec.Struct):
    subscriptions: dict[str, _Backlog] = {}


class _NamespacePolicies(msgspec.Struct):
    replication_clusters: list[str]
    backlog_quota_map: dict[str, BacklogQuota] = {}
    subscription_expiration_time_minutes: int | None = None
    compaction_threshold: int | None = None


class _BrokerConfiguration(msgspec.Struct, rename="camel"):
    backlog_quota_default_limit_second: int
    backlog_quota_default_retention_policy: RemoteAction
    subscription_expiration_time_minutes: int
    broker_service_compaction_threshold_in_bytes: int
    transaction_coordinator_enabled: bool


class InPlaceSource:
    """A classic topic, before and after its migration. `name` is Pulsar's, and must need no URL encoding."""

    def __init__(self, admin: PulsarAdmin, name: TopicName) -> None:
        self.admin = admin
        self.name = name
        self._source = source_name(name)
        self._path = admin_path(self._source)

    # Before the migration

    def has_superuser_token(self) -> bool:
        denials = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
        return self.admin.request("GET", policies.BROKER_CONFIGURATION, allow=denials).is_success

    def read_snapshot(self) -> Snapshot:
        """Raises SourceNotFound, or SourceNotMigratable for too many partitions."""
        metadata = self._find(f"{self._path}/partitions", _Metadata)
        if metadata is None:
            remedy = "Check the name with `scalable-topics pulsar classic list`. It omits migrated topics."
            raise SourceNotFound(source=self._source, remedy=remedy)
        if metadata.partitions > MAX_PARTITIONS:
            problem = f"it has {metadata.partitions:,} partitions, and the limit is {MAX_PARTITIONS}"
            remedy = "Move the applications to a new scalable topic."
            raise SourceNotMigratable(source=self._source, problem=problem, remedy=remedy)

        own_policies = self._read_own_policies()
        inherited = self._read_inherited_policies()
        has_properties = bool(self.admin.get(f"{self._path}/properties"))
        has_namesake = scalable_topics.read_topic(self.admin, self.name) is not None

        # Clients and transactions change the fastest, so they are read last.
        partitions = self.read_partitions(metadata.partitions)
        return Snapshot(
            partition_count=metadata.partitions,
            partitions=partitions,
            policies=own_policies,
            inherited=inherited,
            has_properties=has_properties,
            has_scalable_namesake=has_namesake,
        )

    def read_partitions(self, count: int) -> list[Partition]:
        """Return the stats of the partitions that exist. This loads them."""
        listed = _PartitionedStats()
        if count:
            path = f"{self._path}/partitioned-stats"
            listed = self._find(path, _PartitionedStats, params={"perPartition": True}) or listed

        # Pulsar also leaves out the partitions of a crashed broker. Only their own answer tells them apart.
        partitions = [
            listed.partitions.get(name) or self._find(f"{admin_path(name)}/stats", Partition)
            for name in partition_names(self._source, count)
        ]
        return [partition for partition in partitions if partition]

    def read_retry_backlogs(self, snapshot: Snapshot) -> dict[str, int]:
        """Return the largest backlog of each of the first few retry and dead-letter topics, in entries."""
        subscriptions = list(filter(is_sendable, snapshot.subscriptions))
        with parsing(self._path):
            names = SourceTopic(self.admin, self.name).find_retry_topics(subscriptions)

        backlogs = {}
        for name in names[:MAX_NAMED]:
            path = admin_path(name)
            stats = self._find(f"{path}/stats", _Backlogs) or self._find(
                f"{path}/partitioned-stats", _Backlogs
            )
            cursors = stats.subscriptions.values() if stats else ()
            backlogs[clean_text(name)] = max((cursor.msg_backlog for cursor in cursors), default=0)
        return backlogs

    def _read_own_policies(self) -> dict[str, Any]:
        own = {}
        for policy in (*COPIED_POLICIES, *LOST_POLICIES, *CHECKED_POLICIES):
            path = f"{self._path}/{policy}"
            for is_global in (True, False):  # The local value takes precedence.
                value = self._read_policy(path, {"isGlobal": is_global})
                # Pulsar reports some unset policies as empty or false. A number counts even if it is 0.
                if value or type(value) is int:
                    with parsing(path):
                        own[policy] = msgspec.convert(value, _POLICY_TYPES.get(policy, Any))
        return own

    def _read_policy(self, path: str, params: Parameters | None = None) -> Any:
        # The brokers answer 405 if they have topicLevelPoliciesEnabled=false.
        response = self.admin.request(
            "GET", path, params=params, allow=(HTTPStatus.METHOD_NOT_ALLOWED,), max_bytes=MAX_POLICY_BYTES
        )
        if not response.is_success or not response.content:
            return None

        with parsing(path):
            value = parse_json(response)
            if rb"\u0000" in json.dumps(value, ensure_ascii=False, allow_nan=False).encode():
                raise ValueError("the policy cannot be stored")
            return value

    def _read_inherited_policies(self) -> Inherited:
        namespace = NamespaceName(self.name.tenant, self.name.namespace)
        in_force = policies.read_level(self.admin, namespace).over(
            policies.read_configured_defaults(self.admin)
        )

        path = f"namespaces/{namespace.path}"
        with parsing(path):
            own = msgspec.convert(self.admin.get(path), _NamespacePolicies)
        with parsing(policies.BROKER_CONFIGURATION):
            configured = self.admin.get(policies.BROKER_CONFIGURATION)
            brokers = msgspec.convert(configured, _BrokerConfiguration, strict=False)

        default_age_quota = BacklogQuota(
            limit_time=brokers.backlog_quota_default_limit_second,
            policy=brokers.backlog_quota_default_retention_policy,
        )
        age_quota = own.backlog_quota_map.get("message_age", default_age_quota)
        return Inherited(
            retention=in_force.retention or Retention(),
            ttl_seconds=in_force.ttl_seconds or 0,
            quotas=[in_force.backlog_quota or BacklogQuota(), age_quota],
            subscription_expiry_minutes=_inherit(
                own.subscription_expiration_time_minutes, brokers.subscription_expiration_time_minutes
            ),
            replication_clusters=own.replication_clusters,
            compaction_threshold_bytes=_inherit(
                own.compaction_threshold, brokers.broker_service_compaction_threshold_in_bytes
            ),
            has_transactions=brokers.transaction_coordinator_enabled,
        )

    # The migration

    def prepare(self, segment: SegmentName, subscriptions: list[str]) -> None:
        """Create a segment with a cursor for each subscription. A cursor that exists stays where it is."""
        names = [validate_subscription(name) for name in subscriptions]
        self.admin.request("PUT", f"segments/{self.name.path}/{segment.descriptor}", json=names)

    def migrate(self) -> None:
        """This cannot be undone, and can have succeeded despite an error. Ask `is_migrated` then."""
        self.admin.request("POST", f"{scalable_topics.topic_path(self.name)}/migrate")

    def is_migrated(self, plan: Plan) -> bool:
        """A scalable topic that was merely created under the same name does not count."""
        scalable = scalable_topics.read_topic(self.admin, self.name)
        if scalable is None or not plan.could_result_in(scalable.layout):
            return False

        has_old_partitions = find_epoch_offset(scalable.layout) > 0
        return has_old_partitions or not self.read_partitions(plan.partitions)  # Pulsar has pruned them.

    # After the migration

    def read_new_policy(self, policy: str) -> Any:
        return self._read_policy(f"topic/{self.name.path}/{policy}")

    def write_new_policy(self, policy: str, value: Any) -> None:
        path = f"topic/{self.name.path}/{policy}"
        if policy == "messageTTL":
            self.admin.request("POST", path, params={policy: value})
        else:
            self.admin.request("POST", path, json=value)

    def terminate(self, partition: str) -> None:
        self.admin.request("POST", f"{admin_path(partition)}/terminate")

    def _find(self, path: str, expected: Any, *, params: Parameters | None = None) -> Any:
        """Return None if Pulsar itself, and not a proxy, says that the resource does not exist."""
        response = self.admin.request("GET", path, params=params, allow=(HTTPStatus.NOT_FOUND,))
        with parsing(path):
            if response.is_success:
                return parse_json(response, expected)
            if "reason" not in parse_json(response):
                raise ValueError(path)
        return None


def _inherit(of_namespace: int | None, of_brokers: int) -> int:
    return of_brokers if of_namespace is None else of_namespace
