"""What listing the classic topics of an attached Pulsar costs: 1,000 partitions, and a simulation of 20,000.

A Pulsar standalone with default settings has 200 classic topics, each with five partitions and a
subscription. 20 of them have a consumer and up to two messages a second, 90 are idle, and 90 are unloaded. It
also has 100 scalable topics, 10 of them with traffic. One node, one worker and beat run with their defaults.

* **The simulation** answers with 20 renamed copies of the classic topics, beside the 100 scalable ones. It is
  attached together with the real cluster, and detached before the costs are measured.
* **Missing topics** are counted as soon as there are none, or else five minutes after attaching.
* **Stale topics** are the most that were seen in the 70 seconds after that.
* **Requests and CPU time.** A relay in front of Pulsar counts the requests. For the baseline, it removes the
  classic topics from Pulsar's answers. The CPU time is that of the node, the worker, beat and PostgreSQL.
* **First page.** The 25 busiest topics of each list, with the counts that the console shows.
"""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from statistics import median
from typing import NamedTuple

import httpx
import psutil

from launch.embedded.pulsar import embedded_pulsar
from scalable.client import Admin
from tools.bench.attached import classic_topics
from tools.bench.attached.applications import start_applications
from tools.bench.attached.servers import REPORT_PATH, TENANT, ClassicFilter, Multiplier, serve
from tools.bench.harness import Bench, cpu_seconds, find_postmaster
from tools.bench.installation import wait_until
from tools.bench.results import Comparison
from tools.bench.scenarios.attached_clusters import QUICK_SETTINGS, STEADY_RATE
from tools.bench.traffic import SUBSCRIPTION

ROUNDS = 2
LISTING_SECONDS = 300
POLL_SECONDS = 10
PAGE_SIZE = 25
PAGES_PER_ROUND = 50

SCALABLE, CLASSIC = f"{TENANT}/scalable", f"{TENANT}/classic"
REAL, SIMULATED = "real", "simulated"


class Sizes(NamedTuple):
    """A tenth of each kind of topic has traffic."""

    scalable: int
    classic: int
    copies: int
    watch_seconds: int
    polls_per_round: int


FULL = Sizes(scalable=100, classic=200, copies=20, watch_seconds=70, polls_per_round=6)
QUICK = Sizes(scalable=10, classic=10, copies=2, watch_seconds=10, polls_per_round=2)


