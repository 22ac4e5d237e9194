"""Latency and throughput beside pgmq, NATS JetStream and a Pulsar without its journal wait.

The rounds are those of `latency` and `throughput`, with our blocking client. Every system syncs to disk
before it confirms a message.

* **pgmq** is a queue in SQL functions, with no broker between the client and PostgreSQL. It runs on our
  PostgreSQL server, through psycopg. Messages are JSON strings of the same size, without keys. The consumer
  waits with `LISTEN`, and deletes what it has read.
* **NATS JetStream** has one replica and `sync_interval: always`, which is not its default. Its client is
  `nats-py`, and its messages have no keys. The producer keeps up to 4,000 sends in flight.
"""

from collections.abc import Iterator

from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.side_by_side.nats import NatsSide
from tools.bench.side_by_side.pgmq import PgmqSide
from tools.bench.side_by_side.pulsar import PulsarSide
from tools.bench.side_by_side.rounds import PRODUCT, Side, latency, medians, throughput
from tools.bench.side_by_side.sdk import BlockingSide

SIZE = "1 kB"


def run(bench: Bench) -> Iterator[Comparison]:
    product = BlockingSide(bench.node())
    peers: list[Side] = [PgmqSide(bench), NatsSide(bench)]
    ours, *theirs = latency(bench, [product, *peers])
    for peer, samples in zip(peers, theirs, strict=True):
        for kind in ours[0]:
            yield Comparison(
                label=f"{kind} latency, median",
                unit="ms",
                sides=(peer.name, PRODUCT),
                baseline=medians(samples, kind),
                product=medians(ours, kind),
            )
    peers.append(PulsarSide(bench, journal_wait=False))  # The `latency` scenario has its other rows.
    bench.start_background_tasks()
    our_rates, *their_rates = throughput(bench, [product, *peers], SIZE)
    for peer, rates in zip(peers, their_rates, strict=True):
        for action in rates:
            yield Comparison(
                label=f"{action} {SIZE}, batch",
                unit="msg/s",
                sides=(peer.name, PRODUCT),
                baseline=rates[action],
                product=our_rates[action],
            )
