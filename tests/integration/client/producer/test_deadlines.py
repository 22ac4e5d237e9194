"""A producer makes progress under a blocking caller, and never waits forever."""

import time

import pytest

from scalable.client import AsyncProducer, SendTimeout
from tests.support.client.proxy import TcpProxy
from tests.support.processes import LiveNode


async def test_every_wait_times_out_and_close_reports_the_count(
    live_node: LiveNode, topic: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with TcpProxy(live_node.url) as proxy:
        producer = AsyncProducer(
            proxy.url, topic, live_node.admin_token, max_pending_messages=1, send_timeout_seconds=0.05
        )
        await producer.start()
        proxy.block("produce")
        with pytest.raises(SendTimeout, match="No receipt"):
            await producer.send("k", "queued")
        with pytest.raises(SendTimeout, match="was not sent"):
            await producer.submit("k", "rejected")
        with pytest.raises(SendTimeout):
            await producer.flush()
        with pytest.raises(SendTimeout) as raised:
            await producer.close(0)
    assert raised.value.unconfirmed == 1
    assert "has 1 unconfirmed" in caplog.text


@pytest.mark.nightly
async def test_submit_sends_while_the_caller_blocks(live_node: LiveNode, topic: str) -> None:
    async with AsyncProducer(live_node.url, topic, live_node.admin_token) as producer:
        first = await producer.submit("k", "v")
        while not first.done():
            assert producer.pending_messages < 190
            time.sleep(0.2)  # noqa: ASYNC251 - the blocking call is the subject
            await producer.submit("k", "v")
        assert first.result().offset == 0
