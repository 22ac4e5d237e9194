"""The blocking SDK under gevent, and in real Gunicorn and Celery processes."""

import signal
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest
from celery import Celery

from launch.ports import free_port
from launch.processes.process import ManagedProcess, ProcessSpec
from scalable.client import Admin, StreamConsumer
from tests.support import plain_http
from tests.support.paths import ROOT
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.waiting import TIMEOUT_SECONDS, wait_until

pytestmark = pytest.mark.slow

APP = "tests.support.client.hosted_app"
Start = Callable[..., ManagedProcess]


@pytest.fixture(autouse=True)
def _topics(live_node: LiveNode, admin: Admin, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SCALABLE_URL", live_node.url)
    monkeypatch.setenv("SCALABLE_TOKEN", live_node.admin_token)
    admin.create_topic("events")
    admin.create_topic("signals")


@pytest.fixture
def start(processes: ProcessFactory, service_environment: dict[str, str]) -> Start:
    return lambda *arguments: processes.run(
        ProcessSpec(
            name="application",
            argv=(sys.executable, "-m", *arguments),
            environment={"APP_BROKER_URL": service_environment["REDIS_URL"]},
            excluded_env=["DJANGO_SETTINGS_MODULE", "DJANGO_ALLOW_ASYNC_UNSAFE"],
        )
    )


def exercise(application: ManagedProcess, begin: Callable[[str], object]) -> None:
    """One call blocks in the SDK until a second call has run."""
    with StreamConsumer(topic="events", subscription="check") as events:
        begin("wait")
        assert events.receive(TIMEOUT_SECONDS).value == b"waiting"
        begin("wake")
        assert [events.receive(TIMEOUT_SECONDS).value for _ in range(2)] == [b"woken", b"finished"]
    application.send_signal(signal.SIGTERM)
    assert application.wait(TIMEOUT_SECONDS) == 0


@pytest.mark.nightly
@pytest.mark.parametrize("options", [[], ["--preload"]], ids=["patched first", "imported first"])
def test_gunicorn_with_gevent(start: Start, options: list[str]) -> None:
    address = f"127.0.0.1:{free_port()}"
    gunicorn = start("gunicorn", "-k", "gevent", "-b", address, "--no-control-socket", *options, APP)
    wait_until(lambda: "Listening at" in gunicorn.log.tail(50), "Gunicorn")
    with ThreadPoolExecutor() as pool:
        exercise(
            gunicorn,
            lambda path: pool.submit(plain_http.get, f"http://{address}/{path}", timeout=TIMEOUT_SECONDS),
        )


@pytest.mark.nightly
@pytest.mark.parametrize("pool", ["gevent", "prefork"])
def test_celery(start: Start, service_environment: dict[str, str], pool: str) -> None:
    queue = uuid4().hex
    worker = start(
        "celery", "-A", f"{APP}:celery", "worker", "-P", pool, "-c2", "-Q", queue, "--without-mingle"
    )
    with Celery(broker=service_environment["REDIS_URL"], set_as_current=False) as celery:
        exercise(worker, lambda action: celery.send_task("run", [action], queue=queue))


FORK_AND_TERMINATE = """
from gevent import monkey; monkey.patch_all()
import gevent, os, signal, time
from scalable.client import BatchLimits, Producer

producer = Producer(topic="events", limits=BatchLimits(linger_seconds=600))
pending = producer.submit("key", "parent")
if not (child := os.fork()):
    producer.send_batch([("key", "child")])
    os._exit(pending.done() or producer.pending_messages)
assert os.waitpid(child, 0)[1] == 0
gevent.get_hub().loop.run_callback(signal.raise_signal, signal.SIGTERM)
time.sleep(600)
"""


@pytest.mark.nightly
def test_pending_message_stays_with_the_parent_and_survives_sigterm(admin: Admin) -> None:
    command = [sys.executable, "-c", FORK_AND_TERMINATE]
    result = subprocess.run(
        command, cwd=ROOT, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
    )

    assert (result.returncode, result.stderr) == (-signal.SIGTERM, "")
    stored = admin.browse_messages("events")["messages"]
    assert sorted(str(each["value"]) for each in stored) == ["child", "parent"]
