"""The address and decrypted credentials of a peer."""

from __future__ import annotations

import ssl
from dataclasses import dataclass, field
from tempfile import NamedTemporaryFile

from scalable.metadata.peers.peers import PeerRecord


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
        context = ssl.create_default_context(cadata=self.ca_certificate or None)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        if self.client_certificate or self.client_key:
            # The ssl module loads a key only from a file. Only this user can read the temporary one.
            with NamedTemporaryFile("w") as file:
                file.write(f"{self.client_certificate}\n{self.client_key}\n")
                file.flush()
                context.load_cert_chain(file.name, password="")  # Without a password, OpenSSL would prompt.
        return context
