"""Read the dates of certificates, and list those that the nodes have in service."""

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from django.conf import settings

from scalable.domain.certificates import Certificate, TlsStatus
from scalable.domain.credential_expiry import Validity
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
    except (ValueError, x509.InvalidVersion):
        return []


def find_first_to_expire(chain_pem: bytes) -> Certificate | None:
    """Skip issuers that expired before the certificate began. Some CAs include those for old clients."""
    chain = parse_chain(chain_pem)
    needed = [link for link in chain if not link.validity.has_expired(chain[0].validity.starts_at_ms)]
    return min(needed, key=lambda link: link.validity.expires_at_ms, default=None)


def _describe(parsed: x509.Certificate) -> Certificate:
    return Certificate(
        subject=parsed.subject.rfc4514_string(),
        fingerprint=parsed.fingerprint(SHA256())[:FINGERPRINT_BYTES].hex(),
        validity=Validity(
            milliseconds(parsed.not_valid_before_utc), milliseconds(parsed.not_valid_after_utc)
        ),
    )
