"""`worker --max-processes` follows a suggestion that the tests dictate."""

import logging
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress

import psutil
import pytest

from scalable.cli import worker_pool
from scalable.cli.root import run
from scalable.client import Admin, Producer, ServiceAddress, SubscriptionNotFound
from scalable.domain.names import TopicName
from scalable.models import SubscriptionStats
from scalable.services.stats.collector import collect_stats
from tests.support.client.worker_command import HANDLER, WorkerCommand
from tests.support.waiting import wait_until

TOPIC = "public/default/orders"


class Shop:
    """A topic, and workers whose role may only consume it."""

    def __init__(self, node, admin, directory, cleanup):
        self.node, self.admin = node, admin
        self._directory, self._cleanup = directory, cleanup

        admin.create_topic(TOPIC)
        admin.grant_on_topic(TOPIC, "billing", ["consume"])
        self.token = admin.mint_token("billing")["token"]

    def start(self, *options, name="pool", topic=TOPIC, token=None):
        command = WorkerCommand(self._directory / name, self.node.url, token or self.token, topic, *options)
        return self._cleanup.enter_context(command)

    def subscribe(self, *, suggested):
        self.admin.create_subscription(TOPIC, "billing", kind="QUEUE", roles=["billing"])
        collect_stats()
        suggest(suggested)

    def send(self, *values):
        with Producer(self.node.url, TOPIC, self.node.admin_token) as producer:
            for value in values:
                producer.send("key", value)

    def read_summary(self):
        summaries = self.admin.get_stats_summary(TOPIC)["subscriptions"]
        return summaries[0] if summaries else {}

    def wait_for_consumers(self, count):
        wait_until(lambda: self.read_summary().get("consumerCount") == count, f"{count} consumers")


@pytest.fixture
def shop(live_node, tmp_path):
    with Admin(live_node.url, live_node.admin_token) as admin, ExitStack() as cleanup:
        yield Shop(live_node, admin, tmp_path, cleanup)


def suggest(consumers):
    SubscriptionStats.objects.update(suggested_consumers=consumers)


def has_ended(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ([HANDLER, "--min-processes=1"], "require --max-processes"),
        ([HANDLER, "--min-processes=3", "--max-processes=2"], "must not exceed"),
        (["no_such_module:handle", "--max-processes=2"], "Cannot import the handler"),
    ],
)
def test_mistake_is_reported_before_any_request(arguments, message, capsys):
    assert run(["worker", TOPIC, *arguments, "-s", "billing"]) == 2
    assert message in capsys.readouterr().err


@pytest.mark.nightly
@pytest.mark.parametrize("stop", [WorkerCommand.press_ctrl_c, lambda pool: pool.process.terminate()])
def test_first_process_creates_the_subscription_and_finishes_its_message_at_a_stop(shop, stop):
    pool = shop.start("--max-processes=3")
    shop.wait_for_consumers(1)
    shop.send("1 1")
    wait_until(lambda: pool.list_calls("started"))

    stop(pool)

    assert pool.wait() == 0
    assert len(pool.list_calls()) == 1
    assert shop.read_summary()["msgBacklog"] == 0


@pytest.mark.nightly
def test_refused_worker_ends_with_the_reason(shop):
    shop.subscribe(suggested=2)
    misspelled = shop.start("--max-processes=2", name="a", topic=f"{TOPIC}s", token=shop.node.admin_token)
    forbidden = shop.start("--max-processes=2", name="b", topic=f"{TOPIC}s")
    wrong_type = shop.start("--max-processes=2", "--type=stream", name="c")

    assert (misspelled.wait(), forbidden.wait(), wrong_type.wait()) == (1, 4, 1)
    assert "orderss" in misspelled.log
    assert not any("Traceback" in pool.log for pool in (misspelled, forbidden, wrong_type))


@pytest.mark.nightly
def test_retired_process_finishes_a_message_that_outlasts_the_shutdown_timeout(shop):
    shop.subscribe(suggested=9)
    pool = shop.start("--max-processes=2", "--scale-down-delay=0s", "--shutdown-timeout=1s")
    shop.wait_for_consumers(2)
    shop.send("1 12")
    wait_until(lambda: pool.list_calls("started"))

    suggest(0)

    wait_until(lambda: not pool.list_workers(), "the end of all processes")
    assert pool.list_calls() == pool.list_calls("started")
    assert shop.read_summary()["msgBacklog"] == 0
    assert pool.process.poll() is None


@pytest.mark.nightly
def test_crashed_process_is_replaced_while_the_server_is_away(shop):
    shop.subscribe(suggested=2)
    pool = shop.start("--max-processes=4", "--scale-down-delay=0s")
    shop.wait_for_consumers(2)
    crashed, survivor = pool.list_workers()

    shop.node.process.stop()
    wait_until(lambda: "The suggestion is unknown" in pool.log)
    crashed.kill()

    wait_until(lambda: len(set(pool.list_workers()) - {crashed}) == 2, "the replacement")
    assert survivor in pool.list_workers()
    pool.process.terminate()
    assert pool.wait() == 0


