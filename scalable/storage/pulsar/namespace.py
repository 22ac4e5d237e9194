"""Manage the Pulsar namespace that holds the segments' topics. Every call raises `PulsarAdmin`'s errors."""

import re
from typing import Any, NamedTuple

from scalable.domain.errors import PulsarNotConfigured
from scalable.pulsar.admin import PulsarAdmin
from scalable.storage.types import EntryLocation

HOLD = "hold"
"""The subscription that keeps Pulsar from deleting entries. It never has a consumer."""
_SEGMENT_OR_SYSTEM_TOPIC = re.compile(r"\w+-\d+-\d+-[0-9a-f]{12}|__.*")
_NO_QUOTA = {"limitSize": -1, "limitTime": -1, "policy": "producer_exception"}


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
        for kind in ("destination_storage", "message_age")
    ),
)


class StorageNamespace:
    """`name` has the form `tenant/namespace`, and a topic has the form `tenant/namespace/topic`."""

    def __init__(self, admin: PulsarAdmin, name: str) -> None:
        self._admin, self.name = admin, name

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
        """Create a topic and its holding subscription, unless they exist."""
        self._admin.request("PUT", f"persistent/{topic}", json={}, allow=[409])
        earliest = {"ledgerId": -1, "entryId": -1}
        self._admin.request("PUT", f"persistent/{topic}/subscription/{HOLD}", json=earliest, allow=[409])

    def delete_topic(self, topic: str) -> None:
        self._admin.request("DELETE", f"persistent/{topic}", params={"force": True}, allow=[404])

    def read_entry(self, location: EntryLocation) -> bytes | None:
        """Return an entry's unverified bytes, or None if Pulsar does not have it."""
        path = f"persistent/{location.topic}/ledger/{location.ledger_id}/entry/{location.entry_id}"
        response = self._admin.request("GET", path, allow=[404])
        return response.content if response.is_success else None

    def read_end(self, topic: str) -> tuple[int, int]:
        """Return the ledger id and entry id that follow the topic's last entry. A missing topic is empty."""
        response = self._admin.request("GET", f"persistent/{topic}/internalStats", allow=[404])
        if not response.is_success:
            return 0, 0
        ledger_id, entry_id = map(int, response.json()["lastConfirmedEntry"].split(":"))
        return ledger_id, entry_id + 1

    def release_before(self, topic: str, ledger_id: int, entry_id: int) -> None:
        """Let Pulsar delete the ledgers that end before an entry."""
        path = f"persistent/{topic}/subscription/{HOLD}/resetcursor"
        self._admin.request("POST", path, json={"ledgerId": ledger_id, "entryId": entry_id}, allow=[404])

    def _create(self) -> None:
        tenant = self.name.partition("/")[0]
        # Only a superuser may read a tenant, but the tenant's administrator may list its namespaces.
        if not self._admin.request("GET", f"namespaces/{tenant}", allow=[404]).is_success:
            body = {"allowedClusters": self._admin.get("clusters")}
            self._admin.request("PUT", f"tenants/{tenant}", json=body, allow=[409])
        self._admin.request("PUT", f"namespaces/{self.name}", json={}, allow=[409])

    def _require_exclusive_use(self) -> None:
        for topic in self.list_topics():
            if not _SEGMENT_OR_SYSTEM_TOPIC.fullmatch(topic.rpartition("/")[2]):
                raise PulsarNotConfigured(
                    problem=f"SCALABLE_PULSAR_NAMESPACE must not be shared, but it contains {topic}"
                )


def _is_applied(policy: Policy, actual: Any) -> bool:
    for name in policy.field.split("."):
        actual = (actual or {}).get(name)
    if isinstance(policy.value, dict):
        return bool(policy.value.items() <= (actual or {}).items())
    return bool(actual == policy.value)
