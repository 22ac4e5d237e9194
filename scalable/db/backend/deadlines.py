"""Give up database connections that have gone silent, or whose server is no longer the primary.

TCP keep-alive cannot find a silent one, because the kernel of a proxy or of a frozen server still answers it.
A long statement is silent too, so a second connection asks the server whether it is working on the statement.
See docs/design/failures.md#deadlines.
"""

import logging
import selectors
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from time import monotonic
from typing import Any, Self, TypeVar, cast

import psycopg
from django.conf import settings
from psycopg.abc import PQGen
from psycopg.errors import CannotConnectNow, ReadOnlySqlTransaction
from psycopg.pq import TransactionStatus

from scalable.db.backend.hosts import Host, connect_to_any, list_candidates
from scalable.db.pipeline import PipelinedConnection
from scalable.db.session_settings import TRANSACTION_TIMEOUT, TRANSACTION_TIMEOUT_SINCE_VERSION
from scalable.wire.transport import SendMonitor

T = TypeVar("T")

logger = logging.getLogger(__name__)

GRACE_SECONDS = 1.0
"""How long a response may be in transit. Also the deadline after another connection was found silent."""
PROBE_SECONDS = 10.0
SEARCH_SECONDS = 2.0
"""After this much silence, and then this often, a process checks whether another server is the primary."""
MAX_REFUSED_PROBES = 6
"""A server at `max_connections` refuses the probe, although it may be working on the statement."""
MAX_DEADLINE_FACTOR = 4
FORGET_SECONDS = 300.0
DEFAULT_STATEMENT_SECONDS = 3_600.0
SHORT_STATEMENT_SECONDS = 60.0
READ_ONLY_SECONDS = 1.0
"""How long a read-only connection is used. Reads thus keep working, without a login for each of them."""

_IDENTIFY = "SELECT pg_backend_pid(), pg_postmaster_start_time(), now()"
# After a failover, the process id may belong to another session.
_OWN_SESSION = "pid = %(pid)s AND pg_postmaster_start_time() = %(server_start)s AND backend_start <= %(now)s"
# A pooler hides which session runs the statement. Accept any whose statement began at about the same time.
_LIKELY_SESSIONS = """
(datname, usename, application_name) = (current_database(), session_user, current_setting('application_name'))
AND extract(epoch FROM clock_timestamp() - query_start) BETWEEN %(min_age)s AND %(max_age)s
"""
_IS_WORKING = """
SELECT count(*) > 0, extract(epoch FROM current_setting('statement_timeout')::interval)::float8
FROM pg_stat_activity WHERE state NOT LIKE 'idle%%' AND wait_event_type IS DISTINCT FROM 'Client' AND
"""
# Ending a wait for a synchronous standby would reveal a commit that a failover can still lose.
_TERMINATE = f"""
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE wait_event IS DISTINCT FROM 'SyncRep' AND {_OWN_SESSION}
"""
_END_IF_READ_ONLY = """
SELECT pg_terminate_backend(pg_backend_pid()) WHERE current_setting('transaction_read_only')::boolean
"""


class ConnectionSilent(psycopg.OperationalError):
    """The connection was given up. Its last statement or commit may still have taken effect."""


class WriteRefused(psycopg.OperationalError):
    """The server is read-only. Psycopg calls that an internal error, but callers retry it as an outage."""


