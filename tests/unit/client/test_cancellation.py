"""A clean-up survives every kind of cancellation, except a second Ctrl-C."""

import asyncio
import signal
import subprocess
import sys

import anyio
import pytest

from scalable.client import cancellation
from scalable.client.cancellation import Turn, close_with_loop, finish, spawn
from tests.support.waiting import TIMEOUT_SECONDS


async def take_steps(done, result="done"):
    for _ in range(20):
        await asyncio.sleep(0)
    done.append(result)


async def test_cancellation_is_passed_on_after_the_clean_up():
    done = []
    task = asyncio.create_task(finish(take_steps(done)))
    await asyncio.sleep(0)

    while task.cancel():  # noqa: ASYNC110
        await asyncio.sleep(0)

    assert (done, task.cancelled()) == (["done"], True)


async def test_cancel_scope_gets_its_cancellation_and_does_not_repeat_it():
    done = []
    with anyio.CancelScope() as scope:
        scope.cancel()
        try:
            await finish(take_steps(done))
        finally:
            cancellations = asyncio.current_task().cancelling()

    assert (done, scope.cancelled_caught) == (["done"], True)
    assert cancellations < 5


async def test_clean_up_is_cancelled_after_its_grace_time():
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await finish(asyncio.Event().wait(), grace_seconds=0.01)


async def test_error_of_a_cancelled_clean_up_is_logged_and_does_not_replace_the_cancellation(caplog):
    async def fail():
        await take_steps([])
        raise OSError("no route")

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await finish(fail())
    assert "no route" in caplog.text


async def test_exit_in_a_clean_up_reaches_the_caller():
    async def leave():
        sys.exit(3)

    with pytest.raises(SystemExit):
        await finish(leave())


def test_end_of_the_loop_closes_clients_after_the_application_and_spares_their_tasks():
    done = []

    async def application():
        try:
            await asyncio.Event().wait()
        finally:
            await take_steps(done, "application")

    async def main():
        background = spawn(asyncio.Event().wait())

        async def close_producer():
            done.append(f"producer, cancelled: {background.cancelled()}")
            background.cancel()

        close_with_loop(close_producer)
        close_with_loop(lambda: take_steps(done, "consumer"), Turn.CONSUMER)
        close_with_loop(lambda: take_steps(done, "closed earlier"))()
        return asyncio.create_task(application()), await asyncio.sleep(0)

    asyncio.run(main())
    assert done == ["application", "consumer", "producer, cancelled: False"]


def test_cancelled_task_may_wait_for_all_others(monkeypatch):
    monkeypatch.setattr(cancellation, "APPLICATION_WAIT_SECONDS", 0.01)
    done = []

    async def main():
        close_with_loop(lambda: take_steps(done))
        await asyncio.sleep(0)
        for task in asyncio.all_tasks():
            task.cancel()
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            await asyncio.wait(asyncio.all_tasks() - {asyncio.current_task()})

    asyncio.run(main())
    assert done == ["done"]


CTRL_C = """
import asyncio, signal
from scalable.client.cancellation import finish

signal.signal(signal.SIGINT, signal.default_int_handler)

async def hang():
    try:
        await asyncio.sleep(3600)
    finally:
        await asyncio.sleep(3600)

async def main():
    loop = asyncio.get_running_loop()
    try:
        signal.raise_signal(signal.SIGINT)
        {second}
        await finish(hang())
    finally:
        await finish(hang())

asyncio.run(main())
"""


@pytest.mark.parametrize(
    "second",
    ["loop.call_later(0.05, signal.raise_signal, signal.SIGINT)", "signal.raise_signal(signal.SIGINT)"],
)
def test_second_ctrl_c_ends_all_clean_ups(second):
    command = [sys.executable, "-c", CTRL_C.format(second=second)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)

    assert result.returncode == -signal.SIGINT, result.stderr
    assert "destroyed" not in result.stderr
    assert "never awaited" not in result.stderr
