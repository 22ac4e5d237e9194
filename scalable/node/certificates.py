"""The TLS contexts of a node, and its report on them."""

import ssl
import time
from collections.abc import Callable

from django.conf import settings

from scalable.domain.certificates import TlsStatus
from scalable.domain.units import format_time
from scalable.services.certificates import find_first_to_expire, parse_chain
from scalable.wire.certificates import RenewingContext, TlsFiles
from scalable.wire.transport import shared_context

REPORT_SECONDS = 2.0

_served: dict[str, RenewingContext] = {}


def serve(use: str, files: TlsFiles, load: Callable[[], ssl.SSLContext]) -> RenewingContext:
    """Return the context for one of the node's ports. Raises OSError if the files cannot be loaded."""
    _served[use] = RenewingContext(files, load, check_renewal=_require_valid_now)
    return _served[use]


def stop_serving(use: str) -> None:
    _served.pop(use, None)


def _require_valid_now(chain_pem: bytes) -> None:
    """OpenSSL would serve a certificate outside its dates, and every client would refuse it."""
    chain = parse_chain(chain_pem)
    if not chain:
        return  # OpenSSL decides whether the file is usable.

    validity = chain[0].validity
    now_ms = round(time.time() * 1000)
    if now_ms < validity.starts_at_ms:
        raise ValueError(f"the certificate is not valid until {format_time(validity.starts_at_ms)}")
    if validity.has_expired(now_ms):
        raise ValueError(f"the certificate expired on {format_time(validity.expires_at_ms)}")


def forwarding_files() -> TlsFiles:
    """Return the files for connections to other nodes."""
    return TlsFiles(settings.SCALABLE_TLS_CA, settings.SCALABLE_TLS_CERT, settings.SCALABLE_TLS_KEY)


def read_statuses() -> list[TlsStatus]:
    """Load any changed files, as a new connection would, and describe what is in service."""
    statuses = [_read_status(use, context) for use, context in _served.copy().items()]

    pulsar_files = TlsFiles(settings.PULSAR_TLS_CA, settings.PULSAR_TLS_CERT, settings.PULSAR_TLS_KEY)
    for use, files in (("to_nodes", forwarding_files()), ("to_pulsar", pulsar_files)):
        if not any(files):
            continue
        try:
            statuses.append(_read_status(use, shared_context(files)))
        except OSError as error:  # These files have never been usable.
            statuses.append(TlsStatus(use, str(files), None, str(error)))

    return statuses


def _read_status(use: str, context: RenewingContext) -> TlsStatus:
    loaded = context.refresh()
    return TlsStatus(use, str(context.files), find_first_to_expire(loaded.chain_pem), loaded.error)