@pytest.mark.nightly
def test_two_pools_share_the_suggestion(shop):
    shop.subscribe(suggested=2)
    first = shop.start("--max-processes=4", "--scale-down-delay=0s", name="first")
    shop.wait_for_consumers(2)

    second = shop.start("--max-processes=4", "--scale-down-delay=0s", name="second")
    shop.wait_for_consumers(3)
    suggest(1)

    wait_until(lambda: len(first.list_workers()) == len(second.list_workers()) == 1, "one process each")
    assert "to 2" not in second.log


@pytest.mark.nightly
@pytest.mark.parametrize("is_impatient", [False, True])
def test_stop_gives_up_after_the_timeout_or_a_further_ctrl_c(shop, is_impatient):
    shop.subscribe(suggested=0)
    timeout = "10min" if is_impatient else "1s"
    pool = shop.start("--min-processes=1", "--max-processes=2", f"--shutdown-timeout={timeout}")
    shop.send("1 600")
    wait_until(lambda: pool.list_calls("started"))

    pool.press_ctrl_c()
    wait_until(lambda: "waits for its handlers" in pool.log)
    if is_impatient:
        pool.press_ctrl_c()

    assert pool.wait() == 1
    assert shop.read_summary()["msgBacklog"] == 1


@pytest.mark.nightly
def test_killed_pool_leaves_no_process_behind(shop):
    shop.subscribe(suggested=1)
    pool = shop.start("--max-processes=2")
    shop.send("1 2")
    wait_until(lambda: pool.list_calls("started"))
    (worker,) = pool.list_workers()

    pool.process.send_signal(signal.SIGKILL)

    wait_until(lambda: has_ended(worker), "the end of the process")
    assert len(pool.list_calls()) == 1


@pytest.mark.nightly
def test_pool_without_processes_stops_when_its_subscription_is_deleted(shop, monkeypatch):
    shop.subscribe(suggested=0)
    look_up = worker_pool.find_ids

    async def delete_after_look_up(*arguments):
        ids = await look_up(*arguments)
        shop.admin.delete_subscription(TOPIC, "billing")
        return ids

    monkeypatch.setattr(worker_pool, "find_ids", delete_after_look_up)
    monkeypatch.setattr(worker_pool, "POLL_SECONDS", 0.05)
    scaling = worker_pool.Scaling(
        topic=TopicName(*TOPIC.split("/")),
        subscription="billing",
        min_processes=0,
        max_processes=2,
        scale_down_delay_seconds=0,
    )
    pool = worker_pool.WorkerPool(None, scaling, shutdown_timeout_seconds=1)

    with pytest.raises(SubscriptionNotFound):
        pool.run(lambda: Admin(shop.node.url, shop.token), ServiceAddress(shop.node.url, shop.token))


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["queue", pytest.param("stream", marks=pytest.mark.nightly)])
def test_replacement_of_a_crashed_process_does_not_recreate_the_subscription(shop, kind):
    pool = shop.start("--max-processes=1", f"--type={kind}")
    shop.send("1 600")
    wait_until(lambda: pool.list_calls("started"))
    (worker,) = pool.list_workers()
    assert os.getpgid(worker.pid) == pool.process.pid, "Ctrl-Z suspends only the terminal's process group"

    pool.process.send_signal(signal.SIGSTOP)
    worker.kill()
    shop.admin.delete_subscription(TOPIC, "billing", force=True)
    pool.process.send_signal(signal.SIGCONT)

    assert pool.wait() == 1
    assert "Subscription billing does not exist" in pool.log
    assert shop.admin.list_subscriptions(TOPIC) == []


TERMINATED_IMPORT = """
import signal
try:
    signal.raise_signal(signal.SIGTERM)
except BaseException:
    pass

def handle(message): ...
"""


@pytest.mark.parametrize("options", [[], ["--max-processes=2"]])
def test_sigterm_during_the_import_of_the_handler_ends_the_worker(tmp_path, monkeypatch, options):
    module = f"terminated_{len(options)}"
    (tmp_path / f"{module}.py").write_text(TERMINATED_IMPORT)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(logging, "basicConfig", lambda **_: None)

    with pytest.raises(SystemExit, match="0"):
        run(
            ["--url=http://127.0.0.1:1", "--token=t", "worker", TOPIC, f"{module}:handle", "-sjobs", *options]
        )


FIRST_PROCESS = """
import os, signal, sys
from scalable.cli import app

class Interrupter:
    def find_spec(self, name, *_):
        if name == "scalable.cli.root":
            signal.raise_signal(signal.SIGTERM)

os.getpid = lambda: 1
sys.meta_path.insert(0, Interrupter())
app.main()
"""


def test_first_process_of_a_container_handles_sigterm_before_its_imports():
    assert subprocess.call([sys.executable, "-c", FIRST_PROCESS]) == 143
