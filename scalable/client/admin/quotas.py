"""Admin operations for quotas, message TTL and subscription expiry."""

from __future__ import annotations

from collections.abc import Collection

from scalable.client.admin.http import RestClient, topic_path
from scalable.client.admin.tenants import namespace_path
from scalable.domain.names import TopicName
from scalable.domain.quotas import QuotaAction
from scalable.wire import rest


class QuotaAdmin(RestClient):
    """Quota methods of `Admin`."""

    def get_quota(self, topic: TopicName | str) -> rest.QuotaStatus:
        """Return a topic's limits, its usage and the counts of deleted messages."""
        return self._result(rest.QuotaStatus, "GET", topic_path(topic, "quota"))

    def set_quota(
        self,
        topic: TopicName | str,
        *,
        storage_bytes: int | None = None,
        backlog_bytes: int | None = None,
        action: QuotaAction | None = None,
        message_ttl_seconds: int | None = None,
        subscription_expiry_seconds: int | None = None,
    ) -> None:
        """Change a topic's limits. An omitted limit is unchanged, and -1 means no limit.

        Args:
            topic: The topic name.
            storage_bytes: The maximum size of all stored messages.
            backlog_bytes: The maximum size of one subscription's unacknowledged messages.
            action: At either limit, `reject` producers (the default) or `drop_oldest` messages.
            message_ttl_seconds: Delete messages of this age, even if they are unacknowledged.
            subscription_expiry_seconds: Delete subscriptions that have had no consumer for this long.

        Raises:
            InvalidParameter: A limit is 0.
        """
        body = _provided(
            storageBytes=storage_bytes,
            backlogBytes=backlog_bytes,
            action=action,
            messageTtlSeconds=message_ttl_seconds,
            subscriptionExpirySeconds=subscription_expiry_seconds,
        )
        self._call("POST", topic_path(topic, "quota"), json=body)

    def remove_quota(self, topic: TopicName | str, *, only: Collection[str] | None = None) -> None:
        """Make a topic inherit limits from its namespace.

        Args:
            topic: The topic name.
            only: The limits to remove, as `get_quota` names them. The default is all.
        """
        self._remove_limits(topic_path(topic, "quota"), only)

    def get_namespace_quota(self, namespace: str) -> rest.NamespaceQuotaStatus:
        """Return a namespace's limits, its size and its largest topics.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        return self._result(rest.NamespaceQuotaStatus, "GET", namespace_path(namespace, "quota"))

    def set_namespace_quota(
        self,
        namespace: str,
        *,
        total_storage_bytes: int | None = None,
        storage_bytes: int | None = None,
        backlog_bytes: int | None = None,
        action: QuotaAction | None = None,
        message_ttl_seconds: int | None = None,
        subscription_expiry_seconds: int | None = None,
    ) -> None:
        """Change a namespace's limits. An omitted limit is unchanged, and -1 means no limit.

        Args:
            namespace: The namespace, as `tenant/namespace`.
            total_storage_bytes: The size of all topics together at which producers are rejected. Only a
                superuser can change or remove it.
            storage_bytes: The default for each topic. See `set_quota`.
            backlog_bytes: The default for each topic.
            action: The default for each topic.
            message_ttl_seconds: The default for each topic.
            subscription_expiry_seconds: The default for each topic.

        Raises:
            NamespaceNotFound: The namespace does not exist.
            InvalidParameter: A limit is 0.
        """
        body = _provided(
            totalStorageBytes=total_storage_bytes,
            storageBytes=storage_bytes,
            backlogBytes=backlog_bytes,
            action=action,
            messageTtlSeconds=message_ttl_seconds,
            subscriptionExpirySeconds=subscription_expiry_seconds,
        )
        self._call("POST", namespace_path(namespace, "quota"), json=body)

    def remove_namespace_quota(self, namespace: str, *, only: Collection[str] | None = None) -> None:
        """Remove limits of a namespace. Its topics keep their own.

        Args:
            namespace: The namespace, as `tenant/namespace`.
            only: The limits to remove, as `get_namespace_quota` names them. The default is all.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        self._remove_limits(namespace_path(namespace, "quota"), only)

    def _remove_limits(self, path: str, only: Collection[str] | None) -> None:
        if only is None:
            self._call("DELETE", path)
        else:
            self._call("POST", path, json=dict.fromkeys(only))


def _provided(**fields: int | str | None) -> dict[str, int | str]:
    return {name: value for name, value in fields.items() if value is not None}
