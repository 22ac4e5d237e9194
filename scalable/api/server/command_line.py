"""Run uvicorn with its own options, and with a TLS context that follows the certificate's files."""

import ssl
from collections.abc import Callable, Sequence
from typing import Any

import click
import uvicorn

from scalable.node import certificates
from scalable.wire.certificates import TlsFiles

NO_PASSWORD = "-"
"""Without any password, OpenSSL would prompt for that of an encrypted key, and so block the event loop."""


def run_uvicorn(arguments: Sequence[str]) -> None:
    """Only `uvicorn.run` accepts a context, so this passes the parsed command line to that function."""
    command = click.Command(
        "uvicorn", params=uvicorn.main.params, context_settings=uvicorn.main.context_settings, callback=_run
    )
    command.main(arguments, prog_name="uvicorn")


def _run(*, headers: Sequence[str], **parsed: Any) -> None:
    options = {name: value for name, value in parsed.items() if value not in (None, ())}
    options["headers"] = [header.split(":", 1) for header in headers]

    if options.get("ssl_certfile"):
        options["ssl_context_factory"] = _create_context
        options.setdefault("ssl_keyfile_password", NO_PASSWORD)
    uvicorn.run(**options)


def _create_context(config: uvicorn.Config, load: Callable[[], ssl.SSLContext]) -> ssl.SSLContext:
    paths = config.ssl_ca_certs, config.ssl_certfile, config.ssl_keyfile
    return certificates.serve("https", TlsFiles(*(str(path or "") for path in paths)), load)
