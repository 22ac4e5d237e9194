"""A certificate authority for TLS tests."""

import datetime
import ipaddress
import shutil
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from scalable.wire.certificates import TlsFiles

LOCAL = (x509.DNSName("localhost"), x509.IPAddress(ipaddress.ip_address("127.0.0.1")))
VALIDITY = datetime.timedelta(days=1)


@dataclass(frozen=True)
class Issued:
    """A certificate with its key, as files."""

    cert: Path
    key: Path


class Authority:
    """A certificate authority for tests."""

    def __init__(self, directory: Path, name: str) -> None:
        self._directory, self._name = directory, name
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._certificate = self._sign(name, self._key, ())
        self.file = self._write(f"{name}.pem", self._certificate.public_bytes(Encoding.PEM))

    def issue(
        self, name: str, *names: x509.GeneralName, later: datetime.timedelta = datetime.timedelta()
    ) -> Issued:
        """Issue a certificate that is valid from one day before to one day after `now + later`."""
        key = ec.generate_private_key(ec.SECP256R1())
        certificate = self._sign(name, key, names, later=later)
        private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        return Issued(
            self._write(f"{self._name}-{name}.pem", certificate.public_bytes(Encoding.PEM)),
            self._write(f"{self._name}-{name}.key", private),
        )

    def _sign(
        self,
        name: str,
        key: ec.EllipticCurvePrivateKey,
        names: tuple[x509.GeneralName, ...],
        *,
        later: datetime.timedelta = datetime.timedelta(),
    ) -> x509.Certificate:
        now = datetime.datetime.now(datetime.UTC) + later
        subject, issuer = (
            x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, each)]) for each in (name, self._name)
        )
        builder = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(issuer)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - VALIDITY)
            .not_valid_after(now + VALIDITY)
            .add_extension(x509.BasicConstraints(ca=name == self._name, path_length=None), critical=True)
        )
        if names:
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        return builder.sign(self._key, hashes.SHA256())

    def _write(self, name: str, content: bytes) -> Path:
        file = self._directory / name
        file.write_bytes(content)
        file.chmod(0o600)
        return file


def mount_secret(folder: Path, issued: Issued, *authorities: Authority) -> TlsFiles:
    """Create or update a volume as Kubernetes does: only the link `..data` changes."""
    version = folder / f"..{uuid4().hex}"
    version.mkdir(parents=True)
    (version / "ca.crt").write_text("".join(authority.file.read_text() for authority in authorities))
    shutil.copy(issued.cert, version / "tls.crt")
    shutil.copy(issued.key, version / "tls.key")

    (folder / "..data_tmp").symlink_to(version.name)
    (folder / "..data_tmp").replace(folder / "..data")

    links = [folder / name for name in ("ca.crt", "tls.crt", "tls.key")]
    for link in links:
        if not link.is_symlink():
            link.symlink_to(f"..data/{link.name}")
    return TlsFiles(*map(str, links))
