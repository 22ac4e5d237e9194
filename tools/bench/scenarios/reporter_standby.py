"""How long load reports pause when the active load reporter is killed.

Two reporters run with their default options, in Spark's local mode and on a local folder. A producer sends
throughout. Each round kills the active reporter and its JVM. It ends when the standby has reported the load
up to a time after the kill, so it includes the expiry of the lease and the start of Spark.
"""

import sys
import time
from collections.abc import Callable, Iterator
from uuid import uuid4

from launch.java import java_environment
from launch.processes.process import ManagedProcess, ProcessSpec
from scalable.client import Admin, Producer
from tools.bench.harness import Bench
from tools.bench.results import Comparison

TOPIC = "public/default/standby"
TIMEOUT_SECONDS = 300
POLL_SECONDS = 0.2


def run(bench: Bench) -> Iterator[Comparison]:
    node, token_file = bench.processes.node(), bench.directory / "token"
    token_file.write_text(node.system_token)
    environment = {**java_environment(), "SCALABLE_SPARK_STORAGE": str(bench.directory / "storage")}

    def start_reporter() -> ManagedProcess:
        argv = (
            *(sys.executable, "-m", "spark.streaming.load_report", f"--url={node.url}"),
            *(f"--token-file={token_file}", f"--directory={bench.directory / uuid4().hex}"),
        )
        return bench.processes.run(ProcessSpec(name="spark", argv=argv, environment=environment))

    active = start_reporter()

    def send_until(condition: Callable[[], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not condition():
            if time.monotonic() > deadline:
                raise RuntimeError(f"The load reporter made no progress:\n{active.log.tail()}")
            producer.send("key", b"value")
            time.sleep(POLL_SECONDS)

    def time_next_report() -> float:
        started = time.time()
        send_until(lambda: (admin.get_loads(TOPIC)["watermarkMs"] or 0) > started * 1000)
        return time.time() - started

    def time_takeover() -> float:
        nonlocal active
        standby = start_reporter()
        send_until(lambda: "Standing by" in standby.log.tail())
        time_next_report()
        active.kill_group()
        active = standby
        return time_next_report()

    with Admin(node.url, node.admin_token) as admin:
        admin.create_topic(TOPIC)
        with Producer(node.url, TOPIC, node.admin_token) as producer:
            time_next_report()
            (rounds,) = bench.interleave("takeover", time_takeover, warm_up_rounds=0)
    yield Comparison(label="Time until the standby reports", unit="s", product=rounds, required="<= 60")
