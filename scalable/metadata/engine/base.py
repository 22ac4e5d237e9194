"""A Django PostgreSQL backend that fails fast when the server is unreachable.

A connection pool normally blocks until its timeout, even if the server is down. This backend gives up
early when new connections fail and no existing connection has become available recently.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from time import monotonic
from typing import Any, Self

import psycopg
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS
from django.db.backends.postgresql import base
from psycopg_pool import PoolTimeout

POLL_INTERVAL_SECONDS = 0.5
"""How often a waiting caller checks whether the server is reachable."""
ACQUIRE_TIMEOUT_SECONDS = 10.0
"""The maximum wait for a connection when the pool is exhausted."""
RECONNECT_SECONDS = 5.0
"""How long the pool keeps reconnecting in the background. After that, the next caller triggers a retry."""
MAX_PREPARED_STATEMENTS = 256
"""The limit per connection. psycopg prepares a statement once for each combination of parameter types."""

ServerAddress = tuple[str, str]
_failing_servers: set[ServerAddress] = set()
_verified_servers: set[ServerAddress] = set()
_last_acquired_at: dict[ServerAddress, float] = {}


class PoolConnection(psycopg.Connection[Any]):
    """A connection class that records whether the pool's background connection attempts succeed."""

    @classmethod
    def connect(cls, conninfo: str = "", **parameters: Any) -> Self:
        address = _get_address(parameters)
        try:
            connection = super().connect(conninfo, **parameters)
        except psycopg.Error:
            _failing_servers.add(address)
            raise
        _failing_servers.discard(address)
        connection.prepared_max = MAX_PREPARED_STATEMENTS
        return connection


POOL_OPTIONS: dict[str, Any] = {
    "connection_class": PoolConnection,
    "timeout": POLL_INTERVAL_SECONDS,
    "reconnect_timeout": RECONNECT_SECONDS,
}


class DatabaseWrapper(base.DatabaseWrapper):
    """Django's PostgreSQL wrapper with fail-fast connection pooling."""

    def __init__(self, settings_dict: dict[str, Any], alias: str = DEFAULT_DB_ALIAS) -> None:
        super().__init__(settings_dict, alias)
        if pool := settings_dict["OPTIONS"].get("pool"):
            settings_dict["OPTIONS"]["pool"] = {**POOL_OPTIONS, **pool}

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        """Return a connection, or raise PoolTimeout if the server is down or the pool stays exhausted."""
        address, deadline = _get_address(conn_params), monotonic() + ACQUIRE_TIMEOUT_SECONDS
        while True:
            try:
                connection = super().get_new_connection(conn_params)
            except PoolTimeout:
                if _is_unreachable(address) or monotonic() >= deadline:
                    raise
            else:
                _last_acquired_at[address] = monotonic()
                return connection

    def init_connection_state(self) -> None:
        super().init_connection_state()
        address = self.settings_dict["HOST"], self.settings_dict["PORT"]
        if address in _verified_servers:
            return
        try:
            self._verify_timeouts()
        except Exception:
            self.close()
            raise
        _verified_servers.add(address)

    def _verify_timeouts(self) -> None:
        """Raise ImproperlyConfigured if a pooler has dropped the timeouts that failover depends on."""
        expected = self.settings_dict["TIMEOUTS_MS"]
        query = "SELECT name, setting::integer FROM pg_settings WHERE name = ANY(%s) ORDER BY name"
        for name, actual_ms in self.connection.execute(query, [list(expected)]).fetchall():
            if actual_ms != expected[name]:
                statements = "; ".join(f"SET {key} = {value}" for key, value in expected.items())
                raise ImproperlyConfigured(
                    f"The database session has {name} = {actual_ms} instead of {expected[name]}."
                    f" Add connect_query='{statements}' to the database's entry in pgbouncer.ini,"
                    " and set SCALABLE_TRANSACTION_POOLING=true."
                )


def _is_unreachable(address: ServerAddress) -> bool:
    """Distinguish a server that is down from one at `max_connections`, whose open connections still work."""
    return (
        address in _failing_servers
        and monotonic() - _last_acquired_at.get(address, -inf) >= POLL_INTERVAL_SECONDS
    )


def _get_address(parameters: Mapping[str, Any]) -> ServerAddress:
    return str(parameters.get("host", "")), str(parameters.get("port", ""))
