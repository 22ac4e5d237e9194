"""The SDK's transaction objects and transactional sends."""

import asyncio
from typing import Any

import pytest

from scalable.client import (
    Admin,
    AsyncProducer,
    AsyncTransactionClient,
    BatchInvalid,
    BatchLimits,
    InvalidParameter,
    Producer,
    SendTimeout,
    TransactionAborted,
    TransactionClient,
    TransactionCommitted,
    TransactionOutcomeUnknown,
)
from tests.support.client.proxy import TcpProxy
from tests.support.client.topic_reader import stored_records
from tests.support.processes import LiveNode

pytestmark = pytest.mark.core

ONLY_ON_FLUSH = BatchLimits(linger_seconds=3600)


def visible(admin: Admin, topic: str) -> list[bytes | None]:
    return [record.value for record in stored_records(admin, topic)]


def test_block_commits_buffered_sends_or_aborts(live_node: LiveNode, admin: Admin, topic: str) -> None:
    url, token = live_node.url, live_node.admin_token
    with (
        TransactionClient(url, token) as client,
        Producer(url, topic, token, limits=ONLY_ON_FLUSH) as producer,
    ):
        aborted = client.begin()
        producer.submit("k", "aborted", transaction=aborted)
        with pytest.raises(KeyError), aborted:
            raise KeyError
        with client.transaction() as committed:
            producer.submit("k", "1", transaction=committed)
            producer.submit_batch([("k", "2")], transaction=committed)
        assert visible(admin, topic) == [b"1", b"2"]
        committed.commit()
        aborted.abort()
        for ended, reverse, error in (
            (committed, committed.abort, TransactionCommitted),
            (aborted, aborted.commit, TransactionAborted),
        ):
            with pytest.raises(error):
                reverse()
            with pytest.raises(error):
                producer.send("k", "late", transaction=ended)


def test_rejected_transaction_does_not_affect_its_neighbours(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    url, token = live_node.url, live_node.admin_token
    with (
        TransactionClient(url, token) as client,
        Producer(url, topic, token, limits=ONLY_ON_FLUSH) as producer,
    ):
        good, bad = client.begin(), client.begin()
        admin.abort_transaction(bad.transaction_id)
        for number, transaction in enumerate([None, bad, good, bad, None, good]):
            producer.submit("k", str(number), transaction=transaction)
        good.commit()
        with pytest.raises(TransactionAborted):
            bad.commit()
    assert visible(admin, topic) == [b"0", b"2", b"4", b"5"]


def test_sequence_of_an_aborted_send_is_not_dropped_silently(
    live_node: LiveNode, admin: Admin, topic: str
) -> None:
    url, token = live_node.url, live_node.admin_token
    with TransactionClient(url, token) as client:
        with Producer(url, topic, token, name="import") as producer, client.transaction() as first:
            producer.send("k", "first", sequence=5, transaction=first)
            first.abort()
        with Producer(url, topic, token, name="import") as producer:
            with pytest.raises(BatchInvalid, match="greater than 5"), client.transaction() as second:
                producer.send("k", "second", sequence=5, transaction=second)
            with client.transaction() as third:
                producer.send("k", "third", sequence=6, transaction=third)
    assert visible(admin, topic) == [b"third"]


async def test_unconfirmed_send_aborts_the_commit(live_node: LiveNode, admin: Admin, topic: str) -> None:
    url, token = live_node.url, live_node.admin_token
    async with (
        TcpProxy(url) as proxy,
        AsyncTransactionClient(url, token) as client,
        AsyncProducer(proxy.url, topic, token, send_timeout_seconds=0.1) as producer,
    ):
        transaction = await client.begin()
        proxy.pause_responses()
        await producer.submit("k", "v", transaction=transaction)
        with pytest.raises(SendTimeout):
            await transaction.commit()
        proxy.resume_responses()
    assert admin.get_transaction(transaction.transaction_id)["state"] == "ABORTED"


async def test_commit_with_a_lost_response_is_repeated_on_another_node(
    live_node: LiveNode, admin: Admin
) -> None:
    url, token = live_node.url, live_node.admin_token
    async with TcpProxy(url) as proxy, AsyncTransactionClient([proxy.url, url], token) as client:
        transaction = await client.begin()
        proxy.pause_responses()
        committing = asyncio.create_task(transaction.commit())
        while (await asyncio.to_thread(admin.get_transaction, transaction.transaction_id))["state"] == "OPEN":
            pass
        proxy.block("transactions")
        await committing
        assert transaction.state == "COMMITTED"


async def test_unanswered_commit_is_not_reported_as_an_abort() -> None:
    async with AsyncTransactionClient("http://127.0.0.1:1", "token", retry_timeout_seconds=0.05) as client:
        transaction = client.join("0" * 32)
        with pytest.raises(TransactionOutcomeUnknown):
            await transaction.commit()
        assert transaction.state == "UNKNOWN"


async def test_invalid_request_does_not_affect_concurrent_ones(live_node: LiveNode) -> None:
    invalid: list[dict[str, Any]] = [
        *({"timeout_seconds": value} for value in ("5", float("nan"), 10**6)),
        *({"label": "job", "epoch": -1}, {"label": 5}, {"epoch": 1}, {"attempt_key": "k"}),
    ]
    async with AsyncTransactionClient(live_node.url, live_node.admin_token) as client:
        failing = asyncio.gather(*(client.begin(**each) for each in invalid), return_exceptions=True)
        shared = await asyncio.gather(
            *(client.begin(label="job", epoch=1, attempt_key="k") for _ in range(4))
        )
        assert {type(error) for error in await failing} == {InvalidParameter}
        assert len({each.transaction_id for each in shared}) == 1
