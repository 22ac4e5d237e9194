"""Admin operations for the settings that a topic inherits from its namespace, and that from the server."""

from collections.abc import Collection, Mapping
from typing import Any, cast

from scalable.client.admin.http import (
    Json,
    RestClient,
    decode_body,
    epoch_params,
    namespace_path,
    scope_path,
    topic_path,
)
from scalable.domain.names import NamespaceName, SettingScope, TopicName
from scalable.wire import rest


class SettingsAdmin(RestClient):
    """Setting methods of `Admin`."""

    # Retention and session grace

    def get_retention(self, scope: SettingScope | str) -> rest.RetentionSetting:
        """Return the retention of a topic or namespace.

        Returns:
            `retentionSeconds` (None if inherited), and `effective` with its `value` and `source`.
        """
        return cast("rest.RetentionSetting", self._object("GET", scope_path(scope, "retentionPolicy")))

    def set_retention(self, scope: SettingScope | str, seconds: int) -> None:
        """Set how long messages are kept after every subscription has consumed them. -1 is forever."""
        self._call("POST", scope_path(scope, "retentionPolicy"), json={"retentionSeconds": seconds})

    def remove_retention(self, scope: SettingScope | str) -> None:
        """Make a topic or namespace inherit its retention."""
        self._call("DELETE", scope_path(scope, "retentionPolicy"))

    def get_session_grace(self, scope: SettingScope | str) -> rest.SessionGraceSetting:
        """Return the session grace of a topic or namespace.

        Returns:
            `sessionGraceSeconds` (None if inherited), and `effective` with its `value` and `source`.
        """
        return cast("rest.SessionGraceSetting", self._object("GET", scope_path(scope, "sessionGrace")))

    def set_session_grace(self, scope: SettingScope | str, seconds: float) -> None:
        """Set how long a disconnected consumer keeps its segments."""
        self._call("POST", scope_path(scope, "sessionGrace"), json={"sessionGraceSeconds": seconds})

    def remove_session_grace(self, scope: SettingScope | str) -> None:
        """Make a topic or namespace inherit its session grace."""
        self._call("DELETE", scope_path(scope, "sessionGrace"))

    # Switches of a namespace

    def get_auto_creation(self, namespace: str) -> bool | None:
        """Return whether a client's lookup creates a missing topic. None is the server's default."""
        response = self._call("GET", namespace_path(namespace, "autoTopicCreation"))
        return decode_body(response).get("allowAutoTopicCreation") if response.content else None

    def set_auto_creation(self, namespace: str, enabled: bool | None) -> None:
        """Set whether a client's lookup creates a missing topic. None restores the server's default."""
        body = None if enabled is None else {"allowAutoTopicCreation": enabled}
        self._call("POST" if body else "DELETE", namespace_path(namespace, "autoTopicCreation"), json=body)

    def get_deduplication(self, namespace: str) -> bool:
        """Return whether Pulsar producers are deduplicated by sequence id. The SDK's producers always are."""
        return self._call("GET", namespace_path(namespace, "deduplication")).content == b"true"

    def set_deduplication(self, namespace: str, enabled: bool | None) -> None:
        """Set whether Pulsar producers are deduplicated by sequence id. None removes the policy."""
        method = "DELETE" if enabled is None else "POST"
        self._call(method, namespace_path(namespace, "deduplication"), json=enabled)

    # Quotas, message TTL and subscription expiry

    def get_quota(self, topic: TopicName | str) -> rest.QuotaStatus:
        """Return a topic's limits, its usage and the counts of deleted messages."""
        return cast("rest.QuotaStatus", self._object("GET", topic_path(topic, "quota")))

    def get_namespace_quota(self, namespace: str) -> rest.NamespaceQuotaStatus:
        """Return a namespace's limits, its size and its largest topics.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        return cast("rest.NamespaceQuotaStatus", self._object("GET", namespace_path(namespace, "quota")))

    def set_quota(
        self,
        scope: SettingScope | str,
        *,
        total_storage_bytes: int | None = None,
        storage_bytes: int | None = None,
        backlog_bytes: int | None = None,
        action: rest.QuotaAction | None = None,
        message_ttl_seconds: int | None = None,
        subscription_expiry_seconds: int | None = None,
    ) -> None:
        """Change the limits of a topic or namespace. An omitted limit is unchanged, and -1 means no limit.

        Args:
            scope: The topic, or a `NamespaceName` to set the default for each of its topics.
            total_storage_bytes: For a namespace only: the size of all its topics together at which producers
                are rejected. Only a superuser can change or remove it.
            storage_bytes: The maximum size of a topic's stored messages.
            backlog_bytes: The maximum size of one subscription's unacknowledged messages.
            action: At either of these two limits, `reject` producers (the default) or `drop_oldest` messages.
            message_ttl_seconds: Delete messages of this age, even if they are unacknowledged.
            subscription_expiry_seconds: Delete subscriptions that have had no consumer for this long.

        Raises:
            InvalidParameter: A limit is 0.
        """
        limits = {
            "totalStorageBytes": total_storage_bytes,
            "storageBytes": storage_bytes,
            "backlogBytes": backlog_bytes,
            "action": action,
            "messageTtlSeconds": message_ttl_seconds,
            "subscriptionExpirySeconds": subscription_expiry_seconds,
        }
        body = {name: value for name, value in limits.items() if value is not None}
        self._call("POST", scope_path(scope, "quota"), json=body)

    def remove_quota(self, scope: SettingScope | str, *, only: Collection[str] | None = None) -> None:
        """Remove the limits that a topic or namespace sets. The topics of a namespace keep their own.

        Args:
            scope: The topic or a `NamespaceName`.
            only: The limits to remove, by their REST names, such as `storageBytes`. The default is all.
        """
        if only is None:
            self._call("DELETE", scope_path(scope, "quota"))
        else:
            self._call("POST", scope_path(scope, "quota"), json=dict.fromkeys(only))

    # Storage policies

    def get_storage_policy(self, scope: SettingScope | str) -> rest.StoragePolicy:
        """Return the storage backend of a topic or namespace, and its retained bytes in each backend."""
        return cast("rest.StoragePolicy", self._object("GET", scope_path(scope, "storagePolicy")))

    # Autoscale policies

    def get_policy(self, scope: SettingScope | str) -> Json | None:
        """Return the autoscale policy override of a topic or namespace, or `None` if it has none."""
        response = self._call("GET", _policy_path(scope))
        return None if response.status_code == 204 else dict(decode_body(response))

    def set_policy(
        self, scope: SettingScope | str, override: Mapping[str, Any], *, expected_epoch: int | None = None
    ) -> None:
        """Replace the autoscale policy override of a topic or namespace.

        Args:
            scope: The topic or a `NamespaceName`.
            override: Policy fields by their REST names. Omitted fields are inherited.
            expected_epoch: For a topic only: proceed only if the layout still has this epoch.

        Raises:
            MalformedPolicy: A policy field cannot be parsed.
            PolicyInvalid: The policy's values are out of range or inconsistent.
            UnknownField: The policy contains an unknown field.
            EpochMismatch: The epoch differs from `expected_epoch`.
            ValueError: `expected_epoch` is set for a namespace.
        """
        self._call(
            "POST", _policy_path(scope), params=_policy_params(scope, expected_epoch), json=dict(override)
        )

    def remove_policy(self, scope: SettingScope | str, *, expected_epoch: int | None = None) -> None:
        """Make a topic or namespace inherit its autoscale policy. See `set_policy` for `expected_epoch`."""
        self._call("DELETE", _policy_path(scope), params=_policy_params(scope, expected_epoch))

    def get_effective_policy(self, scope: SettingScope | str) -> rest.EffectivePolicy:
        """Return the resolved autoscale policy of a topic or namespace, and the source of each field."""
        return cast("rest.EffectivePolicy", self._object("GET", _policy_path(scope, "effective")))

    def preview_namespace_policy(self, namespace: str, override: Mapping[str, Any]) -> rest.EffectivePolicy:
        """Return the effective policy that a namespace would have with an override, without saving it.

        Raises:
            MalformedPolicy: A policy field cannot be parsed.
            PolicyInvalid: The policy's values are out of range or inconsistent.
        """
        path = _policy_path(NamespaceName.parse(namespace), "preview")
        return cast("rest.EffectivePolicy", self._object("POST", path, json=dict(override)))


def _policy_path(scope: SettingScope | str, *suffix: str) -> str:
    resource = "scalableTopicAutoScalePolicy" if isinstance(scope, NamespaceName) else "autoScalePolicy"
    return scope_path(scope, resource, *suffix)


def _policy_params(scope: SettingScope | str, expected_epoch: int | None) -> dict[str, int]:
    if expected_epoch is not None and isinstance(scope, NamespaceName):
        raise ValueError("expected_epoch applies only to topics")
    return epoch_params(expected_epoch)
