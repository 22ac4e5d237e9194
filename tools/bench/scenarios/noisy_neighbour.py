"""What one tenant notices while another one attacks its node, and what the default limits cost.

Each attack in `tools/bench/attacks.py` gets a new node with default settings, and runs for eight seconds in a
process of its own. The periodic tasks run too.

* **Latency.** The quiet tenant sends a message of 100 bytes every 20 ms with the blocking client, first for
  three seconds without the attack. A send that delays later ones counts for those too.
* **Errors.** The SDK retries, so the quiet tenant also publishes over REST ten times per second, without
  retries. `/readyz` is probed as often. Both include the time in which the attacker prepares and leaves.
* **Memory.** The node's peak resident memory after the attack, compared with that before it.
* **Throughput.** One producer and one consumer with ordinary grants move batches of 1,000 messages, through a
  node with the default limits and through one without limits.

Errors, `/readyz` and memory are correctness targets: the run fails if it misses one.
"""

import multiprocessing
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from statistics import median
from threading import Event
from uuid import uuid4

import httpx

from scalable.client import Admin, Producer
from scalable.domain.errors import ScalableError
from tools.bench.attacks import ATTACKS, Attack, Attacker, run_attack, valid_bombs
from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.traffic import Driver, Workload
from tools.sandbox import LiveNode, token

SEND_INTERVAL_SECONDS = 0.02
PROBE_INTERVAL_SECONDS = 0.1
TIMEOUT_SECONDS = 10
SIDES = "Quiet", "Under attack"
UNLIMITED = {"SCALABLE_TENANT_LIMITS": "unlimited", "SCALABLE_NAMESPACE_LIMITS": "unlimited"}


@dataclass
class Neighbour:
    """The quiet tenant. `sends` has the start time and the seconds of each send."""

    node: LiveNode
    namespace: str
    token: str
    stop: Event = field(default_factory=Event)
    sends: list[tuple[float, float]] = field(default_factory=list)
    errors: Counter[str] = field(default_factory=Counter)
    unready: Counter[str] = field(default_factory=Counter)

    def send(self, producer: Producer) -> None:
        while not self.stop.wait(SEND_INTERVAL_SECONDS):
            started_at = time.monotonic()
            try:
                producer.send("key", bytes(100))
            except (ScalableError, TimeoutError) as error:
                self.errors[type(error).__name__] += 1
            self.sends.append((started_at, time.monotonic() - started_at))

    def probe(self) -> None:
        path, headers = (
            f"/admin/v2/scalable/{self.namespace}/target/messages",
            {"Authorization": f"Bearer {self.token}"},
        )
        with httpx.Client(base_url=self.node.url, timeout=TIMEOUT_SECONDS, trust_env=False) as client:
            while not self.stop.wait(PROBE_INTERVAL_SECONDS):
                count_failure(self.errors, partial(client.post, path, json={"value": "x"}, headers=headers))
                count_failure(self.unready, partial(client.get, "/readyz"))

    def median_ms(self, started_at: float, ended_at: float) -> float:
        """Include the sends that a slow one has prevented, which would have waited for the rest of it."""
        return 1000 * median(
            seconds - missed * SEND_INTERVAL_SECONDS
            for sent_at, seconds in self.sends
            for missed in range(int(seconds / SEND_INTERVAL_SECONDS) + 1)
            if started_at <= sent_at + missed * SEND_INTERVAL_SECONDS <= ended_at
        )


def count_failure(failures: Counter[str], request: Callable[[], httpx.Response]) -> None:
    try:
        if not (response := request()).is_success:
            failures[f"HTTP {response.status_code}"] += 1
    except httpx.HTTPError as error:
        failures[type(error).__name__] += 1


