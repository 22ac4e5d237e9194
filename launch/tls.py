"""Validate and apply the TLS options of `./run up`."""

import ssl
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from cryptography import x509

from launch.ports import HOST
from launch.processes.process import LaunchError
from scalable.wire.certificates import TlsFiles
from scalable.wire.secret_files import describe_exposure
from scalable.wire.transport import shared_context

LOCAL_NAME = "localhost"
LOOPBACK = {HOST, "::1"}


@dataclass(frozen=True)
class Tls:
    """The node certificate and key. Setting `client_ca` enables mutual TLS.

    The instance's own processes also use this certificate as their client certificate.
    """

    cert: Path
    key: Path
    client_ca: Path | None = None

    def name_for(self, host: str) -> str:
        """Return a name for `host` that the certificate covers. Raise LaunchError if there is none."""
        names = _read_alternative_names(self.cert)
        local = host in LOOPBACK
        if host in _hosts(names) or (local and LOCAL_NAME in _hosts(names)):
            return host if host in _hosts(names) else LOCAL_NAME
        raise LaunchError(
            f"the certificate {self.cert} covers neither {host} nor {LOCAL_NAME}"
            if local
            else f"the certificate {self.cert} does not cover {host}",
            "add the address as a subject alternative name, because local processes connect to it",
        )

    def check(self, host: str = HOST) -> None:
        """Raise LaunchError unless the files are usable and the certificate is valid for `host`."""
        try:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(self.cert, self.key)
            if self.client_ca is not None:
                context.load_verify_locations(self.client_ca)
        except (OSError, ssl.SSLError) as error:
            raise LaunchError(
                f"the certificate cannot be used: {error}", "use PEM files and a key without a password"
            ) from error
        if warning := describe_exposure(self.key):
            print(f"warning: {warning}", file=sys.stderr)
        self.name_for(host)
        _check_validity(self.cert, datetime.now(UTC))

    @property
    def server_options(self) -> tuple[str, ...]:
        """The TLS options for uvicorn."""
        options = ("--ssl-certfile", str(self.cert), "--ssl-keyfile", str(self.key))
        if self.client_ca is None:
            return options
        return (
            *options,
            "--ssl-ca-certs",
            str(self.client_ca),
            "--ssl-cert-reqs",
            str(int(ssl.CERT_REQUIRED)),
        )

    @property
    def listener_settings(self) -> dict[str, str]:
        """The same options for the listener of Pulsar's protocol."""
        return {
            "SCALABLE_BINARY_TLS_CERT": str(self.cert),
            "SCALABLE_BINARY_TLS_KEY": str(self.key),
            "SCALABLE_BINARY_TLS_CLIENT_CA": str(self.client_ca or ""),
        }

    @property
    def context(self) -> ssl.SSLContext:
        """A client context for connecting to the nodes."""
        return shared_context(
            TlsFiles(ca_file=str(self.cert), cert_file=str(self.cert), key_file=str(self.key))
        )

    def environment(self) -> dict[str, str]:
        """Return the environment variables that configure the SDK to connect to the nodes."""
        return {
            "SCALABLE_TLS_CA": str(self.cert),
            "SCALABLE_TLS_CERT": str(self.cert),
            "SCALABLE_TLS_KEY": str(self.key),
        }


def _check_validity(cert: Path, now: datetime) -> None:
    certificate = _read(cert)
    first, last = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if not first <= now <= last:
        raise LaunchError(f"the certificate {cert} is only valid from {first} to {last}", "renew it")


def _read(cert: Path) -> x509.Certificate:
    return x509.load_pem_x509_certificates(cert.read_bytes())[0]


def _read_alternative_names(cert: Path) -> x509.SubjectAlternativeName:
    try:
        return _read(cert).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return x509.SubjectAlternativeName([])


def _hosts(names: x509.SubjectAlternativeName) -> set[str]:
    addresses = {str(address) for address in names.get_values_for_type(x509.IPAddress)}
    return addresses | set(names.get_values_for_type(x509.DNSName))
