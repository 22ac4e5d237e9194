"""The addresses and credentials of a Pulsar cluster."""

from dataclasses import dataclass, field
from typing import Self

from django.conf import settings

from scalable.domain.errors import PulsarNotConfigured


@dataclass(frozen=True, kw_only=True)
class PulsarConfig:
    """How to reach one cluster. An empty string means that the option is not used.

    Attributes:
        admin_url: The HTTP address, without `/admin/v2`.
        service_url: The `pulsar://` or `pulsar+ssl://` address. The admin client does not need it.
        token: A bearer token.
        tls_ca: The path of the trusted CA certificates.
        tls_ca_pem: Trusted CA certificates as text. Only the admin client supports this form.
        tls_cert: The path of a client certificate.
        tls_key: The path of that certificate's key.
    """

    admin_url: str
    service_url: str = ""
    token: str = field(default="", repr=False)
    tls_ca: str = ""
    tls_ca_pem: str = field(default="", repr=False)
    tls_cert: str = ""
    tls_key: str = ""

    @classmethod
    def from_settings(cls) -> Self:
        """Return the cluster that the settings name. Raise `PulsarNotConfigured` if there is none."""
        if not is_configured():
            raise PulsarNotConfigured(problem="PULSAR_URL and PULSAR_ADMIN_URL are not set")
        return cls(
            admin_url=settings.PULSAR_ADMIN_URL,
            service_url=settings.PULSAR_URL,
            token=settings.PULSAR_TOKEN,
            tls_ca=settings.PULSAR_TLS_CA,
            tls_cert=settings.PULSAR_TLS_CERT,
            tls_key=settings.PULSAR_TLS_KEY,
        )


def is_configured() -> bool:
    """Return whether the settings name a Pulsar cluster."""
    return bool(settings.PULSAR_URL and settings.PULSAR_ADMIN_URL)
