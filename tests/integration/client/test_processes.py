"""Clients in processes that fork, exit or receive signals."""

import os
import signal
import subprocess
import sys

import pytest

from scalable.client import Admin
from tests.support.client.topic_reader import stored_records
from tests.support.processes import LiveNode

PRELUDE = """
import asyncio, gc, multiprocessing, os, signal, sys, threading, time
from scalable.client import *

signal.signal(signal.SIGINT, signal.default_int_handler)
topic = sys.argv[1]
lingering = {"topic": topic, "limits": BatchLimits(linger_seconds=3600)}

def blocking():
    Producer(**lingering).submit("k", "v")

async def unclosed():
    producer = AsyncProducer(**lingering)
    await producer.start()
    await producer.submit("k", "v")

async def inside(action):
    async with AsyncProducer(**lingering) as producer:
        await producer.submit("k", "v")
        action()
        await asyncio.sleep(3600)

def in_thread(target):
    thread = threading.Thread(target=target)
    thread.start()
    thread.join()

def in_child(target):
    child = multiprocessing.get_context("fork").Process(target=target)
    child.start()
    child.join()
    assert child.exitcode == 0

def raises(function, *args, **options):
    try:
        function(*args, **options)
    except UsedAfterFork:
        return True
"""
ENDINGS = {
    "end of script": ("blocking()", 0),
    "end of asyncio.run": ("asyncio.run(unclosed())", 0),
    "stopped loop": ("asyncio.new_event_loop().run_until_complete(unclosed())", 0),
    "exception": ("asyncio.run(inside(lambda: 1 / 0))", 1),
    "SIGINT": ("asyncio.run(inside(lambda: signal.raise_signal(signal.SIGINT)))", -signal.SIGINT),
    "SIGTERM": ("blocking(); signal.raise_signal(signal.SIGTERM); time.sleep(3600)", -signal.SIGTERM),
    "SIGTERM in loop": ("asyncio.run(inside(lambda: signal.raise_signal(signal.SIGTERM)))", -signal.SIGTERM),
    "SIGTERM with installed handler": (
        "install_sigterm_handler(); Producer(topic=topic).close(); "
        "in_child(lambda: sys.exit(signal.getsignal(signal.SIGTERM) == signal.SIG_DFL)); "
        "in_thread(blocking); signal.raise_signal(signal.SIGTERM)",
        -signal.SIGTERM,
    ),
    "multiprocessing": ("in_child(blocking)", 0),
}
FORK = """
admin, producer = Admin(), Producer(name="named", **lingering)
consumer = StreamConsumer(topic=topic, subscription="s")
async_producer, async_consumer = AsyncProducer(**lingering), AsyncQueueConsumer(topic=topic, subscription="q")
run = asyncio.new_event_loop().run_until_complete
run(async_producer.start())
run(async_consumer.start())
producer.submit("k", "parent")
run(async_producer.submit("k", "async parent"))
admin.get_topic(topic)

if not os.fork():
    assert raises(consumer.receive) and raises(asyncio.run, async_consumer.receive())
    assert raises(producer.send, "k", "v", sequence=1)
    consumer.close()
    asyncio.run(async_consumer.close())
    producer.submit("k", "child")
    asyncio.run(async_producer.submit("k", "async child"))
    assert admin.get_properties(topic) == {}
    gc.collect()
    sys.exit()

while not (result := os.waitpid(-1, os.WNOHANG))[0]:
    assert admin.get_topic(topic)["name"] == topic
assert result[1] == 0
producer.close()
run(async_producer.close())
for _ in range(4):
    consumer.receive(60)
    async_consumer.acknowledge(run(async_consumer.receive(60)))
assert async_consumer.interruptions == 0
run(async_consumer.close())
"""


def run(script: str, node: LiveNode, topic: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "SCALABLE_URL": node.url, "SCALABLE_TOKEN": node.admin_token}
    command = [sys.executable, "-Wignore::DeprecationWarning", "-c", PRELUDE + script, topic]
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=90, check=False)


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("ending", ENDINGS)
def test_submitted_message_is_stored(live_node: LiveNode, admin: Admin, topic: str, ending: str) -> None:
    script, status = ENDINGS[ending]
    result = run(script, live_node, topic)
    assert result.returncode == status, result.stderr
    assert len(stored_records(admin, topic)) == 1, result.stderr
    assert "unconfirmed" not in result.stderr
    assert "outside the main thread" not in result.stderr


@pytest.mark.nightly
@pytest.mark.slow
@pytest.mark.parametrize("target", ["blocking", "lambda: asyncio.run(unclosed())"])
def test_missing_sigterm_handler_is_reported_once(live_node: LiveNode, topic: str, target: str) -> None:
    result = run(f"for _ in range(2): in_thread({target})", live_node, topic)
    assert result.stderr.count("install_sigterm_handler()") == 1


@pytest.mark.nightly
def test_exit_waits_for_callbacks(live_node: LiveNode, admin: Admin, topic: str) -> None:
    script = (
        "other = Producer(**lingering); "
        "Producer(**lingering).submit('k', 'v').add_done_callback(lambda _: other.submit('k', 'forwarded'))"
    )
    assert run(script, live_node, topic).stderr == ""
    assert [record.value for record in stored_records(admin, topic)] == [b"v", b"forwarded"]


@pytest.mark.nightly
def test_exit_reports_messages_that_cannot_be_flushed(live_node: LiveNode, topic: str) -> None:
    script = "loop = asyncio.new_event_loop(); loop.run_until_complete(unclosed()); loop.close()"
    assert f"{topic} has 1 unconfirmed" in run(script, live_node, topic).stderr


@pytest.mark.slow
def test_child_does_not_disturb_its_parent(live_node: LiveNode, admin: Admin, topic: str) -> None:
    result = run(FORK, live_node, topic)
    assert (result.returncode, result.stderr) == (0, "")
    values = sorted(record.value or b"" for record in stored_records(admin, topic))
    assert values == [b"async child", b"async parent", b"child", b"parent"]
