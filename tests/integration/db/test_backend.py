"""The database backend waits for a busy pool but fails fast if the server is down."""

import os
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from copy import deepcopy
from typing import Any

import pytest
from django.db import OperationalError, connections
from psycopg_pool import PoolTimeout
from pytest_django import DjangoDbBlocker

from launch.ports import free_port
from scalable.db.backend import base
from scalable.db.backend.base import DatabaseWrapper, SessionUnusable
from scalable.db.backend.deadlines import get_server
from scalable.metadata.timelines import current_timeline, handle_connection_created
from scalable.node.database import _connect
from scalable.settings import TCP_KEEPALIVE_OPTIONS, _database
from tests.support.databases import database_defaults
from tests.support.waiting import wait_until

WAIT_SECONDS = 60.0
UNSUITABLE_DEFAULTS = {
    "lock_timeout": "1",
    "idle_in_transaction_session_timeout": "1",
    "default_transaction_isolation": "serializable",
    "statement_timeout": "30000",
    "transaction_timeout": "30000",
    "idle_session_timeout": "1",
    "DateStyle": "German",
    "IntervalStyle": "iso_8601",
    "extra_float_digits": "-5",
    "standard_conforming_strings": "off",
    "array_nulls": "off",
    "transform_null_equals": "on",
    "quote_all_identifiers": "on",
    "gin_fuzzy_search_limit": "1",
    "bytea_output": "escape",
    "jit": "on",
    "plan_cache_mode": "force_generic_plan",
}


@pytest.fixture
def database(django_db_setup: None, django_db_blocker: DjangoDbBlocker) -> Iterator[DatabaseWrapper]:
    """Provide a pool with one connection and a practically unlimited acquire timeout."""
    config = deepcopy(connections.settings["default"])
    config["OPTIONS"]["pool"] = {"min_size": 1, "max_size": 1, "timeout": 0.05, "reconnect_timeout": 0.1}
    database = DatabaseWrapper(config, "single_connection")
    with django_db_blocker.unblock(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(base, "ACQUIRE_TIMEOUT_SECONDS", 24 * 3600.0)
        yield database
        database.close_pool()


def connect(database: DatabaseWrapper) -> Any:
    return database.get_new_connection(database.get_connection_params())


def redirect_pool(database: DatabaseWrapper, port: str) -> None:
    """Make the pool open new connections to another port."""
    database.settings_dict.update(HOST="127.0.0.1", PORT=port)
    database.pool.kwargs = {**database.pool.kwargs, "host": "127.0.0.1", "port": port}


def test_unreachable_server_fails_fast(database: DatabaseWrapper) -> None:
    redirect_pool(database, str(free_port()))
    with ThreadPoolExecutor(1) as threads:
        for _ in range(3):
            with pytest.raises(PoolTimeout):
                threads.submit(connect, database).result(WAIT_SECONDS)


def test_caller_waits_for_busy_connection(database: DatabaseWrapper) -> None:
    used = connect(database)
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(connect, database)
        wait_until(
            lambda: database.pool.get_stats().get("requests_errors", 0) > 2, what="several pool timeouts"
        )
        assert not waiting.done()
        database.pool.putconn(used)
        assert waiting.result(WAIT_SECONDS).execute("SELECT 1").fetchone() == (1,)


def test_next_caller_reconnects_after_outage(database: DatabaseWrapper) -> None:
    port = str(database.settings_dict["PORT"])
    redirect_pool(database, str(free_port()))
    with pytest.raises(PoolTimeout):
        connect(database)
    wait_until(lambda: database.pool.get_stats()["pool_size"] == 0, what="the pool to give up")
    redirect_pool(database, port)
    assert connect(database).execute("SELECT 1").fetchone() == (1,)


@pytest.mark.parametrize(("poll_seconds", "waits"), [(24 * 3600.0, True), (0.0, False)])
def test_full_server_is_distinguished_from_unreachable_server(
    database: DatabaseWrapper, monkeypatch: pytest.MonkeyPatch, poll_seconds: float, waits: bool
) -> None:
    monkeypatch.setattr(base, "POLL_INTERVAL_SECONDS", poll_seconds)
    database.pool.putconn(connect(database))
    database.pool.resize(1, 2)
    redirect_pool(database, str(free_port()))  # Opening a second connection will fail.
    used = connect(database)
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(connect, database)
        if not waits:
            with pytest.raises(PoolTimeout):
                waiting.result(WAIT_SECONDS)
            return
        wait_until(
            lambda: get_server(database.get_connection_params()).connect_error is not None,
            what="a failed connection attempt",
        )
        errors = database.pool.get_stats().get("requests_errors", 0)
        wait_until(
            lambda: database.pool.get_stats().get("requests_errors", 0) > errors + 2,
            what="several pool timeouts",
        )
        assert not waiting.done()
        database.pool.putconn(used)
        assert waiting.result(WAIT_SECONDS) is used


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="TCP_USER_TIMEOUT requires Linux")
@contextmanager
def borrowed(database: DatabaseWrapper) -> Iterator[Any]:
    """Borrow a connection, as a request or a task does."""
    database.connection = connect(database)
    with closing(database):
        yield database.connection


