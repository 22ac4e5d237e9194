"""Latency and the time to a consumer's first batch, side by side with an Apache Pulsar standalone.

One Python client uses one segment, or one persistent topic on Pulsar. Each row names our client. Pulsar's is
always its blocking one. Both systems sync to disk before they confirm a message. Scalable Topics also
authenticates and deduplicates; Pulsar does neither here.

* **Latency.** The client sends, receives and acknowledges one message of 100 bytes at a time, 2 ms apart.
  Pulsar does not batch, and its 10 ms delay before it checks for new entries is turned off.
* **Journal wait.** By default, Pulsar's journal waits up to 1 ms for more writes before it syncs. A second
  standalone syncs at once (`journalMaxGroupWaitMSec=0`, `journalFlushWhenQueueEmpty=true`).
* **First batch.** A new consumer connects to an existing subscription, and receives the first 1,000 messages
  of a backlog.
"""

from collections.abc import Iterator
from functools import partial
from statistics import median

from tools.bench.harness import Bench
from tools.bench.results import Comparison, p99
from tools.bench.side_by_side import rounds
from tools.bench.side_by_side.pulsar import PulsarSide
from tools.bench.side_by_side.rounds import PRODUCT, Side, medians
from tools.bench.side_by_side.sdk import AsyncioSide, BlockingSide
from tools.bench.traffic import CLIENTS


def run(bench: Bench) -> Iterator[Comparison]:
    default, eager, node = PulsarSide(bench), PulsarSide(bench, journal_wait=False), bench.node()
    blocking = BlockingSide(node)
    with_wait, without_wait, *ours = rounds.latency(bench, [default, eager, blocking, AsyncioSide(node)])
    row = partial(Comparison, unit="ms", sides=(default.name, PRODUCT))
    for kind in with_wait[0]:
        for client, samples in zip(CLIENTS, ours, strict=True):
            label, product = f"{kind} latency, median ({client})", medians(samples, kind)
            yield row(
                label=label,
                required="<= 0.7",
                goal="<= 0.3",
                baseline=medians(with_wait, kind),
                product=product,
            )
            yield row(
                label=f"{kind} latency without the wait, median ({client})",
                sides=(eager.name, PRODUCT),
                goal="<= 1",
                baseline=medians(without_wait, kind),
                product=product,
            )
            if not bench.quick:
                yield row(
                    label=f"{kind} latency, p99 ({client})",
                    baseline=[p99(latencies[kind]) for latencies in with_wait],
                    product=[p99(latencies[kind]) for latencies in samples],
                )
    sides = (partial(first_batch_ms, side, bench.size(15, quick=2)) for side in (default, blocking))
    theirs, first = bench.interleave("first batch", *sides, warm_up_rounds=3)
    yield row(
        label="Time to the first batch (blocking)",
        required="<= 2.5",
        goal="<= 1",
        baseline=theirs,
        product=first,
    )


def first_batch_ms(side: Side, consumers: int) -> float:
    with side.topic() as topic:
        side.produce(topic, rounds.prepared_batches(100)[:20])
        return (
            median(rounds.read(side, topic, rounds.BATCH_MESSAGES).seconds for _ in range(consumers)) * 1000
        )
