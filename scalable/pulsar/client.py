"""Clients for Pulsar's binary protocol, from the optional `pulsar-client` package."""

import os
import threading
from typing import Any

from scalable.domain.errors import PulsarNotConfigured
from scalable.pulsar.config import PulsarConfig

# A client's threads do not survive a fork, so each process has its own entries. A child keeps the inherited
# ones, because their destructors would close the parent's connections.
_clients: dict[tuple[int, PulsarConfig], Any] = {}
_locks: dict[int, threading.Lock] = {}


def import_pulsar() -> Any:
    """Return the `pulsar` module. Raise `PulsarNotConfigured` if it is not installed."""
    try:
        import pulsar
    except ImportError:
        raise PulsarNotConfigured(problem="the pulsar-client package is not installed") from None
    return pulsar


def create_client(config: PulsarConfig, *, timeout_seconds: int = 10) -> Any:
    """Return a new `pulsar.Client`, which connects on first use. The caller closes it."""
    pulsar = import_pulsar()
    authentication = None
    if config.token:
        authentication = pulsar.AuthenticationToken(config.token)
    elif config.tls_cert:
        authentication = pulsar.AuthenticationTLS(config.tls_cert, config.tls_key or config.tls_cert)
    return pulsar.Client(
        config.service_url,
        authentication=authentication,
        operation_timeout_seconds=timeout_seconds,
        connection_timeout_ms=timeout_seconds * 1_000,
        stats_interval_in_seconds=0,
        tls_trust_certs_file_path=config.tls_ca or None,
        tls_certificate_file_path=config.tls_cert or None,
        tls_private_key_file_path=config.tls_key or config.tls_cert or None,
        tls_validate_hostname=True,
        # With a Python logger, the client's threads would call into the interpreter while it shuts down.
        logger=pulsar.ConsoleLogger(pulsar.LoggerLevel.Error),
    )


def shared_client(config: PulsarConfig) -> Any:
    """Return this process's `pulsar.Client` for the cluster. The caller must not close it."""
    pid = os.getpid()
    with _locks.setdefault(pid, threading.Lock()):
        if (pid, config) not in _clients:
            _clients[pid, config] = create_client(config)
        return _clients[pid, config]