@dataclass(slots=True)
class Server:
    """What this process knows about a database address. Times are monotonic seconds."""

    connect_error: str | None = None
    is_verified: bool = False
    acquired_at: float | None = None
    """When a caller last got a connection."""
    silent_at: float | None = None
    """When a connection was last found silent, or the server was found to have changed."""
    primary: Host | None = None
    """The host that last accepted a connection, if the URL asks for the primary."""
    failovers: int = 0
    """How often the primary has changed. A restart counts too."""
    _primary_start: datetime | None = None
    _is_searching: bool = False
    _next_search_at: float | None = None
    _deadline_factor: int = 1
    _lock: threading.Lock = field(default_factory=threading.Lock)

    @property
    def silence_seconds(self) -> float:
        """The deadline. It grows after each loss, in case a proxy was slowly forwarding a large statement."""
        if self.silent_at is None or monotonic() - self.silent_at > FORGET_SECONDS:
            self._deadline_factor = 1
        return self._deadline_factor * float(settings.SCALABLE_DATABASE_SILENCE_SECONDS)

    def was_silent_after(self, time: float) -> bool:
        return self.silent_at is not None and self.silent_at > time

    def record_silence(self, *, is_new: bool) -> None:
        self.silent_at = monotonic()
        if is_new:
            self._deadline_factor = min(2 * self._deadline_factor, MAX_DEADLINE_FACTOR)

    def record_primary(self, host: Host, server_start: datetime) -> int:
        """Note where a new connection has found the primary, and return the number of failovers."""
        with self._lock:
            # The host proves nothing. One address can lead to another server, and two to the same server.
            if self._primary_start not in (None, server_start):
                # This empties the pool, which would otherwise pause after each dead connection that it finds.
                self.record_silence(is_new=False)
                self.failovers += 1
                logger.warning(
                    "The database's primary is now the server at %s that started at %s."
                    " Replacing the connections",
                    host,
                    server_start,
                )

            self.primary = host
            self._primary_start = server_start
            return self.failovers

    def search(self, connect: Callable[[], WatchedConnection]) -> None:
        """Open a connection in the background, only to learn which host is the primary."""

        def run() -> None:
            next_at = monotonic() + SEARCH_SECONDS
            try:
                with suppress(psycopg.Error):  # It is kept in `connect_error`.
                    connect().close()
            finally:
                self._next_search_at = next_at
                self._is_searching = False

        with self._lock:
            if self._is_searching:
                return
            if self._next_search_at is None or monotonic() >= self._next_search_at:
                self._is_searching = True
                threading.Thread(target=run, name="primary search", daemon=True).start()


_servers: dict[tuple[str, str], Server] = {}


def get_server(parameters: Mapping[str, Any]) -> Server:
    host = str(parameters.get("host", ""))
    port = str(parameters.get("port", ""))
    return _servers.setdefault((host, port), Server())


class _ThreadLimit(threading.local):
    statement_seconds = DEFAULT_STATEMENT_SECONDS


_limit = _ThreadLimit()


@contextmanager
def limit_statements(seconds: float) -> Iterator[None]:
    """Set how long this thread waits for a silent statement that the server reports as running.

    A frozen server process is reported as running forever. A longer `statement_timeout` raises the limit.
    """
    previous_seconds = _limit.statement_seconds
    _limit.statement_seconds = seconds
    try:
        yield
    finally:
        _limit.statement_seconds = previous_seconds


class _Probe(psycopg.Connection[Any]):
    """A connection for short statements, with a fixed deadline."""

    def wait(self, gen: PQGen[T], *args: Any, **kwargs: Any) -> T:
        return super().wait(self._watch(gen), *args, **kwargs)

    def _watch(self, operation: PQGen[T]) -> PQGen[T]:
        deadline = monotonic() + max(PROBE_SECONDS, settings.SCALABLE_DATABASE_SILENCE_SECONDS)
        try:
            awaited_events = next(operation)
            while True:
                ready = yield awaited_events
                if not ready and monotonic() >= deadline:
                    break
                awaited_events = operation.send(ready)
        except StopIteration as finished:
            result: T = finished.value
            return result

        self.close()
        raise ConnectionSilent("The database accepted a connection but did not respond.")


