"""A soak client that consumes transfers and posts them to the ledger in transactions."""

import asyncio
import logging
import random
import time
from collections.abc import Sequence
from typing import Any

from launch.soak.context import START_SECONDS, TRANSACTION_PROPERTY, ClientContext, identify
from launch.soak.journal import EntryKind
from launch.soak.ledger import postings
from launch.soak.plan import DRAIN_SECONDS, TOPIC, TRANSACTION_TIMEOUT_SECONDS, TRANSFERS, Role
from scalable.client import (
    AsyncProducer,
    AsyncQueueConsumer,
    AsyncStreamConsumer,
    AsyncTransaction,
    AsyncTransactionClient,
    OutgoingMessage,
    TransactionAborted,
    TransactionConflict,
    TransactionExpired,
    TransactionUnknown,
)

ABORT_PROBABILITY = 0.03
REPEAT_PROBABILITY = 0.01
TIMEOUT_RACE_PROBABILITY = 0.005
RACE_TIMEOUT_SECONDS = 0.2
BATCH_SIZES = (1,) * 29 + (4,)
CATCH_UP_BATCH_SIZE = 20
MAX_LAG_SECONDS = 20.0
"""Beyond this lag, transactions grow, so that a slow machine does not build up a backlog."""
QUEUE_CONCURRENCY = 12
"""Open transactions per queue processor. They share one producer, so their batches interleave."""
PREFETCH_MESSAGES = 60
RECEIVE_SECONDS = 0.5
EXPECTED_ERRORS = (TransactionAborted, TransactionConflict, TransactionExpired, TransactionUnknown)
"""The errors that applications must handle. Any other error fails the run."""

logger = logging.getLogger(__name__)


class Processor:
    def __init__(self, client: ClientContext) -> None:
        self._client = client
        kind = AsyncStreamConsumer if client.role is Role.STREAM_PROCESSOR else AsyncQueueConsumer
        self._consumer: AsyncStreamConsumer | AsyncQueueConsumer = kind(
            client.urls,
            TRANSFERS,
            client.role,
            client.token,
            name=client.name,
            prefetch_messages=PREFETCH_MESSAGES,
        )
        self._producer = AsyncProducer(client.urls, TOPIC, client.token, send_timeout_seconds=None)
        self._transactions = AsyncTransactionClient(
            client.urls, client.token, retry_timeout_seconds=DRAIN_SECONDS
        )

    async def run(self) -> None:
        await self._producer.start(START_SECONDS)
        await self._consumer.start(START_SECONDS)
        # Do not wait for a replaced process to exit. Transactions must keep the two from repeating work.
        self._client.journal.write(EntryKind.STARTED, None)
        concurrency = QUEUE_CONCURRENCY if self._client.role is Role.QUEUE_PROCESSOR else 1
        await asyncio.gather(*(self._consume() for _ in range(concurrency)))
        await self._consumer.close()
        await self._producer.close()
        await self._transactions.close()

    async def _consume(self) -> None:
        is_behind = False
        while not self._client.stopping.is_set():
            size = CATCH_UP_BATCH_SIZE if is_behind else random.choice(BATCH_SIZES)
            try:
                messages = await self._consumer.receive_batch(size, RECEIVE_SECONDS)
            except TimeoutError:
                continue
            is_behind = time.time() - messages[-1].published_at_ms / 1000 > MAX_LAG_SECONDS
            if await self._process(messages) and random.random() < REPEAT_PROBABILITY:
                await self._process(messages)  # A second commit of the same input must fail.

    async def _process(self, messages: Sequence[Any]) -> bool:
        """Run one transaction, and return whether it committed."""
        journal, races_timeout = self._client.journal, random.random() < TIMEOUT_RACE_PROBABILITY
        transaction = await self._transactions.begin(
            timeout_seconds=RACE_TIMEOUT_SECONDS if races_timeout else TRANSACTION_TIMEOUT_SECONDS
        )
        began_at = time.monotonic()
        journal.write(EntryKind.BEGAN, [transaction.transaction_id, [identify(each) for each in messages]])
        try:
            async with transaction:
                await self._post(messages, transaction)
                if races_timeout:
                    commit_at = began_at + RACE_TIMEOUT_SECONDS * random.uniform(0.9, 1.0)
                    await asyncio.sleep(commit_at - time.monotonic())
                if random.random() < ABORT_PROBABILITY:
                    await transaction.abort()
                else:
                    journal.write(EntryKind.COMMITTING, transaction.transaction_id)
        except EXPECTED_ERRORS as error:
            logger.info("%s", error)
        journal.write(EntryKind.ENDED, [transaction.transaction_id, transaction.state])
        return transaction.state == "COMMITTED"

    async def _post(self, messages: Sequence[Any], transaction: AsyncTransaction) -> None:
        self._consumer.acknowledge_batch(messages, transaction=transaction)
        properties = {TRANSACTION_PROPERTY: transaction.transaction_id}
        outgoing = [
            OutgoingMessage(account, f"{key}:{number}", properties)
            for message in messages
            for account, (key, number) in postings(self._client.role, identify(message))
        ]
        await self._producer.submit_batch(outgoing, transaction=transaction)
        await transaction.flush()


async def process_transfers(client: ClientContext) -> None:
    await Processor(client).run()
