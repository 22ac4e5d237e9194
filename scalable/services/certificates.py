"""Read the dates of certificates and tokens, and list the certificates that the nodes have in service."""

from collections.abc import Callable

import jwt
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from django.conf import settings

from scalable.domain.certificates import Certificate, TlsStatus
from scalable.domain.errors import CredentialUnreadable
from scalable.domain.validity import Validity
from scalable.metadata import certificates
from scalable.metadata.clock import milliseconds

FINGERPRINT_BYTES = 8


def list_statuses() -> dict[str, list[TlsStatus]]:
    """Return what each live node has in service, by the node's URL."""
    return certificates.read_statuses(timeout_seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS)


def parse_chain(chain_pem: bytes) -> list[Certificate]:
    """Return a certificate and its issuers, or nothing if they cannot be parsed."""
    try:
        return [_describe(parsed) for parsed in x509.load_pem_x509_certificates(chain_pem)]
    except ValueError, x509.InvalidVersion:
        return []


def find_first_to_expire(chain_pem: bytes) -> Certificate | None:
    """Skip issuers that expired before the certificate began. Some CAs include those for old clients."""
    chain = parse_chain(chain_pem)
    needed = [link for link in chain if not link.validity.has_expired(chain[0].validity.starts_at_ms)]
    return min(needed, key=lambda link: link.validity.expires_at_ms, default=None)


def read_token_validity(reveal: Callable[[], str], *, saved_at_ms: int) -> Validity | None:
    """Return None if a stored token states no expiry. An unknown lifetime starts when it was saved."""
    try:
        # Only the other system can verify the signature, and it did so before the token was saved.
        claims = jwt.decode(reveal(), options={"verify_signature": False})
        expires_at_ms = round(float(claims["exp"]) * 1000)
        if "ttl" in claims:
            return Validity(expires_at_ms - round(float(claims["ttl"]) * 1000), expires_at_ms)

        starts_at_ms = round(float(claims["iat"]) * 1000) if "iat" in claims else saved_at_ms
        return Validity(starts_at_ms, expires_at_ms)
    except CredentialUnreadable, jwt.InvalidTokenError, KeyError, OverflowError, TypeError, ValueError:
        return None


def _describe(parsed: x509.Certificate) -> Certificate:
    return Certificate(
        subject=parsed.subject.rfc4514_string(),
        fingerprint=parsed.fingerprint(SHA256())[:FINGERPRINT_BYTES].hex(),
        validity=Validity(
            milliseconds(parsed.not_valid_before_utc), milliseconds(parsed.not_valid_after_utc)
        ),
    )
