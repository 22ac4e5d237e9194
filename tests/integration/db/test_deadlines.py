"""A silent database connection is given up. A busy or slow one is not."""

import asyncio
from collections.abc import AsyncIterator
from copy import deepcopy
from typing import Any

import psycopg
import pytest
from django.db import OperationalError, connections
from pytest_django import DjangoDbBlocker

from scalable.db.backend.base import DatabaseWrapper
from scalable.db.backend.deadlines import ConnectionSilent, limit_statements
from tests.support.client.proxy import TcpProxy

SILENCE_SECONDS = 1.0
WAIT_SECONDS = 60


class Database:
    """A pool that connects through a proxy."""

    def __init__(self, proxy: TcpProxy) -> None:
        self.proxy, self.config = proxy, deepcopy(connections.settings["default"])
        proxy.target_url = "tcp://{HOST}:{PORT}".format(**self.config)
        self.config.update(HOST="127.0.0.1", PORT=proxy.url.rpartition(":")[2])
        self.config["OPTIONS"]["pool"] = {"min_size": 4, "max_size": 4}
        self.wrapper = DatabaseWrapper(self.config, "proxied")
        self.wrapper.inc_thread_sharing()

    async def connect(self) -> Any:
        def connect() -> Any:
            if self.wrapper.pool.closed:
                self.wrapper.pool.open(wait=True)
            return self.wrapper.get_new_connection(self.wrapper.get_connection_params())

        return await run(connect)


async def run(function: Any, *args: Any) -> Any:
    return await asyncio.wait_for(asyncio.to_thread(function, *args), WAIT_SECONDS)


@pytest.fixture
async def database(
    django_db_setup: None, django_db_blocker: DjangoDbBlocker, settings: Any
) -> AsyncIterator[Database]:
    settings.SCALABLE_DATABASE_SILENCE_SECONDS = SILENCE_SECONDS
    with django_db_blocker.unblock():
        async with TcpProxy() as proxy:
            database = Database(proxy)
            yield database
            await run(database.wrapper.close_pool)


async def test_silent_commit_has_an_unknown_outcome_and_releases_its_locks(database: Database) -> None:
    database.wrapper.connection = await database.connect()
    await run(database.wrapper.connection.execute, "BEGIN; SELECT pg_advisory_xact_lock(33)")
    database.proxy.silence()
    with pytest.raises(OperationalError, match="may still have taken effect"):
        await run(database.wrapper.commit)
    replacement = await database.connect()
    await run(replacement.execute, "SET lock_timeout = '50s'; SELECT pg_advisory_xact_lock(33)")


@pytest.mark.nightly
async def test_one_silent_connection_replaces_the_whole_pool(
    database: Database, caplog: pytest.LogCaptureFixture
) -> None:
    database.wrapper.connection = await database.connect()
    database.proxy.silence()
    for _ in range(3):
        await run((await database.connect()).execute, "SELECT 1")
    assert not await run(database.wrapper.is_usable)
    assert caplog.text.count("did not respond") == 1
    assert database.wrapper.connection.server.silence_seconds == 2 * SILENCE_SECONDS


@pytest.mark.nightly
async def test_statement_that_does_not_fit_the_buffers_is_given_up(database: Database) -> None:
    connection = await database.connect()
    database.proxy.silence()
    with pytest.raises(ConnectionSilent):
        await run(connection.execute, "SELECT length(%s)", ["x" * 16_000_000])


@pytest.mark.nightly
@pytest.mark.slow
async def test_connection_is_given_up_if_new_ones_are_silent_too(database: Database) -> None:
    connection = await database.connect()
    connection.parameters["connect_timeout"] = 2
    database.proxy.pause_responses()
    with pytest.raises(ConnectionSilent, match="a new connection failed too"):
        await run(connection.execute, "SELECT 1")
    database.proxy.resume_responses()


@pytest.mark.nightly
async def test_silent_connection_behind_a_pooler_is_given_up(database: Database) -> None:
    connection = await database.connect()
    connection.session = None
    database.proxy.silence()
    with pytest.raises(ConnectionSilent):
        await run(connection.execute, "SELECT 1")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("options", "limit_seconds", "finishes"),
    [("", 60, True), ("", 0, False), ("-c statement_timeout=60s -c role=pg_read_all_data", 0, True)],
)
async def test_running_statement_is_awaited_up_to_its_limit(
    database: Database, options: str, limit_seconds: float, finishes: bool
) -> None:
    database.config["OPTIONS"]["options"] += f" {options}"
    execute = limit_statements(limit_seconds)((await database.connect()).execute)
    if finishes:
        await run(execute, "SELECT pg_sleep(%s)", [2.5 * SILENCE_SECONDS])
    else:
        with pytest.raises(psycopg.OperationalError, match="exceeded its time limit"):
            await run(execute, "SELECT pg_sleep(50)")


@pytest.mark.nightly
@pytest.mark.parametrize("is_upload", [True, False])
async def test_slow_connection_is_alive(database: Database, is_upload: bool) -> None:
    connection, size = await database.connect(), 3_000_000
    database.proxy.throttle(size // 3)
    arguments = ("SELECT length(%s)", ["x" * size]) if is_upload else ("SELECT repeat('x', %s)", [size])
    assert (await run(connection.execute, *arguments)).fetchone()[0] in {size, "x" * size}
