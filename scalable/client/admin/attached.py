"""Admin operations for attached Pulsar clusters."""

from __future__ import annotations

from collections.abc import Sequence

from scalable.client.admin.http import RestClient, join_path, page_items, topic_path
from scalable.client.credentials import mask
from scalable.domain.attached.topics import Allowance, Mode
from scalable.domain.names import TopicName
from scalable.wire import rest

ATTACHMENT_ROOT = "/admin/v2/scalable-attachments"


class AttachmentAdmin(RestClient):
    """Methods of `Admin` for attached Pulsar clusters. All except `get_attachment` require a superuser."""

    def attach_cluster(
        self,
        name: str,
        admin_url: str,
        *,
        service_url: str = "",
        token: str = "",
        ca_certificate: str = "",
        namespaces: Sequence[str] = (),
        mode: Mode = "observe",
        allows: Sequence[Allowance] = (),
    ) -> None:
        """Attach a Pulsar 5 cluster. Its scalable topics appear in tenants named `pulsar.NAME.TENANT`.

        Args:
            name: Up to 40 lowercase letters, digits, hyphens and underscores.
            admin_url: The cluster's HTTP address, such as `http://pulsar:8080`.
            service_url: The address of its binary protocol, such as `pulsar://pulsar:6650`.
            token: A Pulsar token. The server never returns it.
            ca_certificate: The trusted CA certificates, as PEM text.
            namespaces: Pulsar's `tenant/namespace` names to include. The default is all of them.
            mode: `observe`, `advise` or `manage`, for the topics without a mode of their own.
            allows: What users may do, given the usual permissions. `messages` needs `service_url`.

        Raises:
            AttachmentConflict: The name or URL is already attached.
            InvalidParameter: A value is malformed, or the server finds no Pulsar 5 at the URL.
            PulsarRefused: Pulsar rejected the token.
        """
        token = mask(token)
        body: dict[str, object] = {"adminUrl": admin_url, "token": token, "caCertificate": ca_certificate}
        access = {"serviceUrl": service_url, "allows": allows}
        # Servers of 0.6 refuse these fields.
        body |= {field: value for field, value in access.items() if value}
        self._call("PUT", _cluster_path(name), json={**body, "namespaces": namespaces, "mode": mode})

    def update_attached_cluster(
        self,
        name: str,
        *,
        admin_url: str | None = None,
        service_url: str | None = None,
        token: str | None = None,
        ca_certificate: str | None = None,
        namespaces: Sequence[str] | None = None,
        mode: Mode | None = None,
        allows: Sequence[Allowance] | None = None,
        brokers_upgraded: bool | None = None,
    ) -> None:
        """Change an attached cluster. Omitted values are unchanged.

        Args:
            name: The cluster's name.
            admin_url: A new address of the same cluster. If it uses a token, pass that again.
            service_url: A new address of its binary protocol, also with the token, or an empty string.
            token: A new token, or an empty string for none.
            ca_certificate: New CA certificates, or an empty string for the system's.
            namespaces: The namespaces to include, or an empty list for all. Other topics are detached.
            mode: The mode of the topics without one of their own.
            allows: All that users may do from now on, or an empty list for nothing.
            brokers_upgraded: Whether the brokers that cannot be asked all run Pulsar 5.0.2 or later.

        Raises:
            AttachedClusterNotFound: The cluster is not attached.
        """
        token = mask(token)
        body: dict[str, object] = {"adminUrl": admin_url, "token": token, "caCertificate": ca_certificate}
        newer = {"serviceUrl": service_url, "allows": allows, "brokersUpgraded": brokers_upgraded}
        body |= {field: value for field, value in newer.items() if value is not None}
        self._call("POST", _cluster_path(name), json={**body, "namespaces": namespaces, "mode": mode})

    def detach_cluster(self, name: str, *, force: bool = False) -> None:
        """Start detaching a cluster. It stays listed until Pulsar's autoscaler is back.

        This deletes the topics' history, policies and grants on this server, and no messages.

        Args:
            name: The cluster's name.
            force: Whether to finish even if Pulsar's autoscaler cannot be restored.

        Raises:
            AttachedClusterNotFound: The cluster is not attached.
        """
        self._call("DELETE", _cluster_path(name), params={"force": str(force).lower()})

    def list_attached_clusters(self) -> list[rest.AttachedCluster]:
        """Return the attached Pulsar clusters, ordered by name."""
        return page_items(self._json("GET", ATTACHMENT_ROOT), "clusters")

    def get_attached_cluster(self, name: str) -> rest.AttachedCluster:
        """Return an attached cluster's settings and state.

        Raises:
            AttachedClusterNotFound: The cluster is not attached.
        """
        return self._result(rest.AttachedCluster, "GET", _cluster_path(name))

    def get_attachment(self, topic: TopicName | str) -> rest.Attachment:
        """Return an attached topic's mode and freshness.

        Raises:
            TopicNotAttached: The topic is a local one.
        """
        return self._result(rest.Attachment, "GET", topic_path(topic, "attachment"))

    def set_attachment_mode(self, topic: TopicName | str, mode: Mode | None) -> None:
        """Set an attached topic's own mode.

        Args:
            topic: The topic's name on this server.
            mode: `observe`, `advise`, `manage`, or None to inherit the cluster's mode.

        Raises:
            TopicNotAttached: The topic is a local one.
        """
        self._call("PUT", topic_path(topic, "attachment"), json={"mode": mode})


def _cluster_path(name: str) -> str:
    return f"{ATTACHMENT_ROOT}/{join_path(name)}"