def is_read_only(database: DatabaseWrapper) -> bool:
    with borrowed(database) as session:
        return bool(session.execute("SHOW transaction_read_only").fetchone() == ("on",))


@pytest.mark.django_db(transaction=True)
def test_pool_replaces_a_read_only_connection_that_only_reads(database: DatabaseWrapper) -> None:
    with database_defaults({"default_transaction_read_only": "on"}):
        assert is_read_only(database)

    wait_until(lambda: not is_read_only(database), timeout_seconds=WAIT_SECONDS)


def test_pool_replaces_a_connection_whose_write_was_refused(database: DatabaseWrapper) -> None:
    with borrowed(database) as session:
        session.execute("SET default_transaction_read_only = on")
        with pytest.raises(OperationalError, match="read-only"), database.wrap_database_errors:
            session.execute("CREATE TABLE never (id int)")

    assert not is_read_only(database)


def test_pool_replaces_a_connection_that_fails_its_first_check(database: DatabaseWrapper) -> None:
    with borrowed(database) as session:
        # As on a standby, the timeline is that of another server, and no new one can begin.
        session.execute("CREATE TEMPORARY TABLE scalable_timeline (LIKE scalable_timeline)")
        session.execute("SET default_transaction_read_only = on")
        with pytest.raises(OperationalError, match="read-only"):
            handle_connection_created(database)

    assert session.closed


def test_tcp_keepalive_is_configured(database: DatabaseWrapper) -> None:
    names = ("TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_KEEPCNT", "TCP_USER_TIMEOUT")
    connection = connect(database)
    with socket.socket(fileno=os.dup(connection.fileno())) as sock:
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE) == 1
        values = [sock.getsockopt(socket.IPPROTO_TCP, getattr(socket, name)) for name in names]
    assert values == list(TCP_KEEPALIVE_OPTIONS.values()) == [5, 2, 3, 10_000]


def test_url_overrides_keepalive_defaults() -> None:
    options = _database("postgresql://a@b/c?tcp_user_timeout=60000&keepalives_count=9", pool_size=0)[
        "OPTIONS"
    ]
    assert {name: int(options[name]) for name in TCP_KEEPALIVE_OPTIONS} == {
        **TCP_KEEPALIVE_OPTIONS,
        "tcp_user_timeout": 60_000,
        "keepalives_count": 9,
    }


@pytest.mark.django_db(transaction=True)
def test_defaults_of_the_database_do_not_reach_the_sessions(database: DatabaseWrapper) -> None:
    query = "SELECT name, setting FROM pg_settings WHERE name = ANY(%s) ORDER BY name"
    names = [list(UNSUITABLE_DEFAULTS)]
    timeline = current_timeline()
    with _connect(timeline) as with_suitable_defaults:
        expected = with_suitable_defaults.execute(query, names).fetchall()

    with database_defaults(UNSUITABLE_DEFAULTS), _connect(timeline) as of_event_loop:
        assert of_event_loop.execute(query, names).fetchall() == expected
        assert connect(database).execute(query, names).fetchall() == expected


@pytest.mark.parametrize(
    ("option", "is_usable"),
    [
        ("statement_timeout=5min", True),
        ("statement_timeout=5s", False),
        ("default_transaction_isolation=serializable", False),
        ("session_replication_role=replica", False),
    ],
)
def test_options_of_the_url_are_checked(
    database: DatabaseWrapper, monkeypatch: pytest.MonkeyPatch, option: str, is_usable: bool
) -> None:
    database.settings_dict["OPTIONS"]["options"] += f" -c {option}"
    monkeypatch.setattr(get_server(database.get_connection_params()), "is_verified", False)
    database.connection = connect(database)
    if is_usable:
        database.init_connection_state()
        database.close()
    else:
        with pytest.raises(SessionUnusable, match=f"has {option.partition('=')[0]} = .* DATABASE_URL"):
            database.init_connection_state()
