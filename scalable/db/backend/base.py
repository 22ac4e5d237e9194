"""A Django PostgreSQL backend that fails fast when the server is unreachable.

A connection pool normally blocks until its timeout, even if the server is down. This backend gives up
early when new connections fail and no existing connection has become available recently.

It also sends BEGIN and savepoints together with the next statement. See scalable/db/pipeline.py.
"""

from collections.abc import Iterable
from time import monotonic
from typing import Any, Self

from django.core.management.base import CommandError
from django.db import DEFAULT_DB_ALIAS
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.postgresql import base, client, schema
from django.db.backends.utils import debug_transaction
from psycopg import pq
from psycopg_pool import PoolTimeout

from scalable.db import pipeline, session_settings
from scalable.db.backend.deadlines import Server, WatchedConnection, get_server
from scalable.db.pipeline import PipelinedConnection, PipelinedCursor

POLL_INTERVAL_SECONDS = 0.5
"""How often a waiting caller checks whether the server is reachable."""
ACQUIRE_TIMEOUT_SECONDS = 10.0
"""The maximum wait for a connection when the pool is exhausted."""
RECONNECT_SECONDS = 5.0
"""How long the pool keeps reconnecting in the background. After that, the next caller triggers a retry."""
MAX_PREPARED_STATEMENTS = 256
"""The limit per connection. psycopg prepares a statement once for each combination of parameter types."""

POOL_OPTIONS: dict[str, Any] = {
    "connection_class": WatchedConnection,
    "timeout": POLL_INTERVAL_SECONDS,
    "reconnect_timeout": RECONNECT_SECONDS,
}

_drained_at: dict[str, float] = {}
"""For each alias, the `Server.silent_at` after which its pool was last emptied."""

_SHOW_TRIGRAMS = """
SELECT set_config('search_path', current_setting('search_path') || ',' || extnamespace::regnamespace, true)
FROM pg_extension WHERE extname = 'pg_trgm'
"""


class SessionUnusable(CommandError):
    """The session has a setting that the server cannot work with. A command prints the remedy and exits."""


class DatabaseSchemaEditor(schema.DatabaseSchemaEditor):
    """Lets migrations use `pg_trgm` if another schema has it. A database can install it only once."""

    def __enter__(self) -> Self:
        super().__enter__()
        if self.atomic_migration:
            with self.connection.cursor() as cursor:
                cursor.execute(_SHOW_TRIGRAMS)
        return self


class DatabaseClient(client.DatabaseClient):
    """Gives `dbshell` the parameters that Django omits, such as `options` and `target_session_attrs`."""

    @classmethod
    def settings_to_cmd_args_env(
        cls, settings_dict: dict[str, Any], parameters: Iterable[str]
    ) -> tuple[list[str], dict[str, str] | None]:
        arguments, environment = super().settings_to_cmd_args_env(settings_dict, parameters)

        variables = {}
        for option in pq.Conninfo.get_defaults():
            value = settings_dict["OPTIONS"].get(option.keyword.decode())
            if option.envvar and value:
                variables[option.envvar.decode()] = str(value)

        return arguments, variables | (environment or {})


class Cursor(PipelinedCursor, base.Cursor):
    """Django's cursor, which binds parameters on the client."""


