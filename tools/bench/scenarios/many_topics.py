"""The cost of 50 messages a second that are spread over 2,000 topics, compared with 20 of them.

Each topic has one subscription and no consumer. The messages have 100 bytes and arrive one at a time through
REST. The 20 go first, for ten seconds after a warm-up, because a message causes background work for a while.
After a first message to each topic, all topics are then used in turn for a minute. The costs are those of the
whole installation, including the periodic tasks and the chart history.
"""

from collections.abc import Iterator, Sequence
from itertools import cycle, islice

from scalable.client import Admin
from tools.bench.fleet import cost_rows, create_topics, paced
from tools.bench.harness import Bench, CostMeter
from tools.bench.results import Comparison

RATE_PER_SECOND, FEW = 50, 20


def run(bench: Bench) -> Iterator[Comparison]:
    count, short_seconds, long_seconds = bench.size((2_000, 10, 60), quick=(400, 3, 10))
    node, worker = bench.node(), bench.start_background_tasks()
    bench.report(f"  creating {count:,} topics")
    topics, meter = create_topics(node, count), CostMeter(node=node.process.pid, worker=worker.pid)
    with Admin(node.url, node.admin_token) as admin:
        bench.report("  publishing")
        trickle(meter, admin, topics[:FEW], 2 * short_seconds)
        few = [trickle(meter, admin, topics[:FEW], short_seconds)]
        for topic in topics:
            send(admin, topic)
        many = [trickle(meter, admin, topics, long_seconds)]
    yield Comparison(
        label=f"Node CPU per message, {count:,} topics over {FEW}",
        unit="ms",
        sides=(f"{FEW} topics", f"{count:,} topics"),
        required="<= 1.3",
        goal="<= 1",
        baseline=[costs["node_ms"] for costs in few],
        product=[costs["node_ms"] for costs in many],
    )
    yield from cost_rows("message", f"{FEW} topics", few)
    yield from cost_rows("message", f"{count:,} topics", many, wal_bytes=("<= 6000", "<= 1500"))


def trickle(meter: CostMeter, admin: Admin, topics: Sequence[str], seconds: int) -> dict[str, float]:
    messages = RATE_PER_SECOND * seconds
    with meter.measure(messages) as costs:
        for topic in paced(islice(cycle(topics), messages), per_second=RATE_PER_SECOND):
            send(admin, topic)
    return costs


def send(admin: Admin, topic: str) -> None:
    admin.publish_messages(topic, [{"key": "key", "value": "x" * 100}])
