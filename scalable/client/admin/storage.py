"""Admin operations for storage policies."""

from __future__ import annotations

from scalable.client.admin.http import RestClient, topic_path
from scalable.client.admin.tenants import namespace_path
from scalable.domain.names import TopicName
from scalable.domain.storage import StorageBackend
from scalable.wire import rest


class StorageAdmin(RestClient):
    """Storage methods of `Admin`."""

    def get_storage_policy(self, topic: TopicName | str) -> rest.StoragePolicy:
        """Return a topic's storage backend and its retained bytes in each backend."""
        return self._result(rest.StoragePolicy, "GET", topic_path(topic, "storagePolicy"))

    def set_storage_policy(self, topic: TopicName | str, backend: StorageBackend) -> None:
        """Select where a topic stores new messages. Stored messages stay where they are.

        Args:
            topic: The topic name.
            backend: `postgres` or `pulsar`.

        Raises:
            PulsarNotConfigured: The server has no Pulsar cluster.
        """
        self._call("POST", topic_path(topic, "storagePolicy"), json={"backend": backend})

    def remove_storage_policy(self, topic: TopicName | str) -> None:
        """Make a topic inherit its namespace's storage backend."""
        self._call("DELETE", topic_path(topic, "storagePolicy"))

    def get_namespace_storage_policy(self, namespace: str) -> rest.StoragePolicy:
        """Return a namespace's storage backend and its retained bytes in each backend.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        return self._result(rest.StoragePolicy, "GET", namespace_path(namespace, "storagePolicy"))

    def set_namespace_storage_policy(self, namespace: str, backend: StorageBackend) -> None:
        """Select where a namespace stores new messages. Stored messages stay where they are.

        Args:
            namespace: The namespace, as `tenant/namespace`.
            backend: `postgres` or `pulsar`.

        Raises:
            NamespaceNotFound: The namespace does not exist.
            PulsarNotConfigured: The server has no Pulsar cluster.
        """
        self._call("POST", namespace_path(namespace, "storagePolicy"), json={"backend": backend})

    def remove_namespace_storage_policy(self, namespace: str) -> None:
        """Make a namespace inherit the server's storage backend.

        Raises:
            NamespaceNotFound: The namespace does not exist.
        """
        self._call("DELETE", namespace_path(namespace, "storagePolicy"))