class DatabaseWrapper(base.DatabaseWrapper):
    """Django's PostgreSQL wrapper with fail-fast connection pooling."""

    SchemaEditorClass = DatabaseSchemaEditor
    client_class = DatabaseClient

    def __init__(self, settings_dict: dict[str, Any], alias: str = DEFAULT_DB_ALIAS) -> None:
        super().__init__(settings_dict, alias)
        if pool := settings_dict["OPTIONS"].get("pool"):
            settings_dict["OPTIONS"]["pool"] = {**POOL_OPTIONS, **pool}

    def get_connection_params(self) -> dict[str, Any]:
        return {**super().get_connection_params(), "cursor_factory": Cursor}

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        """Return a connection, or raise PoolTimeout if the server is down or the pool stays exhausted."""
        server = get_server(conn_params)
        deadline = monotonic() + ACQUIRE_TIMEOUT_SECONDS

        while True:
            self._drain_after_silence(server)
            attempted_at = monotonic()
            try:
                connection = super().get_new_connection(conn_params)
            except PoolTimeout as error:
                if _is_unreachable(server):
                    raise PoolTimeout(f"Cannot connect to the database: {server.connect_error}") from error
                if attempted_at >= deadline:
                    raise
                # The pool's check of a silent connection can use up all the time. Try a new one as well.
                if monotonic() >= deadline and not server.was_silent_after(attempted_at):
                    raise
            else:
                if _is_obsolete(connection) and attempted_at < deadline:
                    connection.retire()
                    self.pool.putconn(connection)  # The pool opens another in its place.
                    continue

                server.acquired_at = monotonic()
                connection.prepared_max = MAX_PREPARED_STATEMENTS
                return connection

    def _drain_after_silence(self, server: Server) -> None:
        """Replace all pooled connections, so that callers do not find them silent one by one."""
        if not self.pool or server.silent_at is None:
            return

        drained_at = _drained_at.get(self.alias)
        if drained_at is None or server.silent_at > drained_at:
            _drained_at[self.alias] = server.silent_at
            self.pool.drain()

    def is_usable(self) -> bool:
        is_suspect = isinstance(self.connection, WatchedConnection) and self.connection.is_suspect
        return not is_suspect and super().is_usable()

    def init_connection_state(self) -> None:
        super().init_connection_state()
        server = get_server({"host": self.settings_dict["HOST"], "port": self.settings_dict["PORT"]})
        if server.is_verified:
            return

        try:
            self._verify_session_settings()
            self._verify_search_path()
        except Exception:
            drop(self)
            raise

        server.is_verified = True

    def _verify_session_settings(self) -> None:
        """Raise SessionUnusable if a pooler or the URL has left a value that the server cannot use."""
        required = self.settings_dict["SESSION_SETTINGS"]
        names = [setting.name for setting in required]
        query = "SELECT name, setting FROM pg_settings WHERE name = ANY(%s)"
        actual = dict(self.connection.execute(query, [names]).fetchall())

        unusable = session_settings.find_unusable(required, actual)
        if not unusable:
            return

        differences = [
            f"{setting.name} = {actual[setting.name]} instead of {setting.value}" for setting in unusable
        ]
        statements = [
            f"ALTER ROLE CURRENT_USER SET {setting.name} = '{setting.value}';" for setting in unusable
        ]

        is_direct = isinstance(self.connection, WatchedConnection) and self.connection.is_direct
        if is_direct:
            remedy = "Remove the setting from the options of DATABASE_URL, the PG variables and the role."
        else:
            remedy = (
                f"As this role, run: {' '.join(statements)} Correct the pooler's connect_query if it sets"
                " another value, restart the pooler, and set SCALABLE_TRANSACTION_POOLING=true."
            )
        raise SessionUnusable(f"The database session has {', and '.join(differences)}. {remedy}")

    def _verify_search_path(self) -> None:
        """Raise SessionUnusable if a pooler has dropped the schema that the URL selects."""
        if "search_path" not in self.settings_dict["OPTIONS"].get("options", ""):
            return

        query = "SELECT source FROM pg_settings WHERE name = 'search_path'"
        (source,) = self.connection.execute(query).fetchone()
        if source not in {"client", "session"}:
            raise SessionUnusable(
                "The pooler ignores the search_path in DATABASE_URL."
                " Remove it there, and set it with ALTER ROLE ... SET search_path."
            )

    # Deferred statements. Only the pool's connections have them.

    def _start_transaction_under_autocommit(self) -> None:
        """Django calls this for the outermost atomic block."""
        with debug_transaction(self, "BEGIN"), self.wrap_database_errors:
            if isinstance(self.connection, PipelinedConnection):
                self.connection.begin()
            else:
                self.connection.autocommit = False

    def _savepoint(self, sid: str) -> None:
        self._mark_savepoint(self.ops.savepoint_create_sql(sid))

    def _savepoint_commit(self, sid: str) -> None:
        self._mark_savepoint(self.ops.savepoint_commit_sql(sid))

    def _mark_savepoint(self, statement: str) -> None:
        with debug_transaction(self, statement), self.wrap_database_errors:
            if isinstance(self.connection, PipelinedConnection):
                self.connection.mark_savepoint(statement)
            else:
                self.connection.execute(statement)

    def _savepoint_rollback(self, sid: str) -> None:
        if isinstance(self.connection, PipelinedConnection):
            self.connection.discard_work()
        with self.cursor() as cursor:
            cursor.execute(self.ops.savepoint_rollback_sql(sid))

    def chunked_cursor(self) -> Any:
        """Send the deferred statements first, because a server-side cursor does not send them."""
        self.ensure_connection()
        with self.wrap_database_errors:
            pipeline.flush(self.connection)
        return super().chunked_cursor()

    def close(self) -> None:
        # The pool rolls back only a transaction that the server knows of.
        if isinstance(self.connection, PipelinedConnection):
            self.connection.discard_all()
        super().close()


def drop(connection: BaseDatabaseWrapper) -> None:
    """Close a connection so that no pool reuses it. After a failover it may point to a read-only server."""
    if isinstance(connection.connection, WatchedConnection):
        connection.connection.retire()
    connection.close()
    connection.errors_occurred = False


def drop_if_obsolete(connection: BaseDatabaseWrapper) -> None:
    """Drop a connection that a thread keeps, if the pool would replace it. This needs no round trip."""
    if _is_obsolete(connection.connection):
        drop(connection)


def _is_obsolete(connection: object) -> bool:
    return isinstance(connection, WatchedConnection) and connection.is_obsolete


def _is_unreachable(server: Server) -> bool:
    """Distinguish a server that is down from one at `max_connections`, whose open connections still work."""
    if server.connect_error is None:
        return False
    return server.acquired_at is None or monotonic() - server.acquired_at >= POLL_INTERVAL_SECONDS
