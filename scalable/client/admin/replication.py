"""Admin operations for peers and replication."""

from typing import cast

from scalable.client.admin.http import (
    RestClient,
    decode_body,
    join_path,
    page_items,
    scope_path,
)
from scalable.client.credentials import mask
from scalable.client.names import resolve_topic
from scalable.domain.names import NamespaceName, SettingScope, TopicName
from scalable.wire import rest

INSTALLATION_PATH = "/admin/v2/installation"
PEERS_PATH = "/admin/v2/peers"


class ReplicationAdmin(RestClient):
    """Replication methods of `Admin`."""

    def get_installation(self) -> rest.Installation:
        """Return the identity of this installation."""
        return cast("rest.Installation", self._object("GET", INSTALLATION_PATH))

    def set_peer(
        self,
        name: str,
        *,
        url: str,
        token: str,
        ca_certificate: str = "",
        client_certificate: str = "",
        client_key: str = "",
    ) -> None:
        """Register another installation, or replace all its settings. Requires a superuser.

        Args:
            name: The local name of the peer: up to 64 letters, digits, hyphens and underscores.
            url: The URL at which this installation's servers reach the peer.
            token: A token that the peer issued for a role with the `replicate` permission.
            ca_certificate: PEM certificates to trust instead of the system trust store.
            client_certificate: A PEM certificate for mutual TLS.
            client_key: The PEM key of that certificate.

        Raises:
            PeerInvalid: The peer is unreachable, rejects the token, or is this installation.
        """
        token, client_key = mask(token), mask(client_key)
        body = {
            "url": url,
            "token": token,
            "caCertificate": ca_certificate,
            "clientCertificate": client_certificate,
            "clientKey": client_key,
        }
        self._call("PUT", f"{PEERS_PATH}/{join_path(name)}", json=body)

    def list_peers(self) -> list[rest.Peer]:
        """Return all peers with their state, rate and lag, if the caller can replicate anything."""
        return page_items(self._json("GET", PEERS_PATH), "peers")

    def get_peer(self, name: str) -> rest.Peer:
        """Return a peer, without its credentials. Requires a superuser.

        Raises:
            PeerNotFound: The peer does not exist.
        """
        return cast("rest.Peer", self._object("GET", f"{PEERS_PATH}/{join_path(name)}"))

    def delete_peer(self, name: str, *, force: bool = False) -> None:
        """Delete a peer. Requires a superuser.

        Args:
            name: The name of the peer.
            force: Also remove its replication rules, which releases their backlogs.

        Raises:
            PeerInUse: The peer has rules and `force` is not set.
        """
        self._call("DELETE", f"{PEERS_PATH}/{join_path(name)}", params={"force": force})

    def enable_replication(
        self,
        scope: SettingScope | str,
        peer: str,
        *,
        both_ways: bool = False,
        backlog_quota_bytes: int | None = None,
        preview: bool = False,
    ) -> rest.ReplicationPreview | None:
        """Replicate all retained and future messages to a peer, or change the quota of an existing rule.

        Args:
            scope: A topic, or `tenant/namespace` for all its current and future topics.
            peer: The name of the peer.
            both_ways: Also add the opposite rule. The peer must have registered this installation. If a rule
                there already covers the scope, that rule stays as it is, with its quota.
            backlog_quota_bytes: The backlog of a topic above which its oldest messages are not replicated.
                A new rule has no quota. To remove one, pass `2**53 - 1`.
            preview: Only return what would happen to the rules.

        Raises:
            PeerInvalid: The peer is unreachable, lacks the namespace, or does not permit the replication.
        """
        body = {"bothWays": both_ways, "backlogQuotaBytes": backlog_quota_bytes}
        params = {"preview": True} if preview else {}
        response = self._call("PUT", rule_path(scope, peer), params=params, json=body)
        return cast("rest.ReplicationPreview", decode_body(response)) if preview else None

    def pause_replication(self, scope: SettingScope | str, peer: str) -> None:
        """Stop sending a topic or `tenant/namespace` to a peer. The backlog grows up to its quota.

        Raises:
            ReplicationNotFound: Nothing in the scope is replicated to the peer.
        """
        self._call("POST", rule_path(scope, peer, "pause"))

    def resume_replication(
        self, scope: SettingScope | str, peer: str, *, skip_rejected: bool = False
    ) -> None:
        """Restart paused or stopped replication.

        Args:
            scope: A topic or `tenant/namespace`.
            peer: The name of the peer.
            skip_rejected: Let each stopped topic skip the data that the peer rejects. This records a gap.

        Raises:
            ReplicationNotFound: Nothing in the scope is replicated to the peer.
        """
        self._call("POST", rule_path(scope, peer, "resume"), params={"skipRejected": skip_rejected})

    def remove_replication(
        self,
        scope: SettingScope | str,
        peer: str,
        *,
        both_ways: bool = False,
        force: bool = False,
        preview: bool = False,
        peer_snapshot: str | None = None,
    ) -> rest.ReplicationPreview | None:
        """Remove a rule. The peer keeps the messages that it has.

        Args:
            scope: A topic or `tenant/namespace`.
            peer: The name of the peer.
            both_ways: Also remove the opposite rule on the peer.
            force: Remove it although this installation has messages that the peer would then never get.
            preview: Only return what would happen to the rules.
            peer_snapshot: The `peerSnapshot` of a preview. The opposite rule must not have changed since.

        Raises:
            ReplicationNotFound: The scope has no rule of its own.
            ReplicationPending: There are such messages, and `force` is not set.
        """
        params: dict[str, object] = {"bothWays": both_ways, "force": force}
        if peer_snapshot:
            params["peerSnapshot"] = peer_snapshot
        if preview:
            params["preview"] = True
        response = self._call("DELETE", rule_path(scope, peer), params=params)
        return cast("rest.ReplicationPreview", decode_body(response)) if preview else None

    def acknowledge_replication_gaps(self, scope: SettingScope | str, peer: str) -> None:
        """Clear the reported gaps of a topic or `tenant/namespace`. The audit log keeps their counts."""
        self._call("DELETE", rule_path(scope, peer, "gaps"))

    def rebind_replication_source(self, scope: SettingScope | str, lineage_id: str, role: str) -> None:
        """Let another role write in the name of an installation that replicates to this one.

        Args:
            scope: A topic or `tenant/namespace`.
            lineage_id: The lineage id of the other installation. See `get_installation`.
            role: The role of the token that the other installation now uses.

        Raises:
            InvalidParameter: No topic in the scope receives messages from that installation.
        """
        self._call("PUT", _scope_path(scope, "replication", "sources", lineage_id), json={"role": role})

    def get_replication(
        self, scope: SettingScope | str | None = None, *, limit: int = 100, offset: int = 0
    ) -> rest.Replication:
        """Return the rules, and the state, rate, lag and gaps of each topic and peer.

        Args:
            scope: A topic or `tenant/namespace`. The default is everything that the caller can see.
            limit: The maximum length of each list, up to 1,000.
            offset: The number of entries to skip in each list.
        """
        params = _select(scope, limit=limit, offset=offset)
        return cast("rest.Replication", self._object("GET", "/admin/v2/scalable-replication", params=params))

    def check_failover(
        self,
        scope: SettingScope | str | None = None,
        *,
        settle_seconds: int = 0,
        limit: int = 100,
        offset: int = 0,
    ) -> rest.Failover:
        """Return whether applications can move to this installation from those that replicate to it.

        The answer rests on what has arrived here, so it is also available after the other one is lost.

        Args:
            scope: A topic or `tenant/namespace`. The default is everything that the caller can see.
            settle_seconds: Acknowledgements that arrived this recently raise no `replay` risk, because their
                results may be on their way. Pass it only to monitor a source that runs.
            limit: The maximum number of topics, up to 1,000. The status covers all of them.
            offset: The number of topics to skip.
        """
        params = _select(scope, limit=limit, offset=offset)
        if settle_seconds:
            params["settleSeconds"] = settle_seconds
        return cast("rest.Failover", self._object("GET", "/admin/v2/scalable-failover", params=params))

    def forget_replication_source(self, scope: SettingScope | str, lineage_id: str) -> None:
        """Leave an installation out of `check_failover`, until it sends again. Its messages stay.

        Args:
            scope: A topic or `tenant/namespace`.
            lineage_id: The lineage id of the other installation, as `check_failover` returns it.

        Raises:
            InvalidParameter: No topic in the scope receives messages from that installation.
        """
        self._call("DELETE", _scope_path(scope, "replication", "sources", lineage_id))


def _select(scope: SettingScope | str | None, *, limit: int, offset: int) -> dict[str, int | str]:
    params: dict[str, int | str] = {"limit": limit, "offset": offset}
    if scope is not None:
        name = _resolve(scope)
        params["topic" if isinstance(name, TopicName) else "namespace"] = name.path
    return params


def rule_path(scope: SettingScope | str, peer: str, *suffix: str) -> str:
    return _scope_path(scope, "replication", "peers", peer, *suffix)


def _scope_path(scope: SettingScope | str, *parts: str) -> str:
    return scope_path(_resolve(scope), *parts)


def _resolve(scope: SettingScope | str) -> SettingScope:
    if not isinstance(scope, str):
        return scope
    return NamespaceName.parse(scope) if scope.count("/") == 1 else resolve_topic(scope)
