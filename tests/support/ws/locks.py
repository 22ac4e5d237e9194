"""Stall the appends to a segment."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from django.db import connection, transaction

from scalable.services.topics.lifecycle import TopicRecord
from tests.support.waiting import eventually
from tests.support.ws.peers import run_sync


@asynccontextmanager
async def locked_log(topic: TopicRecord) -> AsyncIterator[None]:
    """Keep the log of segment 0 locked during the block."""
    held, done = threading.Event(), threading.Event()

    def lock() -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(
                "SELECT 1 FROM segment_log WHERE incarnation = %s AND segment_id = 0 FOR UPDATE",
                [topic.incarnation],
            )
            held.set()
            done.wait()

    locking = asyncio.create_task(run_sync(lock))
    try:
        await eventually(held.is_set, "the lock")
        yield
    finally:
        done.set()
        await locking
