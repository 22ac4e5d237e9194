"""The start of a node."""

import asyncio

import psycopg
import pytest
from django.db import connection

from scalable.models import Node
from scalable.node.runtime import node
from scalable.services import cluster
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync

END_BLOCKED_SESSIONS = """
SELECT pg_terminate_backend(pid) FROM pg_locks
 WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))
"""


@pytest.mark.nightly
@pytest.mark.parametrize("table", ["scalable_node", "scalable_process"])
async def test_start_survives_loss_of_database_connection(
    transactional_db: None, redis_url: str, table: str
) -> None:
    with psycopg.connect(**connection.get_connection_params()) as other:
        other.execute(f"LOCK TABLE {table}")
        starting = asyncio.create_task(node.start())
        await eventually(lambda: other.execute(END_BLOCKED_SESSIONS).fetchall())
    try:
        await starting
        assert await run_sync(Node.objects.filter(pk=node.id).exists)
        assert await run_sync(cluster.list_restarts) == []
    finally:
        await node.stop()
