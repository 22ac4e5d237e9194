"""A TLS context that follows its files.

Each change of the files gets a complete new context. Loading them into the context in service would leave it
without a usable pair if the key does not match, and a context cannot forget a CA. The SNI callback works only
for servers, and resumed sessions would outlive a removed CA.

The files are compared before each handshake. With a timer, nodes that trust exactly the certificate in the
file would refuse each other until all timers had fired.
"""

import logging
import ssl
from collections.abc import Callable, Hashable
from pathlib import Path
from typing import Any, NamedTuple, Self

logger = logging.getLogger(__name__)


class TlsFiles(NamedTuple):
    """The paths that a context is loaded from. An unused one is empty."""

    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    ca_folder: str = ""

    def __str__(self) -> str:
        return ", ".join(dict.fromkeys(filter(None, self)))

    def with_system_trust(self) -> TlsFiles:
        """Add the system's trust store, unless `ca_file` replaces it."""
        if self.ca_file:
            return self

        system = ssl.get_default_verify_paths()
        return self._replace(ca_file=system.cafile or "", ca_folder=system.capath or "")

    def read_version(self) -> Hashable:
        """Follow links, because Kubernetes updates a Secret by replacing one. Raises OSError."""
        statuses = [Path(path).stat() for path in self if path]
        return tuple((file.st_ino, file.st_size, file.st_mtime_ns, file.st_ctime_ns) for file in statuses)


class Loaded(NamedTuple):
    """The context in service, and the content of its `cert_file`. `error` says why newer files are unused."""

    context: ssl.SSLContext
    chain_pem: bytes
    version: Hashable
    error: str = ""


class RenewingContext(ssl.SSLContext):
    """Starts each connection with the latest usable version of some files. Open connections are unaffected.

    It only passes connections on to the context that `load` has returned, so its own options have no effect.

    Args:
        files: The files that `load` reads.
        load: Creates a context. An error of the first call is raised, and later errors are logged.
        check_renewal: Gets the content of a new `cert_file`, and raises ValueError to refuse it.
    """

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(
        self,
        files: TlsFiles,
        load: Callable[[], ssl.SSLContext],
        *,
        check_renewal: Callable[[bytes], None] | None = None,
    ) -> None:
        self.files = files
        self._load = load
        self._check_renewal = check_renewal
        self._loaded = self._read(is_renewal=False)

    def wrap_socket(self, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        return self.refresh().context.wrap_socket(*args, **kwargs)

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        return self.refresh().context.wrap_bio(*args, **kwargs)

    def refresh(self) -> Loaded:
        """Load the files if they have changed, and return what is then in service."""
        # No lock is needed. If a slow thread stores an older version, the next call sees the difference.
        loaded = self._loaded
        try:
            if loaded.error or self.files.read_version() != loaded.version:
                loaded = self._loaded = self._read(is_renewal=True)
                logger.info("Loaded the changed TLS files %s", self.files)
        except (OSError, ValueError) as error:
            reason = _explain(error)
            if reason != loaded.error:
                logger.warning("Cannot load %s (%s). The earlier version stays in use", self.files, reason)
            loaded = self._loaded = loaded._replace(error=reason)
        return loaded

    def _read(self, *, is_renewal: bool) -> Loaded:
        version = self.files.read_version()  # This comes first, so that a change during the load is noticed.
        chain_pem = Path(self.files.cert_file).read_bytes() if self.files.cert_file else b""
        if is_renewal and self._check_renewal:
            self._check_renewal(chain_pem)
        return Loaded(self._load(), chain_pem, version)


def _explain(error: Exception) -> str:
    if isinstance(error, ssl.SSLError) and "PEM lib" in str(error):  # OpenSSL says no more than that.
        return "a file is incomplete, encrypted or not in PEM format"
    return str(error)
