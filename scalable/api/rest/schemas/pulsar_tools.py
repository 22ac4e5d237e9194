"""Request and response types that exist for Apache Pulsar's admin client and CLI."""

from collections.abc import Mapping
from math import ceil
from typing import Annotated, Any, Literal

from msgspec import Meta, field

from scalable.api.core.parsing import Body, Query
from scalable.api.rest.schemas.access import check_clusters
from scalable.api.rest.schemas.common import MAX_BIGINT
from scalable.domain.errors import InvalidParameter
from scalable.services.policies import MAX_SECONDS

UNLIMITED = -1
NamespacePolicies = dict[str, Any]
"""Pulsar's Policies. The Java client sends every field, even if the user sets none."""
_POLICY_DEFAULTS = {
    "offload_threshold": -1,
    "offload_threshold_in_seconds": -1,
    "subscription_auth_mode": "None",
    "schema_compatibility_strategy": "UNDEFINED",
    "is_allow_auto_update_schema_with_replicator": True,
}


class BrokerHealthQuery(Query):
    """Both parameters are ignored."""

    topic_version: Literal["V1", "V2"] = "V2"
    broker_id: str = ""


class PulsarRetentionBody(Body):
    """Pulsar's RetentionPolicies. -1 means unlimited. The size must be -1 unless the time is 0."""

    retention_time_in_minutes: Annotated[int, Meta(ge=UNLIMITED, le=MAX_SECONDS // 60)]
    retention_size_in_mb: Annotated[int, Meta(ge=UNLIMITED, le=MAX_BIGINT)] = field(
        name="retentionSizeInMB", default=UNLIMITED
    )


def parse_retention_seconds(body: PulsarRetentionBody) -> int:
    minutes = body.retention_time_in_minutes
    if minutes and body.retention_size_in_mb != UNLIMITED:
        problem = "it must be -1, because retention is time-based; set a storage quota to limit the size"
        raise InvalidParameter(
            parameter="retentionSizeInMB", value=body.retention_size_in_mb, problem=problem
        )
    return UNLIMITED if minutes == UNLIMITED else minutes * 60


def serialize_retention(seconds: float) -> dict[str, int]:
    """Round up, so that a client that writes the value back does not shorten the retention."""
    minutes = UNLIMITED if seconds == UNLIMITED else ceil(seconds / 60)
    return {"retentionTimeInMinutes": minutes, "retentionSizeInMB": UNLIMITED if minutes else 0}


def check_namespace_policies(policies: NamespacePolicies) -> None:
    """Reject any policy that would be ignored. Bundles only spread load over brokers, so they may be set."""
    for name, value in policies.items():
        if name in {"replication_clusters", "allowed_clusters"} and isinstance(value, list):
            check_clusters(map(str, value))
        elif name != "bundles" and not _is_unset(value) and value != _POLICY_DEFAULTS.get(name):
            problem = "a new namespace has no policies; create it first, then set them"
            raise InvalidParameter(parameter=name[:100], value=str(value)[:100], problem=problem)


def _is_unset(value: object) -> bool:
    if isinstance(value, Mapping):
        return all(each == {} for each in value.values())
    return value is None or value is False or value == []
