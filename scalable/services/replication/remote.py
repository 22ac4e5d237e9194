"""Check and configure a peer through its REST API. Call it outside database transactions."""

import ssl
import time
from dataclasses import dataclass, field
from typing import TypeVar
from urllib.parse import urlencode, urlsplit

import httpx
import msgspec

from scalable.client.admin.http import namespace_path, topic_path
from scalable.client.admin.replication import INSTALLATION_PATH, PEERS_PATH, rule_path
from scalable.client.credentials import validate_token
from scalable.domain.access import Permission
from scalable.domain.errors import (
    AlreadyExists,
    ChangeConflict,
    PeerInvalid,
    ReplicationNotFound,
    TopicNotFound,
)
from scalable.domain.names import SettingScope, TopicName
from scalable.domain.replication import MAX_PEERS
from scalable.domain.validity import Validity
from scalable.metadata import topics
from scalable.metadata.replication import peers
from scalable.metadata.replication.peers import PeerRecord, get_installation
from scalable.metadata.topics import TopicRecord
from scalable.services import certificates
from scalable.utils.threads import release_before_waiting
from scalable.utils.tls import load_client_certificate
from scalable.wire.preconditions import PRECONDITION_HEADER, SNAPSHOT_HEADER, SNAPSHOT_PREFERENCE
from scalable.wire.transport import client_context

# Connections


@dataclass(frozen=True, slots=True)
class PeerConnection:
    """Certificates and the key are in PEM format. `ca_certificate` replaces the system trust store."""

    url: str
    token: str = field(repr=False)
    ca_certificate: str = field(default="", repr=False)
    client_certificate: str = field(default="", repr=False)
    client_key: str = field(default="", repr=False)

    @classmethod
    def from_peer(cls, peer: PeerRecord) -> PeerConnection:
        """Decrypt a peer's credentials, or raise CredentialUnreadable."""
        return cls(
            peer.url,
            peer.token.reveal(),
            peer.ca_certificate,
            peer.client_certificate,
            peer.client_key.reveal(),
        )

    def ssl_context(self) -> ssl.SSLContext:
        """Create the TLS context. Raises SSLError if a certificate or the key is invalid."""
        if self.ca_certificate or self.url.lower().startswith("https:"):
            context = client_context(ca_pem=self.ca_certificate)
        else:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # Unused, so skip the system's certificates.

        if self.client_certificate or self.client_key:
            load_client_certificate(context, self.client_certificate, self.client_key)
        return context


def read_token_validity(peer: PeerRecord) -> Validity | None:
    return certificates.read_token_validity(peer.token.reveal, saved_at_ms=peer.updated_at_ms)


# Requests

T = TypeVar("T")

TIMEOUT_SECONDS = 12
MAX_SNAPSHOT_CHARACTERS = 8_000
MAX_RESPONSE_BYTES = 4 * 2**20
_CHECK_URL = "Use the URL of the peer's nodes, such as https://topics.example.com."
_GRANT = "On the peer, grant the replicate permission to the token's role."


class _Installation(msgspec.Struct, rename="camel"):
    lineage_id: str
    name: str = ""


class _Peers(msgspec.Struct):
    peers: list[_Installation]


class _Grant(msgspec.Struct):
    scope: str
    permissions: list[str]


class _Identity(msgspec.Struct):
    superuser: bool
    grants: list[_Grant]

    @property
    def replicated_scopes(self) -> list[str]:
        return [grant.scope for grant in self.grants if Permission.REPLICATE in grant.permissions]


class RemoteRule(msgspec.Struct, rename="camel"):
    scope: str
    peer: str
    paused: bool
    backlog_quota_bytes: int


class _Replication(msgspec.Struct):
    rules: list[RemoteRule]


class _Error(msgspec.Struct):
    code: str
    reason: str
    hint: str


