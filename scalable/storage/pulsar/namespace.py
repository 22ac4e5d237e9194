"""Manage the Pulsar namespace that holds the segments' topics. Every call raises `PulsarAdmin`'s errors."""

import logging
import re
import time
from http import HTTPStatus
from typing import Any, NamedTuple

from scalable.domain.errors import PulsarNotConfigured, PulsarRefused, PulsarUnavailable
from scalable.pulsar.admin import PulsarAdmin
from scalable.storage.pulsar.ledgers import Ledgers, Position
from scalable.storage.types import EntryLocation

logger = logging.getLogger(__name__)

HOLD = "hold"
"""The subscription that keeps Pulsar from deleting entries. It never has a consumer."""
TRIM_GUARD = "hold-during-trim"
"""A copy of `hold` for the moment in which a topic's retention is lifted."""
SUBSCRIBE_ATTEMPTS = 10
SUBSCRIBE_RETRY_SECONDS = 0.1
_SEGMENT_TOPIC = re.compile(r"\w+-\d+-\d+-[0-9a-f]{12}")
_SEGMENT_OR_SYSTEM_TOPIC = re.compile(f"{_SEGMENT_TOPIC.pattern}|__.*")
_NO_QUOTA = {"limitSize": -1, "limitTime": -1, "policy": "producer_exception"}
_QUOTA_TYPES = ("destination_storage", "message_age")
_RETAIN_ALL = {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1}
_RETAIN_NOTHING = {"retentionTimeInMinutes": 0, "retentionSizeInMB": 0}


class Policy(NamedTuple):
    """A required value, the path that sets it, and its place in the namespace's policies."""

    path: str
    field: str
    value: Any


POLICIES = (
    Policy("autoTopicCreation", "autoTopicCreationOverride", {"allowAutoTopicCreation": False}),
    Policy("messageTTL", "message_ttl_in_seconds", 0),
    Policy("subscriptionExpirationTime", "subscription_expiration_time_minutes", 0),
    Policy(
        "inactiveTopicPolicies",
        "inactive_topic_policies",
        {"deleteWhileInactive": False, "inactiveTopicDeleteMode": "delete_when_no_subscriptions"},
    ),
    Policy("deduplication", "deduplicationEnabled", False),
    *(
        Policy(f"backlogQuota?backlogQuotaType={kind}", f"backlog_quota_map.{kind}", _NO_QUOTA)
        for kind in _QUOTA_TYPES
    ),
)


def is_storage_topic(name: str) -> bool:
    """Return whether a topic is named like those in which any installation stores a segment's payloads."""
    return _SEGMENT_TOPIC.fullmatch(name) is not None


