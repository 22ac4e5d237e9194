"""A topic's consumers never overlap when it is repeatedly removed and added."""

import asyncio

import pytest

from scalable.client.consumer.base import PollTimer, SharedPrefetch
from scalable.client.consumer.multi_topic.base import TopicSupervisor
from scalable.client.consumer.multi_topic.queue import QueueMember
from scalable.domain.names import TopicName

TOPIC = TopicName.parse("topic://public/default/restless")
LIMIT_SECONDS = 30


class SlowClosingConsumer(QueueMember):
    """A consumer whose `close` blocks until `may_close` is set."""

    def __init__(self) -> None:
        super().__init__("http://node", TOPIC, "subscription", "token")
        self.share(SharedPrefetch(1), PollTimer(None), None)
        self.may_close = asyncio.Event()
        self.is_closed = False

    async def start(self, timeout_seconds: float | None = None) -> None: ...

    async def close(self, timeout_seconds: float = 0) -> None:
        await self.may_close.wait()
        self.is_closed = True


def supervisor(
    consumers: list[SlowClosingConsumer], previous: TopicSupervisor[SlowClosingConsumer] | None = None
) -> TopicSupervisor[SlowClosingConsumer]:
    def make() -> SlowClosingConsumer:
        consumers.append(SlowClosingConsumer())
        return consumers[-1]

    return TopicSupervisor(
        TOPIC,
        make,
        semaphore=asyncio.Semaphore(1),
        on_open=lambda *_: None,
        on_close=lambda _: None,
        on_fatal=lambda _: None,
        previous=previous,
    )


async def test_new_supervisor_waits_for_all_predecessors() -> None:
    consumers: list[SlowClosingConsumer] = []
    async with asyncio.timeout(LIMIT_SECONDS):
        first = supervisor(consumers)
        await first.attempted.wait()
        first.leave(LIMIT_SECONDS)
        second = supervisor(consumers, previous=first)
        await asyncio.sleep(0)
        second_left = second.leave(LIMIT_SECONDS)
        third = supervisor(consumers, previous=second)
        for _ in range(100):
            await asyncio.sleep(0)
        assert len(consumers) == 1
        assert not second_left.done()
        consumers[0].may_close.set()
        await third.attempted.wait()
        assert consumers[0].is_closed
        assert len(consumers) == 2
        consumers[1].may_close.set()
        await third.leave(LIMIT_SECONDS)


async def test_leave_stops_a_starting_consumer_that_turns_its_cancellation_into_an_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    starting = asyncio.Event()

    async def start(consumer: SlowClosingConsumer) -> None:
        consumer.may_close.set()
        if not starting.is_set():
            starting.set()
            try:
                await asyncio.Event().wait()
            finally:
                raise ConnectionResetError

    monkeypatch.setattr(SlowClosingConsumer, "start", start)
    monkeypatch.setattr("scalable.client.consumer.multi_topic.base.CANCEL_INTERVAL_SECONDS", 0.01)
    consumers: list[SlowClosingConsumer] = []
    async with asyncio.timeout(LIMIT_SECONDS):
        leaving = supervisor(consumers)
        await starting.wait()
        await leaving.leave(LIMIT_SECONDS)
    assert consumers[-1].is_closed