class WatchedConnection(PipelinedConnection):
    """Raises ConnectionSilent and closes if no data moves and the server is not working for it."""

    server: Server
    parameters: dict[str, Any]
    """Connects to the same host, even if the URL lists several."""
    is_direct = False
    """Whether the connection is known to use no pooler."""
    session: dict[str, Any] | None = None
    """The server process, or None behind a pooler."""
    heard_at: float | None = None
    """When data last moved, in monotonic seconds."""
    reconnect: Callable[[], WatchedConnection] | None = None
    """Connects to whichever host is the primary by then. None unless the URL asks for the primary."""
    _failovers_at_start: int | None = None
    """`Server.failovers` when this connection was opened. None unless the URL asks for the primary."""
    _opened_at: float
    _was_write_refused = False

    @classmethod
    def connect(cls, conninfo: str = "", **parameters: Any) -> Self:
        server = get_server(parameters)

        try:
            connect = partial(super().connect, conninfo, **parameters)
            hosts = list_candidates(parameters, server.primary)
            host, connection = connect_to_any(hosts, connect) if hosts else (None, connect())

            connection.server = server
            connection._opened_at = monotonic()
            info = connection.info
            address = {"host": info.host, "port": info.port, "hostaddr": info.hostaddr}
            connection.parameters = {**parameters, **address, "target_session_attrs": "any"}

            server_start = connection._identify()
            connection._lift_transaction_timeout()
        except psycopg.Error as error:
            server.connect_error = str(error)
            raise
        server.connect_error = None

        if host is not None:
            connection.reconnect = partial(cls.connect, conninfo, **parameters)
            connection._failovers_at_start = server.record_primary(host, server_start)
            connection.heard_at = monotonic()
        return connection

    @property
    def is_superseded(self) -> bool:
        """Whether another server has become the primary since this connection was opened."""
        return self._failovers_at_start is not None and self._failovers_at_start < self.server.failovers

    @property
    def is_obsolete(self) -> bool:
        """Whether to replace this connection, because a new one may reach a server that accepts writes."""
        if self._was_write_refused or self.is_superseded:
            return True
        return self._reports_read_only() and monotonic() - self._opened_at >= READ_ONLY_SECONDS

    @property
    def is_suspect(self) -> bool:
        """Whether another connection was found silent since this one last responded, or it is superseded."""
        if self.heard_at is not None and self.server.was_silent_after(self.heard_at):
            return True
        return self.is_superseded

    def wait(self, gen: PQGen[T], *args: Any, **kwargs: Any) -> T:
        """Psycopg passes every exchange with the server through this method."""
        try:
            return super().wait(self._watch(gen), *args, **kwargs)
        except ReadOnlySqlTransaction as error:
            self._was_write_refused = True
            raise WriteRefused(str(error)) from error
        except CannotConnectNow:  # A standby cannot begin a timeline.
            self._was_write_refused = True
            raise

    def retire(self) -> None:
        """Close the connection. Also end a read-only session behind it, which a pooler would use again."""
        is_idle = self.info.transaction_status == TransactionStatus.IDLE
        if self._was_write_refused and is_idle and not self.is_direct:
            with suppress(psycopg.Error):  # The end of the session is reported as an error.
                psycopg.Cursor(self).execute(_END_IF_READ_ONLY)
        self.close()

    def _reports_read_only(self) -> bool:
        """The server sends these settings whenever they change. A pooler may send those of another server."""
        if self.closed or not self.is_direct:
            return False
        status = self.pgconn.parameter_status
        return b"on" in (status(b"in_hot_standby"), status(b"default_transaction_read_only"))

    def _identify(self) -> datetime:
        server_start: datetime
        # Text could have a DateStyle that psycopg cannot parse, because the settings are checked later.
        ((pid, server_start, now),) = psycopg.Cursor(self).execute(_IDENTIFY, binary=True).fetchall()
        if pid == self.info.backend_pid:  # A pooler reports a made-up process id.
            self.session = {"pid": pid, "server_start": server_start, "now": now}
            self.is_direct = True
        return cast("datetime", server_start)

    def _lift_transaction_timeout(self) -> None:
        """A startup option cannot do this, because the server's version is known only after the login."""
        if self.is_direct and self.info.server_version >= TRANSACTION_TIMEOUT_SINCE_VERSION:
            self.execute(f"SET {TRANSACTION_TIMEOUT.name} = {TRANSACTION_TIMEOUT.value}")

    def _watch(self, operation: PQGen[T]) -> PQGen[T]:
        """Run one of psycopg's operations, and probe the server while the operation makes no progress.

        The operation yields the socket events that it waits for. Psycopg resumes this generator at least ten
        times per second, with the events that are `ready`, if any.
        """
        silence: Silence | None = None
        try:
            awaited_events = next(operation)
            started_at = monotonic()

            while True:
                ready = yield awaited_events
                if ready:
                    self.heard_at = monotonic()
                    silence = None
                else:
                    if silence is None:
                        silence = Silence(self, started_at)
                    if silence.is_overdue():
                        silence.probe()
                awaited_events = operation.send(ready)
        except StopIteration as finished:
            result: T = finished.value
            return result