class StorageNamespace:
    """`name` has the form `tenant/namespace`, and a topic has the form `tenant/namespace/topic`."""

    def __init__(self, admin: PulsarAdmin, name: str) -> None:
        self._admin = admin
        self.name = name

    def find_unsafe_policies(self) -> list[Policy] | None:
        """Return the policies that lack their required value, or None if the namespace does not exist."""
        response = self._admin.request("GET", f"namespaces/{self.name}", allow=[404])
        if not response.is_success:
            return None
        return [policy for policy in POLICIES if not _is_applied(policy, response.json())]

    def prepare(self) -> None:
        """Create the namespace and set its policies. Raises PulsarNotConfigured if others use it too."""
        unsafe = self.find_unsafe_policies()
        if unsafe is None:
            self._create()
            unsafe = list(POLICIES)
        elif unsafe:
            self._require_exclusive_use()

        for policy in unsafe:
            self._admin.request("POST", f"namespaces/{self.name}/{policy.path}", json=policy.value)

    def read_property(self, key: str) -> str | None:
        properties: dict[str, str] = self._admin.get(f"namespaces/{self.name}/properties")
        return properties.get(key)

    def write_property(self, key: str, value: str) -> None:
        self._admin.request("PUT", f"namespaces/{self.name}/properties", json={key: value})

    def list_topics(self) -> list[str]:
        return [name.removeprefix("persistent://") for name in self._admin.get(f"persistent/{self.name}")]

    def create_topic(self, topic: str) -> None:
        """Create a topic with its policies and its holding subscription, unless they exist."""
        try:
            self._admin.request("PUT", f"persistent/{topic}", json={})
        except PulsarRefused as error:
            # Pulsar also reports a conflict if the namespace has reached its limit of topics.
            if error.status != HTTPStatus.CONFLICT or self.read_ledgers(topic) is None:
                raise

        if not self._set_topic_policies(topic):
            logger.warning("Pulsar has no topic-level policies, so only `%s` protects %s", HOLD, topic)
        self._subscribe(topic, HOLD)

    def protect(self, topic: str) -> bool:
        """Restore a topic's own policies. Return False if Pulsar has none, or no longer has the topic."""
        path = f"persistent/{topic}"
        absent = [HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_FOUND]
        retention = self._admin.request("GET", f"{path}/retention", allow=absent)
        if not retention.is_success:
            return False

        if retention.content and _has_values(retention.json(), _RETAIN_ALL):
            quotas = self._admin.get(f"{path}/backlogQuotaMap") or {}
            is_unlimited = all(_has_values(quotas.get(kind), _NO_QUOTA) for kind in _QUOTA_TYPES)
            if is_unlimited and self._admin.get(f"{path}/messageTTL") == 0:
                return True
        return self._set_topic_policies(topic)

    def delete_topic(self, topic: str) -> None:
        self._admin.request("DELETE", f"persistent/{topic}", params={"force": True}, allow=[404])

    def read_entry(self, location: EntryLocation) -> bytes | None:
        """Return an entry's unverified bytes, or None if Pulsar does not have it."""
        path = f"persistent/{location.topic}/ledger/{location.ledger_id}/entry/{location.entry_id}"
        response = self._admin.request("GET", path, allow=[404])
        return response.content if response.is_success else None

    def read_ledgers(self, topic: str) -> Ledgers | None:
        """Return None if Pulsar confirms that the topic does not exist."""
        response = self._admin.request("GET", f"persistent/{topic}/internalStats", allow=[404])
        if response.is_success:
            return Ledgers.parse(response.json())

        # A proxy that has lost its route also answers 404.
        if b'"reason"' not in response.content:
            raise PulsarUnavailable(problem=f"a server that is not a broker did not find {topic}")
        return None

    def hold_from(self, topic: str, position: Position, subscription: str = HOLD) -> None:
        """Create or move a subscription, so that it holds the entries from a position on."""
        self._subscribe(topic, subscription)

        ledger_id, entry_id = position
        path = f"persistent/{topic}/subscription/{subscription}/resetcursor"
        self._admin.request("POST", path, json={"ledgerId": ledger_id, "entryId": entry_id})

    def trim(self, topic: str, position: Position) -> None:
        """Delete the ledgers of a protected topic that end before a position, where `hold` must be.

        If this is interrupted, call `protect` and `remove_trim_guard`. Until then, the two subscriptions
        keep the later entries.
        """
        path = f"persistent/{topic}"
        self.hold_from(topic, position, TRIM_GUARD)
        try:
            self._admin.request("POST", f"{path}/retention", json=_RETAIN_NOTHING)
            self._admin.request("POST", f"{path}/trim")
        finally:
            self._admin.request("POST", f"{path}/retention", json=_RETAIN_ALL)
        self.remove_trim_guard(topic)

    def remove_trim_guard(self, topic: str) -> None:
        self._admin.request("DELETE", f"persistent/{topic}/subscription/{TRIM_GUARD}", allow=[404])

    def _set_topic_policies(self, topic: str) -> bool:
        """Override everything by which a namespace can delete entries. Return False if Pulsar cannot."""
        path = f"persistent/{topic}"
        response = self._admin.request(
            "POST", f"{path}/messageTTL", params={"messageTTL": 0}, allow=[HTTPStatus.METHOD_NOT_ALLOWED]
        )
        if not response.is_success:
            return False

        self._admin.request("POST", f"{path}/retention", json=_RETAIN_ALL)
        for kind in _QUOTA_TYPES:
            params = {"backlogQuotaType": kind}
            self._admin.request("POST", f"{path}/backlogQuota", params=params, json=_NO_QUOTA)
        return True

    def _subscribe(self, topic: str, subscription: str) -> None:
        """Create a subscription at the first entry, unless it exists."""
        path = f"persistent/{topic}/subscription/{subscription}"
        earliest = {"ledgerId": -1, "entryId": -1}

        # Pulsar reports a busy subscription while another process is creating it.
        conflict = HTTPStatus.CONFLICT
        busy = HTTPStatus.PRECONDITION_FAILED
        for _ in range(SUBSCRIBE_ATTEMPTS - 1):
            response = self._admin.request("PUT", path, json=earliest, allow=[conflict, busy])
            if response.status_code != busy:
                return
            time.sleep(SUBSCRIBE_RETRY_SECONDS)
        self._admin.request("PUT", path, json=earliest, allow=[conflict])

    def _create(self) -> None:
        tenant, _, _ = self.name.partition("/")
        # Only a superuser may read a tenant, but the tenant's administrator may list its namespaces.
        if not self._admin.request("GET", f"namespaces/{tenant}", allow=[404]).is_success:
            body = {"allowedClusters": self._admin.get("clusters")}
            self._admin.request("PUT", f"tenants/{tenant}", json=body, allow=[409])
        self._admin.request("PUT", f"namespaces/{self.name}", json={}, allow=[409])

    def _require_exclusive_use(self) -> None:
        for topic in self.list_topics():
            _, _, short_name = topic.rpartition("/")
            if not _SEGMENT_OR_SYSTEM_TOPIC.fullmatch(short_name):
                raise PulsarNotConfigured(
                    problem=f"SCALABLE_PULSAR_NAMESPACE must not be shared, but it contains {topic}"
                )


def _is_applied(policy: Policy, actual: Any) -> bool:
    for name in policy.field.split("."):
        actual = (actual or {}).get(name)

    if isinstance(policy.value, dict):
        return _has_values(actual, policy.value)
    return bool(actual == policy.value)


def _has_values(actual: dict[str, Any] | None, required: dict[str, Any]) -> bool:
    return required.items() <= (actual or {}).items()
