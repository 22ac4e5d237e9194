"""Throughput and latency beside the last release, to tell a regression from a slower machine.

Each version has its own SDK, node, periodic tasks and PostgreSQL server. They take turns.

* **Batches.** The rounds are those of `throughput`, but take two seconds in each direction.
* **Latency.** As in `latency`, the blocking client sends, receives and acknowledges one message at a time.
* **Classic consumer.** As in `write-capacity` before its split, producers saturate a node that may use a
  tenth of a core, while an Exclusive consumer of Apache's client reads.
"""

from collections.abc import Iterator
from functools import partial
from statistics import median

from scalable.client import install_sigterm_handler
from tools.bench.cpu_limits import limited_node
from tools.bench.harness import Bench
from tools.bench.last_release import SIDES, Versions, start_versions
from tools.bench.results import Comparison
from tools.bench.scenarios.one_message import measure_latencies
from tools.bench.scenarios.write_capacity import MEASURE_SECONDS, NODE_CORES, Phase, run_load
from tools.bench.side_by_side.rounds import SIZES, measure_rates, medians
from tools.bench.side_by_side.sdk import BlockingSide
from tools.bench.traffic import temporary_topic
from tools.sandbox import LiveNode


def run(bench: Bench) -> Iterator[Comparison]:
    with start_versions(bench) as versions:
        yield from _compare_latencies(versions)
        yield from _compare_batches(versions)
        yield _compare_classic_consumers(versions)  # This comes last, because it stops the versions' nodes.


def _compare_latencies(versions: Versions) -> Iterator[Comparison]:
    before, now = versions.interleave("latency", measure_latencies)

    for kind in now[0]:
        yield Comparison(
            label=f"{kind} latency, median",
            unit="ms",
            sides=SIDES,
            required="<= 1.1",
            baseline=medians(before, kind),
            product=medians(now, kind),
        )


def _compare_batches(versions: Versions) -> Iterator[Comparison]:
    for size, size_bytes in SIZES.items():
        before, now = versions.interleave(f"throughput, {size}", partial(measure_batches, size_bytes))

        for action in now[0]:
            yield Comparison(
                label=f"{action} {size} in batches",
                unit="msg/s",
                sides=SIDES,
                required=">= 0.9",
                baseline=[rates[action] for rates in before],
                product=[rates[action] for rates in now],
            )


def _compare_classic_consumers(versions: Versions) -> Comparison:
    before, now = versions.interleave("classic consumer", measure_saturated_node, warm_up_rounds=0)
    written_before = median(phase.written for phase in before)
    written_now = median(phase.written for phase in now)

    return Comparison(
        label="A classic consumer's rate on a saturated node",
        unit="msg/s",
        sides=SIDES,
        required=">= 2.5",
        baseline=[phase.read for phase in before],
        product=[phase.read for phase in now],
        note=f"The producers wrote {written_before:,.0f} msg/s before, and {written_now:,.0f} msg/s now.",
    )


def measure_batches(size_bytes: int, bench: Bench, node: LiveNode) -> dict[str, float]:
    return measure_rates(bench, BlockingSide(node), size_bytes, bench.size(2, quick=bench.round_seconds))


def measure_saturated_node(bench: Bench, unlimited_node: LiveNode) -> Phase:
    install_sigterm_handler()
    unlimited_node.process.stop()  # Otherwise it could get the topic.

    with (
        limited_node(bench, cores=NODE_CORES) as node,
        temporary_topic(node, subscriptions=()) as target,
        run_load(target, classic_consumer_on=node) as load,
    ):
        return load.measure([node], bench.size(MEASURE_SECONDS, quick=2.0))
