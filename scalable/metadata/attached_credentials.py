"""Queries for the credentials of attached Pulsar clusters, and for the renewal of their OAuth2 tokens."""

from dataclasses import dataclass
from typing import Any

import msgspec

from scalable.domain.errors import AttachedClusterNotFound
from scalable.domain.oauth2 import OAuth2Client, Renewal
from scalable.metadata.clock import optional_milliseconds
from scalable.models import AttachedCluster
from scalable.models.credentials import Credential


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredCredentials:
    """A cluster's credentials, with the secrets still encrypted. Only an OAuth2 token has a `renewal`."""

    cluster: str
    ca_certificate: str
    client_certificate: str
    token: Credential | None
    saved_at_ms: int | None
    oauth2: dict[str, str] | None
    client_secret: Credential | None
    renewal: Renewal | None

    def reveal_oauth2(self) -> OAuth2Client | None:
        """Raises CredentialUnreadable."""
        if self.oauth2 is None or self.client_secret is None:
            return None
        return OAuth2Client(**self.oauth2, client_secret=self.client_secret.reveal())


def read(cluster: str) -> StoredCredentials:
    """Raises AttachedClusterNotFound."""
    for row in AttachedCluster.objects.filter(name=cluster):
        return to_credentials(row)
    raise AttachedClusterNotFound(cluster=cluster)


def read_all() -> list[StoredCredentials]:
    return [to_credentials(row) for row in AttachedCluster.objects.order_by("name")]


def to_credentials(row: AttachedCluster) -> StoredCredentials:
    return StoredCredentials(
        cluster=row.name,
        ca_certificate=row.ca_certificate,
        client_certificate=row.client_certificate,
        token=row.token,
        saved_at_ms=optional_milliseconds(row.token_saved_at),
        oauth2=row.oauth2,
        client_secret=row.client_secret,
        renewal=msgspec.convert(row.renewal, Renewal) if row.renewal else None,
    )


def oauth2_columns(client: OAuth2Client | None, renewal: Renewal | None) -> dict[str, Any]:
    """Raises SecretKeyRequired."""
    if client is None:
        return {"oauth2": None, "client_secret": None, "renewal": None}

    public = msgspec.to_builtins(client)
    secret = Credential.encrypt(public.pop("client_secret"))
    return {"oauth2": public, "client_secret": secret, "renewal": msgspec.to_builtins(renewal)}


def write_renewal(before: StoredCredentials, renewal: Renewal, *, token: str | None = None) -> None:
    """Do nothing if the credentials have been replaced since `before`, as they are with each new URL."""
    columns = {"renewal": msgspec.to_builtins(renewal)}
    if token is not None:
        columns["token"] = Credential.encrypt(token)
    AttachedCluster.objects.filter(name=before.cluster, client_secret=before.client_secret).update(**columns)