def run(bench: Bench) -> Iterator[Comparison]:
    if not bench.quick:
        bench.start_background_tasks()
    errors: Counter[str] = Counter()
    unready: Counter[str] = Counter()
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        process.submit(valid_bombs).result()  # Its imports must not compete with a measurement.
        for label, attack in ATTACKS.items():
            bench.report(f"  {label}")
            node = bench.node()
            neighbour = Neighbour(node, *create_tenant(node))
            yield from measure(bench, label, attack, neighbour, process)
            errors.update({f"{kind} ({label})": number for kind, number in neighbour.errors.items()})
            unready.update({f"{kind} ({label})": number for kind, number in neighbour.unready.items()})
            node.process.stop()
    for label, failures in (("Errors of the quiet tenant", errors), ("Failed /readyz probes", unready)):
        yield Comparison(
            label=label,
            unit="",
            sides=("Allowed", "In all attacks"),
            baseline=[0],
            product=[failures.total()],
            required="<= 1",
            correctness=True,
            note=describe(failures),
        )
    yield throughput(bench)


def measure(
    bench: Bench, label: str, attack: Attack, neighbour: Neighbour, process: ProcessPoolExecutor
) -> list[Comparison]:
    node, quiet_seconds = neighbour.node, bench.size(3, quick=1)
    namespace, attacker_token = create_tenant(node)
    attacker = Attacker(node.url, namespace, attacker_token, token("nobody"), bench.size(8, quick=2))
    bench.flush_disk()
    target = node.url, f"{neighbour.namespace}/target", neighbour.token
    with Producer(*target) as producer, ThreadPoolExecutor(2) as threads:
        running = threads.submit(neighbour.send, producer), threads.submit(neighbour.probe)
        try:
            time.sleep(bench.size(1, quick=0.5) + quiet_seconds)
            quiet_until, quiet_mb = time.monotonic(), peak_memory_mb(node.process.pid)
            report = process.submit(run_attack, attack, attacker).result()
        finally:
            neighbour.stop.set()
    for future in running:
        future.result()
    peak_mb = peak_memory_mb(node.process.pid)
    with Admin(node.url, node.admin_token) as admin:  # Its periodic work must not count for the next attack.
        for topic in admin.list_topics(namespace):
            admin.delete_topic(topic, force=True)
    row = partial(Comparison, sides=SIDES)
    return [
        row(
            label=f"{label}: median publish latency",
            unit="ms",
            baseline=[neighbour.median_ms(quiet_until - quiet_seconds, quiet_until)],
            product=[neighbour.median_ms(report.started_at, report.ended_at)],
            required="<= 3",
            note=f"The attacker's results: {describe(report.outcomes) or 'none, so this row proves little.'}",
        ),
        row(
            label=f"{label}: node memory",
            unit="MB",
            baseline=[quiet_mb],
            product=[peak_mb],
            required="<= 2",
            correctness=True,
        ),
    ]


def create_tenant(node: LiveNode) -> tuple[str, str]:
    """Create a tenant with the topic `target`. Return its namespace and a token with all grants on it."""
    tenant = f"bench-{uuid4().hex[:12]}"
    namespace = f"{tenant}/apps"
    with Admin(node.url, node.admin_token) as admin:
        admin.create_tenant(tenant)
        admin.create_namespace(namespace)
        admin.create_topic(f"{namespace}/target", initial_segments=1)
    return namespace, grant(node, namespace, role=tenant)


def grant(node: LiveNode, namespace: str, *, role: str) -> str:
    with Admin(node.url, node.admin_token) as admin:
        admin.grant_on_namespace(namespace, role, ["admin", "produce", "consume"])
    return token(role)


def describe(counts: Counter[str]) -> str:
    return ", ".join(f"{number:,} {kind}" for kind, number in counts.most_common()) + "." if counts else ""


def throughput(bench: Bench) -> Comparison:
    workload = Workload(
        method="submit_batch", chunk_messages=1_000, duration_seconds=bench.size(3, quick=0.5)
    )
    with Driver(bench, environment=UNLIMITED) as lifted, Driver(bench) as default:
        for driver in (lifted, default):  # Limits may not apply to a superuser.
            application_token = grant(driver.node, "public/default", role="application")
            driver.node = replace(driver.node, admin_token=application_token)
        return bench.compare(
            "Ordinary throughput",
            unit="msg/s",
            sides=("Without limits", "Default limits"),
            baseline=lambda: lifted.run(workload).rate_per_second,
            product=lambda: default.run(workload).rate_per_second,
            required=">= 0.95",
        )


def peak_memory_mb(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text().split()
    return int(status[status.index("VmHWM:") + 1]) * 1024 / 1e6