class Silence:
    """A period in which a connection is waiting and has received nothing."""

    def __init__(self, connection: WatchedConnection, statement_started_at: float) -> None:
        self._connection = connection
        self._statement_started_at = statement_started_at
        self._period_seconds = connection.server.silence_seconds
        self._sending = SendMonitor(connection.fileno())
        self._began_at = self._checked_at = monotonic()
        self._refusals = 0

    def is_overdue(self) -> bool:
        """Return whether it is time to `probe`. Call this several times per second."""
        connection = self._connection
        if self._sending.has_advanced():
            self._began_at = self._checked_at = connection.heard_at = monotonic()

        if connection.is_superseded:
            return True

        if connection.reconnect and monotonic() - self._began_at >= SEARCH_SECONDS:
            connection.server.search(connection.reconnect)

        # Connections usually go silent together, so the first probe of a suspect connection comes early.
        is_hurried = connection.is_suspect and self._checked_at == self._began_at
        wait_seconds = GRACE_SECONDS if is_hurried else self._period_seconds
        return monotonic() - self._checked_at >= wait_seconds

    def probe(self) -> None:
        """Close the connection and raise ConnectionSilent, unless there is a reason to keep waiting."""
        problem = self._find_problem()
        if problem is None:
            self._checked_at = monotonic()
            return

        connection = self._connection
        connection.close()
        # After a failover, recording a silence would also discard the connections to the new primary.
        if not connection.is_superseded:
            connection.server.record_silence(is_new=not connection.is_suspect)

        message = f"The database did not respond for {monotonic() - self._began_at:.0f} s, and {problem}."
        logger.warning("%s Replacing the connections", message)
        raise ConnectionSilent(f"{message} The statement may still have taken effect.")

    def _find_problem(self) -> str | None:
        """Return the reason to give the connection up, or None to keep waiting."""
        if self._connection.is_superseded:
            return "another server has become the primary"

        try:
            with _Probe.connect(**self._connection.parameters) as probe:
                problem = self._ask(probe)
                if problem is None or self._has_response():
                    return None

                if self._connection.session:
                    # Release its locks, and keep a statement that is stuck in a proxy from running later.
                    with suppress(psycopg.Error):
                        _query(probe, _TERMINATE, self._connection.session)
                return problem
        except psycopg.Error as error:
            self._refusals += 1
            is_refusal = "FATAL" in str(error)  # The server's own errors have no code before the login.
            may_ask_again = is_refusal and self._refusals < MAX_REFUSED_PROBES
            if may_ask_again or self._has_response():
                return None
            return f"a new connection failed too ({error})"

    def _ask(self, probe: _Probe) -> str | None:
        """Ask the server whether it is working on the statement. Return the problem, if there is one."""
        session = self._connection.session
        silent_seconds = monotonic() - self._began_at
        ages = {  # The statement may have waited in the pooler's queue.
            "min_age": max(silent_seconds - self._period_seconds, min(silent_seconds / 2, GRACE_SECONDS)),
            "max_age": monotonic() - self._statement_started_at + self._period_seconds,
        }

        if session:
            rows = _query(probe, _IS_WORKING + _OWN_SESSION, session)
        else:
            rows = _query(probe, _IS_WORKING + _LIKELY_SESSIONS, ages)
        ((is_working, timeout_seconds),) = rows

        if not is_working:
            return "it is not working on the statement"
        limit_seconds = max(_limit.statement_seconds, timeout_seconds + self._period_seconds)
        if silent_seconds > limit_seconds:
            return "the statement has exceeded its time limit (a longer statement_timeout raises it)"

        self._refusals = 0
        return None

    def _has_response(self) -> bool:
        """The statement may have finished just before the probe looked for it."""
        with selectors.DefaultSelector() as selector:
            selector.register(self._connection.fileno(), selectors.EVENT_READ)
            return bool(selector.select(GRACE_SECONDS))


def _query(probe: _Probe, statement: str, values: Mapping[str, Any]) -> list[Any]:
    """Run a statement as the login role, because a role that the URL assumes cannot see its sessions."""
    with psycopg.ClientCursor(probe) as cursor:
        cursor.execute(f"SET LOCAL ROLE NONE; {statement}", values)
        return cursor.set_result(-1).fetchall()
