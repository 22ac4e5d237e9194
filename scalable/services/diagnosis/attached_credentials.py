"""Find the credentials of attached Pulsar clusters that are about to expire and cannot be renewed."""

from collections.abc import Iterator

from scalable.domain.credential_expiry import describe_expiry
from scalable.domain.diagnosis.problems import Finding
from scalable.metadata import attached_credentials
from scalable.metadata.attached_credentials import StoredCredentials
from scalable.services import certificates

RENEWAL_WAIT_MS = 45_000
"""One failed attempt needs no notification."""


def find_cluster_credential_problems(*, now_ms: int) -> Iterator[Finding]:
    for stored in attached_credentials.read_all():
        yield from _check_certificate(stored, now_ms)
        yield from _check_renewal(stored, now_ms)
        yield from _check_fixed_token(stored, now_ms)


def _check_certificate(stored: StoredCredentials, now_ms: int) -> Iterator[Finding]:
    certificate = certificates.find_first_to_expire(stored.client_certificate.encode())
    if certificate and certificate.validity.needs_renewal(now_ms):
        yield describe_expiry(
            "certificate",
            f"pulsar/{stored.cluster}",
            certificate.validity,
            name=f"The client certificate for Pulsar cluster {stored.cluster}",
            fix="Renew the certificate, and save it with its key under Pulsar clusters.",
            details={"cluster": stored.cluster},
            now_ms=now_ms,
        )


def _check_renewal(stored: StoredCredentials, now_ms: int) -> Iterator[Finding]:
    if stored.renewal and stored.renewal.error:
        finding = describe_expiry(
            "pulsar_token",
            stored.cluster,
            stored.renewal.validity,
            name=f"The OAuth2 token for Pulsar cluster {stored.cluster}",
            fix=f"It cannot be renewed: {stored.renewal.error}. Repair the issuer, or save new client"
            " credentials under Pulsar clusters.",
            details={"cluster": stored.cluster},
            now_ms=now_ms,
        )
        yield finding._replace(wait_ms=RENEWAL_WAIT_MS)


def _check_fixed_token(stored: StoredCredentials, now_ms: int) -> Iterator[Finding]:
    if stored.token is None or stored.oauth2:
        return

    # Version 0.7 did not record when it saved a token, so such a token gets the longest warning.
    validity = certificates.read_token_validity(stored.token.reveal, saved_at_ms=stored.saved_at_ms or 0)
    if validity and validity.needs_renewal(now_ms):
        yield describe_expiry(
            "pulsar_token",
            stored.cluster,
            validity,
            name=f"The token for Pulsar cluster {stored.cluster}",
            fix="Save a new token under Pulsar clusters, or use OAuth2, whose tokens are renewed.",
            details={"cluster": stored.cluster},
            now_ms=now_ms,
        )