@dataclass(frozen=True, slots=True)
class RemotePeer:
    """All methods raise PeerInvalid, which names the setting at fault and never contains a credential."""

    name: str
    connection: PeerConnection

    def identify(self) -> str:
        """Verify the URL, the TLS settings and the token. Return the peer's lineage id."""
        self._validate()
        lineage_id = self._get(INSTALLATION_PATH, _Installation).lineage_id
        if lineage_id == get_installation().lineage_id:
            remedy = "Use the URL of another installation. If it is a copy, run detach_installation there."
            raise self._invalid("url", "it is this installation", remedy)

        identity = self._get("/admin/v2/identity", _Identity)
        if not (identity.superuser or identity.replicated_scopes):
            raise self._invalid("token", "the token lacks the replicate permission", _GRANT)
        return lineage_id

    def check_scope(self, scope: SettingScope) -> None:
        """Verify that the peer has the namespace and lets the token replicate into the scope."""
        identity = self._get("/admin/v2/identity", _Identity)
        granted_paths = [
            path for path in identity.replicated_scopes if f"{scope.path}/".startswith(f"{path}/")
        ]
        if not (identity.superuser or granted_paths):
            raise self._invalid("peer", f"its token lacks the replicate permission on {scope.path}", _GRANT)

        # A grant inside a namespace proves that the namespace exists.
        if not any("/" in path for path in granted_paths):
            self._request("GET", namespace_path(f"{scope.tenant}/{scope.namespace}"))

    def enable_reverse(self, scope: SettingScope, *, backlog_quota_bytes: int | None) -> None:
        """Make the peer replicate the scope to this installation, unless one of its rules does so."""
        own_name = self._find_own_name()
        if isinstance(scope, TopicName):  # The rule needs its topic before a replicator has created it.
            body = describe_replica(topics.read(scope), peers.read(self.name), recreate=True)
            self._request("POST", topic_path(scope, "replication", "open"), body=body)

        # A new rule for a topic would override the quota and the pause of its namespace's rule.
        if self._find_rule(scope, own_name) is None:
            path = f"{rule_path(scope, own_name)}?createOnly=true"
            self._request(
                "PUT", path, body={"backlogQuotaBytes": backlog_quota_bytes}, ignore=(AlreadyExists.code,)
            )

    def find_reverse(self, scope: SettingScope) -> RemoteRule | None:
        """Return the rule by which the peer replicates the scope to this installation, if it has one."""
        return self._find_rule(scope, self._find_own_name())

    def take_snapshot(self) -> str | None:
        """Return the peer's snapshot for `remove_reverse`, unless its release has none."""
        _, headers = self._respond("GET", INSTALLATION_PATH, headers={"Prefer": SNAPSHOT_PREFERENCE})
        return headers.get(SNAPSHOT_HEADER, "")[:MAX_SNAPSHOT_CHARACTERS] or None

    def remove_reverse(self, scope: SettingScope, *, snapshot: str | None = None) -> None:
        """Remove the peer's rule for this installation, if it has one.

        Raises ChangeConflict if the rule has changed since the peer's `snapshot`.
        """
        path = rule_path(scope, self._find_own_name())
        headers = {PRECONDITION_HEADER: snapshot} if snapshot else {}
        self._respond("DELETE", path, headers=headers, ignore=(ReplicationNotFound.code, TopicNotFound.code))

    def _find_rule(self, scope: SettingScope, own_name: str) -> RemoteRule | None:
        # A namespace's rules come before those of its topics, so the first page has all that can apply.
        level = "topic" if isinstance(scope, TopicName) else "namespace"
        query = urlencode({level: scope.path, "limit": 2 * MAX_PEERS})
        listed = self._get(f"/admin/v2/scalable-replication?{query}", _Replication).rules

        by_scope = {rule.scope: rule for rule in listed if rule.peer == own_name}
        return by_scope.get(scope.path) or by_scope.get(f"{scope.tenant}/{scope.namespace}")

    def _find_own_name(self) -> str:
        lineage_id = get_installation().lineage_id
        for peer in self._get(PEERS_PATH, _Peers).peers:
            if peer.lineage_id == lineage_id:
                return peer.name

        problem = "it has not registered this installation as a peer"
        raise self._invalid("bothWays", problem, "Register this installation there, or use one direction.")

    def _validate(self) -> None:
        connection = self.connection
        if not _is_plain_url(connection.url):
            problem = "the URL must use http or https, and have no credentials, query or fragment"
            raise self._invalid("url", problem, _CHECK_URL)
        has_certificates = connection.ca_certificate or connection.client_certificate
        if has_certificates and not connection.url.startswith("https"):
            raise self._invalid("url", "certificates require an https URL", _CHECK_URL)

        try:
            validate_token(connection.token)
        except ValueError as error:
            raise self._invalid("token", "the token is malformed", str(error)) from None

        if "PRIVATE KEY" in connection.ca_certificate + connection.client_certificate:
            problem = "a certificate contains a private key"
            raise self._invalid("clientKey", problem, "Pass the key separately, so that it is encrypted.")

        # The CA certificate is loaded alone first, so that the error names the right setting.
        trust_only = PeerConnection(connection.url, "", connection.ca_certificate)
        for name, checked in (("caCertificate", trust_only), ("clientCertificate", connection)):
            try:
                checked.ssl_context()
            except ssl.SSLError, TypeError, ValueError:
                remedy = "Use the PEM format. A client certificate needs its key, without a passphrase."
                raise self._invalid(name, f"{name} cannot be loaded", remedy) from None

    def _get(self, path: str, shape: type[T]) -> T:
        return self._decode(self._request("GET", path), shape, status=200)

    def _request(self, method: str, path: str, *, body: object = None, ignore: tuple[str, ...] = ()) -> bytes:
        content, _ = self._respond(method, path, headers={}, body=body, ignore=ignore)
        return content

    def _respond(
        self,
        method: str,
        path: str,
        *,
        headers: dict[str, str],
        body: object = None,
        ignore: tuple[str, ...] = (),
    ) -> tuple[bytes, httpx.Headers]:
        try:
            status, content, response_headers = self._exchange(method, path, body, headers)
        except (httpx.HTTPError, httpx.InvalidURL, OSError, UnicodeError) as failure:
            remedy = "Check the URL, the network and the certificates."
            raise self._invalid("url", f"the request failed ({failure})", remedy) from None

        if status == httpx.codes.UNAUTHORIZED:
            raise self._invalid("token", "it rejected the token", "Use a valid token that the peer issued.")
        if status >= 300:
            error = self._decode(content, _Error, status=status)
            if error.code == ChangeConflict.code:
                reason = error.reason.replace(self.connection.token, "***").removesuffix(".")
                raise ChangeConflict(change=f"the rule on {self.name}", problem=reason.partition(": ")[2])
            if error.code not in ignore:
                raise self._invalid("url", f'it responded "{error.reason}"', f"On the peer: {error.hint}")
        return content, response_headers

    def _exchange(
        self, method: str, path: str, body: object, headers: dict[str, str]
    ) -> tuple[int, bytes, httpx.Headers]:
        release_before_waiting()  # The peer may call back, and that request needs a connection too.
        deadline = time.monotonic() + TIMEOUT_SECONDS
        content = bytearray()

        with httpx.stream(
            method,
            self.connection.url + path,
            json=body,
            headers={
                "Authorization": f"Bearer {self.connection.token}",
                "Accept-Encoding": "identity",
                **headers,
            },
            verify=self.connection.ssl_context(),
            timeout=TIMEOUT_SECONDS,
            trust_env=False,
        ) as response:
            for chunk in response.iter_bytes():
                content += chunk
                if len(content) > MAX_RESPONSE_BYTES or time.monotonic() > deadline:
                    raise httpx.ReadError("the response is too large or too slow")
        return response.status_code, bytes(content), response.headers

    def _decode(self, content: bytes, shape: type[T], *, status: int) -> T:
        try:
            return msgspec.json.decode(content, type=shape)
        except msgspec.DecodeError, UnicodeError, RecursionError:
            problem = f"its response (HTTP {status}) is not from a Scalable Topics server"
            raise self._invalid("url", problem, _CHECK_URL) from None

    def _invalid(self, field: str, problem: str, remedy: str) -> PeerInvalid:
        if field == "url":  # The text can quote the other server, which may echo the request.
            problem = problem.replace(self.connection.token, "***")
            remedy = remedy.replace(self.connection.token, "***")
        return PeerInvalid(peer=self.name, field=field, problem=problem, remedy=remedy)


def describe_replica(
    topic: TopicRecord, peer: PeerRecord, *, recreate: bool, link_age_seconds: float = 0
) -> dict[str, object]:
    """Return the request body that opens a topic on a peer, or creates it there."""
    return {
        "lineageId": get_installation().lineage_id,
        "peerLineageId": peer.lineage_id,
        "segments": len(topic.layout.active),
        "properties": topic.properties,
        "recreate": recreate,
        "linkAgeSeconds": link_age_seconds,
    }


def _is_plain_url(url: str) -> bool:
    try:
        parts = urlsplit(url)
        has_address = bool(parts.hostname) and parts.port != 0
    except ValueError:
        return False

    has_forbidden_character = any(character in url for character in "@?#, ")
    return has_address and url.startswith(("http://", "https://")) and not has_forbidden_character
