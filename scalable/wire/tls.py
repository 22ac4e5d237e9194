"""TLS contexts for connections to a node, from clients or from other nodes."""

import ssl
from collections.abc import Mapping
from pathlib import Path

SETTINGS = {"ca_file": "SCALABLE_TLS_CA", "cert_file": "SCALABLE_TLS_CERT", "key_file": "SCALABLE_TLS_KEY"}


def client_context(*, ca_file: str = "", cert_file: str = "", key_file: str = "") -> ssl.SSLContext:
    """Create a TLS context that trusts `ca_file`, or the system trust store by default.

    `ca_file` can contain CA certificates or the node's own certificate. `cert_file` enables mutual TLS.
    Raises OSError if a file cannot be read.
    """
    context = ssl.create_default_context(cafile=ca_file or None)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if cert_file:
        context.load_cert_chain(cert_file, key_file or None)
    return context


def environment_context(environment: Mapping[str, str]) -> ssl.SSLContext:
    """Create a TLS context from the SCALABLE_TLS_* variables.

    Raises OSError, naming the variable, if a file is unreadable or invalid.
    """
    files = {part: environment.get(name, "") for part, name in SETTINGS.items()}
    for part, path in files.items():
        if path:
            _check_readable(SETTINGS[part], path)
    try:
        return client_context(**files)
    except ssl.SSLError as error:
        configured = ", ".join(f"{SETTINGS[part]}={path}" for part, path in files.items() if path)
        raise OSError(f"{configured} cannot be used: {error}") from error


def _check_readable(name: str, path: str) -> None:
    try:
        with Path(path).open("rb"):
            pass
    except OSError as error:
        raise type(error)(error.errno, f"{name}: {error.strerror}", path) from error
