"""Admin operations for attached Pulsar clusters."""

from collections.abc import Sequence
from typing import cast

from scalable.client.admin.http import RestClient, join_path, page_items, topic_path
from scalable.client.credentials import mask
from scalable.client.names import resolve_topic
from scalable.domain.names import TopicName
from scalable.domain.oauth2 import OAuth2Client
from scalable.wire import rest

ATTACHMENT_ROOT = "/admin/v2/scalable-attachments"
CLASSIC_ROOT = "/admin/v2/scalable-classic-topics"


class AttachmentAdmin(RestClient):
    """Methods of `Admin` for attached Pulsar clusters. All except those that read topics need a superuser."""

    def attach_cluster(
        self,
        name: str,
        admin_url: str,
        *,
        service_url: str = "",
        token: str = "",
        oauth2: OAuth2Client | None = None,
        ca_certificate: str = "",
        client_certificate: str = "",
        client_key: str = "",
        namespaces: Sequence[str] = (),
        mode: rest.Mode = "observe",
        allows: Sequence[rest.Allowance] = (),
    ) -> None:
        """Attach a Pulsar 5 cluster. Its scalable topics appear in tenants named `pulsar.NAME.TENANT`.

        Args:
            name: Up to 40 lowercase letters, digits, hyphens and underscores.
            admin_url: The cluster's HTTP address, such as `http://pulsar:8080`.
            service_url: The address of its binary protocol, such as `pulsar://pulsar:6650`.
            token: A Pulsar token. The server never returns it.
            oauth2: Client credentials with which the server gets its tokens, instead of `token`.
            ca_certificate: The trusted CA certificates, as PEM text.
            client_certificate: The certificate that the server presents to Pulsar, as PEM text.
            client_key: That certificate's unencrypted key, as PEM text. The server never returns it.
            namespaces: Pulsar's `tenant/namespace` names to include. The default is all of them.
            mode: `observe`, `advise` or `manage`, for the topics without a mode of their own.
            allows: What users may do, given the usual permissions. `messages` needs `service_url`.

        Raises:
            AttachmentConflict: The name or URL is already attached.
            InvalidParameter: A value is malformed, or the server finds no Pulsar 5 at the URL.
            PulsarRefused: Pulsar rejected the credentials.
        """
        token, client_key = mask(token), mask(client_key)
        body = {
            "adminUrl": admin_url,
            "serviceUrl": service_url,
            "token": token,
            "caCertificate": ca_certificate,
            **_credential_fields(oauth2, client_certificate, client_key),
            "namespaces": namespaces,
            "mode": mode,
            "allows": allows,
        }
        self._call("PUT", _cluster_path(name), json=body)

    def update_attached_cluster(
        self,
        name: str,
        *,
        admin_url: str | None = None,
        service_url: str | None = None,
        token: str | None = None,
        oauth2: OAuth2Client | None = None,
        ca_certificate: str | None = None,
        client_certificate: str | None = None,
        client_key: str | None = None,
        namespaces: Sequence[str] | None = None,
        mode: rest.Mode | None = None,
        allows: Sequence[rest.Allowance] | None = None,
        brokers_upgraded: bool | None = None,
        force: bool = False,
    ) -> None:
        """Change an attached cluster. Omitted values are unchanged.

        Args:
            name: The cluster's name.
            admin_url: A new address of the same cluster. Pass its token, `oauth2` or client key again.
            service_url: A new address of its binary protocol, also with the secrets, or an empty string.
            token: A new token, or an empty string for none. Either ends the use of OAuth2.
            oauth2: New client credentials, which replace a token.
            ca_certificate: New CA certificates, or an empty string for the system's.
            client_certificate: A new client certificate, or an empty string for none.
            client_key: Its key, or an empty string for none.
            namespaces: The namespaces to include, or an empty list for all. Other topics are detached.
            mode: The mode of the topics without one of their own.
            allows: All that users may do from now on, or an empty list for nothing.
            brokers_upgraded: Whether the brokers that cannot be asked all run Pulsar 5.0.2 or later.
            force: Whether `namespaces` may leave out a present one, or name one that Pulsar lacks.

        Raises:
            AttachedClusterNotFound: The cluster is not attached.
            NamespacesRemoved: The change would delete a namespace's grants, policies and history.
        """
        token, client_key = mask(token), mask(client_key)
        body: dict[str, object] = {"adminUrl": admin_url, "token": token, "caCertificate": ca_certificate}
        newer = {
            "serviceUrl": service_url,
            "allows": allows,
            "brokersUpgraded": brokers_upgraded,
            **_credential_fields(oauth2, client_certificate, client_key),
        }
        body |= {field: value for field, value in newer.items() if value is not None}
        body |= {"namespaces": namespaces, "mode": mode}
        self._call("POST", _cluster_path(name), params={"force": "true"} if force else {}, json=body)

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
        return cast("rest.AttachedCluster", self._object("GET", _cluster_path(name)))

    def get_attachment(self, topic: TopicName | str) -> rest.Attachment:
        """Return an attached topic's mode and freshness.

        Raises:
            TopicNotAttached: The topic is a local one.
        """
        return cast("rest.Attachment", self._object("GET", topic_path(topic, "attachment")))

    def set_attachment_mode(self, topic: TopicName | str, mode: rest.Mode | None) -> None:
        """Set an attached topic's own mode.

        Args:
            topic: The topic's name on this server.
            mode: `observe`, `advise`, `manage`, or None to inherit the cluster's mode.

        Raises:
            TopicNotAttached: The topic is a local one.
        """
        self._call("PUT", topic_path(topic, "attachment"), json={"mode": mode})

    def search_classic_topics(
        self,
        *,
        namespace: str | None = None,
        search: str = "",
        sort: rest.ClassicTopicSort = "name",
        descending: bool = False,
        limit: int = 100,
        offset: int = 0,
    ) -> rest.ClassicTopicPage:
        """Return the classic topics in the attached namespaces that the caller can look up.

        Args:
            namespace: Include only this namespace, as `pulsar.CLUSTER.TENANT/NAMESPACE`.
            search: Include only topics whose name contains this text.
            sort: `name`, `partitions`, `published`, `delivered`, `backlog`, `storage` or `reasons`.
            descending: Reverse the order. Topics with unknown figures stay last.
            limit: The page size.
            offset: The number of results to skip.
        """
        params = {
            "namespace": namespace or "",
            "search": search,
            "sort": sort,
            "descending": descending,
            "limit": limit,
            "offset": offset,
        }
        return cast("rest.ClassicTopicPage", self._object("GET", CLASSIC_ROOT, params=params))

    def get_classic_topic(self, topic: TopicName | str) -> rest.ClassicTopicDetails:
        """Read a classic topic's partitions, subscriptions and clients from Pulsar, which loads the topic.

        Args:
            topic: The name on this server, as `pulsar.CLUSTER.TENANT/NAMESPACE/TOPIC`.

        Raises:
            ClassicTopicNotFound: No attached cluster lists the topic.
        """
        name = resolve_topic(topic)
        path = f"{CLASSIC_ROOT}/{join_path(name.tenant, name.namespace, name.name)}"
        return cast("rest.ClassicTopicDetails", self._object("GET", path))


def _credential_fields(
    oauth2: OAuth2Client | None, client_certificate: str | None, client_key: str | None
) -> dict[str, object]:
    fields: dict[str, object] = {"clientCertificate": client_certificate, "clientKey": client_key}
    if oauth2:
        fields["oauth2"] = {
            "issuerUrl": oauth2.issuer_url,
            "clientId": oauth2.client_id,
            "clientSecret": mask(oauth2.client_secret),
            "audience": oauth2.audience,
            "scope": oauth2.scope,
        }
    return fields


def _cluster_path(name: str) -> str:
    return f"{ATTACHMENT_ROOT}/{join_path(name)}"
