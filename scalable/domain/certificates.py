"""The certificates that nodes have in service, and their problems."""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from scalable.domain.credential_expiry import describe_expiry
from scalable.domain.diagnosis.problems import Finding, Resource
from scalable.domain.validity import Validity

UNUSABLE_WAIT_MS = 30_000
"""A renewal writes several files, so they may disagree for a moment."""
MAX_NAMED_NODES = 3


@dataclass(frozen=True, slots=True)
class Certificate:
    subject: str
    fingerprint: str
    validity: Validity


@dataclass(frozen=True, slots=True)
class TlsStatus:
    """What a node uses for one port, or for one kind of outgoing connection.

    `certificate` is the first of its chain to expire. `error` says why the present `files` are unused.
    """

    use: str
    files: str
    certificate: Certificate | None
    error: str = ""


def describe_expiring(statuses: Mapping[str, Sequence[TlsStatus]], *, now_ms: int) -> Iterator[Finding]:
    """Yield one problem for each certificate, however many nodes share it. `statuses` is by node URL."""
    urls_by_certificate: dict[Certificate, set[str]] = defaultdict(set)
    for url, node_statuses in statuses.items():
        for status in node_statuses:
            if status.certificate and status.certificate.validity.needs_renewal(now_ms):
                urls_by_certificate[status.certificate].add(url)

    for certificate, urls in urls_by_certificate.items():
        nodes = ", ".join(sorted(urls)[:MAX_NAMED_NODES])
        if len(urls) > MAX_NAMED_NODES:
            nodes += f" and {len(urls) - MAX_NAMED_NODES} more"

        yield describe_expiry(
            "certificate",
            certificate.fingerprint,
            certificate.validity,
            name=f"The certificate {certificate.subject or certificate.fingerprint} of {nodes}",
            fix="Renew the certificate, and replace its files. The nodes need no restart.",
            details={"nodes": sorted(urls)},
            now_ms=now_ms,
        )


def describe_unusable(statuses: Mapping[str, Sequence[TlsStatus]]) -> Iterator[Finding]:
    """Yield one problem for each node that cannot load some files. `statuses` is by node URL."""
    for url, node_statuses in statuses.items():
        failed = next((status for status in node_statuses if status.error), None)
        if failed is None:
            continue

        yield Finding(
            "credential",
            "warning",
            Resource(),
            f"The node {url} cannot use the certificate files {failed.files}: {failed.error}.",
            "Install a complete, valid certificate with its key. Until then, the node keeps what it has"
            " loaded, so do not restart it.",
            {"cause": "certificate_unusable", "nodes": [url]},
            subject=f"certificate_files/{url}",
            wait_ms=UNUSABLE_WAIT_MS,
        )
