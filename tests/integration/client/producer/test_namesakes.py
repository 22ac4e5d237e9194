"""Two producers with one name and explicit sequence ids never lose a message without an error."""

import asyncio
import logging

import pytest

from scalable.client import Admin, AsyncProducer
from scalable.client.producer import name_guard
from scalable.domain.errors import StreamBroken
from tests.support.client.proxy import TcpProxy
from tests.support.client.topic_reader import stored_records
from tests.support.processes import LiveNode
from tests.support.waiting import eventually


@pytest.fixture
def make_producer(live_node: LiveNode, topic: str):
    def make(url=live_node.url, token=live_node.admin_token):
        return AsyncProducer(url, topic, token, name="till")

    return make


@pytest.mark.parametrize("sequence", [3, 7])
async def test_id_that_a_namesake_has_passed_is_an_error(make_producer, sequence) -> None:
    async with make_producer() as first:
        second = make_producer()
        await second.start()
        await first.send("k", b"first", sequence=7)

        with pytest.raises(StreamBroken, match="its own name"):
            await second.send("k", b"second", sequence=sequence)
        with pytest.raises(StreamBroken):
            await second.close()

        assert not (await first.send("k", b"first", sequence=8)).duplicate


async def test_repeat_is_an_error_while_a_namesake_stays_connected(make_producer, monkeypatch) -> None:
    monkeypatch.setattr(name_guard, "NAMESAKE_WAIT_SECONDS", 0.3)
    async with make_producer() as first:
        await first.send("k", b"first", sequence=7)

        with pytest.raises(StreamBroken, match="still connected"):
            async with make_producer() as second:
                await second.send("k", b"second", sequence=1)


async def test_successor_repeats_once_its_predecessor_has_left(
    make_producer, admin: Admin, topic: str, caplog
) -> None:
    caplog.set_level(logging.INFO, "scalable.client")
    predecessor = make_producer()
    await predecessor.start()
    await predecessor.send("k", b"1", sequence=1)

    async with make_producer() as successor:
        receipts = [await successor.submit("k", b"%d" % number, sequence=number) for number in (1, 2)]
        await eventually(lambda: "still connected" in caplog.text)
        await predecessor.close()
        assert [(await receipt).duplicate for receipt in receipts] == [True, False]

    assert [record.value for record in await asyncio.to_thread(stored_records, admin, topic)] == [b"1", b"2"]


@pytest.mark.nightly
async def test_namesake_of_another_role_delays_no_repeat(make_producer, admin: Admin, topic: str) -> None:
    admin.grant_on_topic(topic, "other", ["produce"])
    async with make_producer(token=admin.mint_token("other")["token"]):
        for is_repeat in (False, True):
            async with make_producer() as producer:
                assert (await producer.send("k", b"", sequence=1)).duplicate is is_repeat


@pytest.mark.parametrize("has_namesake", [False, True])
async def test_retry_is_confirmed_unless_a_namesake_has_passed_it(
    make_producer, live_node: LiveNode, has_namesake
) -> None:
    async with TcpProxy(live_node.url) as proxy:
        producer = make_producer(proxy.url)
        await producer.start()
        proxy.drop_requests()
        receipt = await producer.submit("k", b"on its way", sequence=1)
        await proxy.lost.wait()

        if has_namesake:
            async with make_producer() as namesake:
                await namesake.send("k", b"other", sequence=5)
        proxy.cut()

        result, _ = await asyncio.gather(receipt, producer.close(), return_exceptions=True)
        assert isinstance(result, StreamBroken) if has_namesake else result.offset == 0
