"""The event loop's database connection: errors, deadlines and timelines."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import psycopg
import pytest
from django.db import IntegrityError, OperationalError, connection, connections

from scalable.db.backend.deadlines import WatchedConnection
from scalable.domain.errors import Unavailable
from scalable.metadata.timelines import current_timeline
from scalable.node.database import LoopConnection
from tests.support.client.proxy import TcpProxy
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.django_db(transaction=True)

FUNCTIONS = """
CREATE SCHEMA looped;
CREATE TABLE looped.name (name text UNIQUE DEFERRABLE INITIALLY DEFERRED);
CREATE FUNCTION looped.add(text) RETURNS text LANGUAGE sql
    AS 'INSERT INTO looped.name VALUES ($1) RETURNING name';
CREATE FUNCTION looped.size(bytea) RETURNS integer LANGUAGE sql AS 'SELECT length($1)';
CREATE FUNCTION looped.sleep(float8) RETURNS boolean LANGUAGE sql AS 'SELECT true FROM pg_sleep($1)';
"""


def execute(statement: str) -> list[Any]:
    with psycopg.connect(**connection.get_connection_params(), autocommit=True) as other:
        cursor = other.execute(statement)
        return cursor.fetchall() if cursor.description else []


@pytest.fixture
async def proxy() -> AsyncIterator[TcpProxy]:
    async with TcpProxy() as proxy:
        proxy.target_url = "tcp://{HOST}:{PORT}".format(**connection.settings_dict)
        yield proxy


@pytest.fixture(params=["direct", "pooled"])
async def database(
    request: pytest.FixtureRequest, proxy: TcpProxy, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[LoopConnection]:
    """A connection through the proxy. The pooled one neither knows its session nor prepares statements."""
    timeline = await run_sync(current_timeline)
    execute(FUNCTIONS)
    with monkeypatch.context() as patch:
        config = connections.settings["default"]
        patch.setitem(config, "HOST", "127.0.0.1")
        patch.setitem(config, "PORT", proxy.url.rpartition(":")[2])
        if request.param == "pooled":
            patch.setitem(config["OPTIONS"], "prepare_threshold", None)
            patch.setattr(WatchedConnection, "_identify", lambda _: None)
        opened = await LoopConnection.open(timeline)
    yield opened
    opened.close()
    await asyncio.to_thread(execute, "DROP SCHEMA looped CASCADE")


async def test_failed_commit_fails_the_call(database: LoopConnection) -> None:
    assert await database.call("looped.size", bytes(16_000_000)) == 16_000_000
    assert await database.call("looped.add", "ü") == "ü"
    with pytest.raises(IntegrityError):
        await database.call("looped.add", "ü")
    assert not database.check()


async def test_lost_connection_is_an_operational_error(database: LoopConnection, proxy: TcpProxy) -> None:
    proxy.cut()
    with pytest.raises(OperationalError):
        await database.call("looped.add", "a")


async def test_close_fails_the_running_call(database: LoopConnection, proxy: TcpProxy) -> None:
    proxy.silence()
    call = asyncio.create_task(database.call("looped.size", b""))
    await asyncio.sleep(0)
    database.close()
    with pytest.raises(Unavailable):
        await call


@pytest.mark.nightly
@pytest.mark.parametrize("database", ["direct"], indirect=True)
async def test_long_statement_is_awaited_and_silent_one_given_up(
    database: LoopConnection, proxy: TcpProxy, settings: Any
) -> None:
    settings.SCALABLE_DATABASE_SILENCE_SECONDS = 1.0
    assert await database.call("looped.sleep", "1.6")
    proxy.silence()
    with pytest.raises(OperationalError, match="may still have taken effect"):
        await database.call("looped.size", b"")
    assert not database.check()


@pytest.mark.parametrize("database", ["pooled"], indirect=True)
async def test_nothing_is_written_after_a_pooler_has_switched_servers(database: LoopConnection) -> None:
    statement = "SELECT added FROM unnest(ARRAY[%(name)s::text]) AS name, LATERAL looped.add(name) AS added"
    assert await database.execute(statement, {"name": "before"}) == [("before",)]
    execute("UPDATE scalable_timeline SET fingerprint = 'another server ' || id")
    assert await database.execute(statement, {"name": "after"}) == []
    with pytest.raises(OperationalError, match="no longer on timeline"):
        await database.call("looped.add", "after")
    assert execute("SELECT name FROM looped.name") == [("before",)]
