"""How fast a replicator catches up, compared with the rate at which the backlog was produced.

One producer sends keyed 100-byte messages as fast as it can to a topic with four segments. A replicator then
copies them to a second installation, where the topic has three segments. The installations share the machine
and one PostgreSQL server.
"""

import time
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import psutil

from scalable.client import Admin
from scalable.models import ReplicationLink
from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.traffic import WAIT_SECONDS, Workload, produce, temporary_topic
from tools.sandbox import LiveNode

PEER = "remote"
POLL_SECONDS = 0.02


class Round(NamedTuple):
    produce_rate: float
    catch_up_rate: float
    peak_mib: float


def run(bench: Bench) -> Iterator[Comparison]:
    local, remote = bench.node(), bench.node(**bench.second_installation())
    with Admin(local.url, local.admin_token) as admin:
        admin.set_peer(PEER, url=remote.url, token=remote.admin_token)
    sizes = bench.size((100_000, 500_000), quick=(40_000, 200_000))
    sides = (partial(measure, bench, local, remote, messages) for messages in sizes)
    small, large = bench.interleave("catch-up", *sides, warm_up_rounds=0)
    yield Comparison(
        label=f"Catch-up of {sizes[1]:,} messages",
        unit="msg/s",
        sides=("Local produce", "Replication"),
        required=">= 0.5",
        baseline=[each.produce_rate for each in large],
        product=[each.catch_up_rate for each in large],
    )
    yield Comparison(
        label="Peak memory of the replicator",
        unit="MiB",
        sides=(f"{sizes[0]:,} messages", f"{sizes[1]:,} messages"),
        required="<= 1.2",
        baseline=[each.peak_mib for each in small],
        product=[each.peak_mib for each in large],
    )


def measure(bench: Bench, local: LiveNode, remote: LiveNode, messages: int) -> Round:
    workload = Workload(chunk_messages=1_000, max_messages=messages, duration_seconds=WAIT_SECONDS)
    with (
        temporary_topic(local, segments=4, subscriptions=()) as target,
        Admin(local.url, local.admin_token) as source,
        Admin(remote.url, remote.admin_token) as peer,
    ):
        peer.create_topic(target.topic, initial_segments=3)
        source.enable_replication(target.topic, PEER)
        started_at = time.monotonic()
        (sent,) = produce(target, workload)
        produce_seconds = time.monotonic() - started_at
        replicator = bench.processes.replicator()
        catch_up_seconds, peak_bytes = watch_catch_up(psutil.Process(replicator.pid), sent)
        replicator.stop()
        stored = sum(each["endOffset"] for each in peer.get_positions(target.topic)["segments"].values())
        if stored != sent:
            raise RuntimeError(f"The peer stored {stored} of {sent} messages.")
        peer.delete_topic(target.topic, force=True)
    return Round(sent / produce_seconds, sent / catch_up_seconds, peak_bytes / 2**20)


def watch_catch_up(replicator: psutil.Process, messages: int) -> tuple[float, int]:
    """Return the seconds from the lease to the last confirmation, and the peak resident bytes."""
    started_at, deadline, peak_bytes = time.monotonic(), time.monotonic() + WAIT_SECONDS, 0
    while (link := ReplicationLink.objects.get()).replicated_messages < messages:
        if not link.owner:
            started_at = time.monotonic()
        if time.monotonic() > deadline:
            raise TimeoutError(f"The link did not catch up. It is {link.state}. {link.reason}")
        peak_bytes = max(peak_bytes, replicator.memory_info().rss)
        time.sleep(POLL_SECONDS)
    return time.monotonic() - started_at, peak_bytes
