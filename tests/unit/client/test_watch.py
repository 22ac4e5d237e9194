"""Error handling in the watch base class."""

import asyncio
import gc
import logging

import pytest

from scalable.client import ServiceAddress
from scalable.client.watch import Watch
from scalable.domain.errors import TopicDeleted
from tests.support.client.tasks import list_tasks


class FailingWatch(Watch[int]):
    """A watch that starts successfully and then fails with TopicDeleted."""

    async def _session(self) -> None:
        self._notify()
        await asyncio.sleep(0)
        raise TopicDeleted(topic="topic://public/default/gone")

    def _state(self) -> int:
        return 1


def watch() -> FailingWatch:
    return FailingWatch(ServiceAddress("http://127.0.0.1:1", "token"), "a topic", client="test")


async def run_until_failure(started: FailingWatch) -> None:
    await started.start()
    if tasks := list_tasks():
        await asyncio.wait(tasks, timeout=10)


async def test_abandoned_watch_leaves_no_unretrieved_exception(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.CRITICAL, "scalable.client")  # a captured log record would keep the task alive
    reported: list[dict[str, object]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
    await run_until_failure(watch())
    gc.collect()
    assert reported == []


async def test_failure_is_raised_to_every_waiter() -> None:
    failed = watch()
    await run_until_failure(failed)
    for _ in range(2):
        with pytest.raises(TopicDeleted):
            await failed.wait_for(lambda state: state > 1, timeout_seconds=10)