def run(bench: Bench) -> Iterator[Comparison]:
    bench.rounds = bench.size(ROUNDS, quick=1)
    sizes = bench.size(FULL, quick=QUICK)

    bench.begin("starting Apache Pulsar")
    settings = bench.size({}, quick=QUICK_SETTINGS)
    pulsar = embedded_pulsar(directory=bench.directory / "pulsar", report=bench.report, settings=settings)
    bench.sandbox.run(pulsar.spec)
    node = bench.node()
    bench.start_background_tasks()

    scalable = [f"{SCALABLE}/topic-{number}" for number in range(sizes.scalable)]
    classic = [f"{CLASSIC}/topic-{number}" for number in range(sizes.classic)]
    busy, idle = classic[: sizes.classic // 10], classic[sizes.classic // 10 :]
    unloaded = idle[::2]

    with ExitStack() as stack:
        api = stack.enter_context(httpx.Client(base_url=pulsar.admin_url, timeout=120, trust_env=False))
        admin = stack.enter_context(Admin(node.url, node.admin_token))

        bench.begin("creating the topics")
        for namespace in (SCALABLE, CLASSIC):
            api.put(f"/admin/v2/namespaces/{namespace}", json={}).raise_for_status()
        classic_topics.create_topics(api, classic, unloaded=unloaded)
        create_scalable_topics(api, scalable)

        stack.enter_context(classic_topics.steady_traffic(pulsar.service_url, busy))
        applications = stack.enter_context(start_applications(bench, pulsar.service_url))
        for path in scalable[: sizes.scalable // 10]:
            applications.run("start", path, STEADY_RATE)

        bench.begin("attached")
        relay = ClassicFilter(api)
        admin.attach_cluster(REAL, stack.enter_context(serve(relay.answer)), namespaces=[SCALABLE, CLASSIC])
        yield from watch_simulation(admin, api, sizes)

        bench.begin("first page")
        yield compare_first_pages(bench, admin)

        bench.begin("requests and CPU time")
        yield from compare_costs(bench, relay, sizes)
        yield Comparison(
            label=f"Unloaded classic topics that the polls load, of {len(unloaded):,}",
            unit="",
            product=[classic_topics.count_loaded(api, unloaded)],
            required="<= 0",
            correctness=True,
        )


def create_scalable_topics(api: httpx.Client, paths: list[str]) -> None:
    def create(path: str) -> None:
        api.put(f"/admin/v2/scalable/{path}").raise_for_status()
        api.put(f"/admin/v2/scalable/{path}/subscriptions/{SUBSCRIPTION}?type=QUEUE").raise_for_status()

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(create, paths))


# Missing and stale topics


def watch_simulation(admin: Admin, api: httpx.Client, sizes: Sizes) -> Iterator[Comparison]:
    multiplier = Multiplier(api, sizes.copies)
    namespaces = [CLASSIC.replace(TENANT, tenant) for tenant in multiplier.tenants]
    namespaces.append(SCALABLE.replace(TENANT, multiplier.tenants[0]))
    expected = {REAL: sizes.classic, SIMULATED: sizes.copies * sizes.classic}

    def count_missing(cluster: str) -> int:
        totals = admin.search_classic_topics(limit=1)["clusters"]
        return expected[cluster] - sum(each["topics"] for each in totals if each["cluster"] == cluster)

    def count_stale() -> int:
        cluster = admin.get_attached_cluster(SIMULATED)
        return cluster["staleTopics"] + sizes.scalable - cluster["topics"]

    def is_complete() -> bool:
        return not (count_missing(REAL) or count_missing(SIMULATED) or count_stale())

    with serve(multiplier.answer) as url:
        attached_at = time.monotonic()
        admin.attach_cluster(SIMULATED, url, namespaces=namespaces)
        with suppress(TimeoutError):
            wait_until(is_complete, "the topics", timeout_seconds=LISTING_SECONDS)
        note = f"Counted {time.monotonic() - attached_at:.0f} s after attaching."
        missing = {cluster: count_missing(cluster) for cluster in expected}

        stale_counts = []
        for _ in range(sizes.watch_seconds):
            stale_counts.append(count_stale())
            time.sleep(1)

        admin.detach_cluster(SIMULATED)
        wait_until(lambda: len(admin.list_attached_clusters()) == 1, "the simulation to be detached")

    partitions = {cluster: count * classic_topics.PARTITIONS for cluster, count in expected.items()}
    count_row = partial(Comparison, unit="", required="<= 0", correctness=True)
    for cluster, suffix in ((REAL, ""), (SIMULATED, " (simulated)")):
        label = f"Classic topics missing from the list, with {partitions[cluster]:,} partitions{suffix}"
        yield count_row(label=label, product=[missing[cluster]], note=note)

    label = f"Stale scalable topics, beside {partitions[SIMULATED]:,} classic partitions (simulated)"
    yield count_row(label=label, product=[max(stale_counts)])


# Costs


def compare_first_pages(bench: Bench, admin: Admin) -> Comparison:
    def time_pages_ms(search: Callable[..., object]) -> float:
        durations_ms = []
        for _ in range(PAGES_PER_ROUND):
            started = time.perf_counter()
            search(sort="published", descending=True, limit=PAGE_SIZE)
            durations_ms.append((time.perf_counter() - started) * 1000)
        return median(durations_ms)

    return bench.compare(
        "Time to the first page of the list",
        unit="ms",
        sides=("Scalable topics", "Classic topics"),
        baseline=partial(time_pages_ms, admin.list_topic_summaries),
        product=partial(time_pages_ms, admin.search_classic_topics),
        required="<= 2",
        goal="<= 1",
    )


class MinuteCost(NamedTuple):
    requests: float
    cpu_ms: float


def compare_costs(bench: Bench, relay: ClassicFilter, sizes: Sizes) -> Iterator[Comparison]:
    """The classic topics go first, so that any work that is left from attaching counts against them."""
    servers = [psutil.Process(process.pid) for process in bench.processes.processes]
    servers.append(find_postmaster())

    def wait_for_pause(after_polls: int) -> None:
        """A round begins and ends between two polls, so that all rounds have equally many."""
        wait_until(lambda: relay.paths.count(REPORT_PATH) >= after_polls, "the polls")
        time.sleep(POLL_SECONDS / 2)

    def measure() -> MinuteCost:
        relay.paths.clear()
        started_at, started_cpu_seconds = time.monotonic(), sum(map(cpu_seconds, servers))
        wait_for_pause(after_polls=sizes.polls_per_round)
        spent_seconds = sum(map(cpu_seconds, servers)) - started_cpu_seconds

        minutes = (time.monotonic() - started_at) / 60
        return MinuteCost(len(relay.paths) / minutes, 1000 * spent_seconds / minutes)

    relay.paths.clear()
    wait_for_pause(after_polls=1)
    with_classic = [measure() for _ in range(bench.rounds)]
    relay.hides_classic_topics = True
    without_classic = [measure() for _ in range(bench.rounds)]

    sides = ("No classic topics", f"{sizes.classic * classic_topics.PARTITIONS:,} partitions")
    cost_row = partial(Comparison, sides=sides, required="<= 1.5", goal="<= 1.1")
    yield cost_row(
        label="Requests to Pulsar per minute",
        unit="",
        baseline=[cost.requests for cost in without_classic],
        product=[cost.requests for cost in with_classic],
        note="Both include the two requests per namespace that look for classic topics.",
    )
    yield cost_row(
        label="CPU time per minute",
        unit="ms",
        baseline=[cost.cpu_ms for cost in without_classic],
        product=[cost.cpu_ms for cost in with_classic],
    )
