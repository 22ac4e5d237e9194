"""Listen address and public URLs of the web nodes."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from urllib.parse import urlsplit

from environs import ValidationError

from launch.ports import HOST, is_free
from launch.processes.process import LaunchError
from launch.tls import LOOPBACK, Tls
from scalable.utils.env import validate_node_url

WILDCARD_HOSTS = {"0.0.0.0": HOST, "::": "::1"}
"""Maps each wildcard address to its loopback address."""


@dataclass(frozen=True)
class Addresses:
    """The address that the nodes bind to and, optionally, one public URL per node."""

    host: str = HOST
    urls: tuple[str, ...] = ()

    @property
    def local_host(self) -> str:
        """The host that processes on this machine connect to."""
        return WILDCARD_HOSTS.get(self.host, self.host)

    def local_url(self, port: int, tls: Tls | None = None) -> str:
        """Return the URL that the instance's own processes use for a node."""
        name = tls.name_for(self.local_host) if tls else self.local_host
        scheme = "https" if tls else "http"
        return f"{scheme}://[{name}]:{port}" if ":" in name else f"{scheme}://{name}:{port}"

    def binary_url(self, port: int, tls: Tls | None, *, number: int) -> str:
        """Return the URL of a node's listener. An HTTP proxy does not carry Pulsar's protocol."""
        url = (
            self.urls[number]
            if self.urls and self.host not in {"localhost", *LOOPBACK}
            else self.local_url(port, tls)
        )
        name = urlsplit(url).hostname or ""
        return f"{'pulsar+ssl' if tls else 'pulsar'}://{f'[{name}]' if ':' in name else name}:{port}"

    def public_urls(self, local: Sequence[str]) -> tuple[str, ...]:
        """Return the configured public URLs, or the `local` URLs if there are none."""
        return self.urls or tuple(local)

    def is_behind_proxy(self, tls: Tls | None) -> bool:
        """Return whether a public URL implies a proxy: it has a path, or is HTTPS for a plain HTTP node."""
        return any(urlsplit(url).path or (tls is None and url.startswith("https:")) for url in self.urls)

    def is_exposed(self, tls: Tls | None) -> bool:
        """Return whether the nodes accept unencrypted connections from other machines."""
        return tls is None and self.host not in {"localhost", *LOOPBACK}

    def check(self, *, nodes: int) -> None:
        """Raise LaunchError if the host cannot be bound or the public URLs are invalid."""
        if not is_free(0, self.host):
            raise LaunchError(
                f"nodes cannot listen on {self.host}", "pass an address of this machine to --host"
            )
        if self.host in WILDCARD_HOSTS and not self.urls:
            raise LaunchError(
                f"clients cannot connect to the wildcard address {self.host}",
                "pass the node's public URL with --url",
            )
        for url in self.urls:
            try:
                validate_node_url(url)
            except ValidationError as error:
                raise LaunchError(f"invalid --url {url}: {error}") from None
        if self.urls and len(set(self.urls)) != nodes:
            raise LaunchError(
                f"each node needs its own URL: expected {nodes}, got {len(set(self.urls))}",
                "pass --url once per node, because consumers connect directly to a topic's leader",
            )


LOCAL_ONLY = Addresses()


def resolve_addresses(host: str, urls: Sequence[str]) -> Addresses:
    """Build the addresses from `--host` and `--url`, falling back to SCALABLE_NODE_URL."""
    configured = list(urls) or [os.environ.get("SCALABLE_NODE_URL", "")]
    return Addresses(host, tuple(url.rstrip("/") for url in configured if url))
