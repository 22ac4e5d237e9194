"""The cost of five messages a second to 10 and to 100 subscriptions of one topic.

Each subscription has one stream consumer, which acknowledges every message. A round sends for four seconds.
The costs are those of the whole installation, including the producer and the periodic tasks.
"""

from collections.abc import Iterator
from functools import partial

from scalable.client import AsyncStreamConsumer, Producer
from tools.bench.fleet import Fleet, cost_rows, create_topics, paced
from tools.bench.harness import Bench, CostMeter
from tools.bench.messages import MessageSource, verify
from tools.bench.results import Comparison

RATE_PER_SECOND, ROUND_SECONDS = 5, 4


def run(bench: Bench) -> Iterator[Comparison]:
    node = bench.node()
    bench.start_background_tasks()
    meter = CostMeter(node=node.process.pid)
    for count, topic in zip((10, 100), create_topics(node, 2), strict=True):
        size = f"{count} subscriptions"
        with Fleet() as fleet, Producer(node.url, topic, node.admin_token) as producer:
            fleet.join(AsyncStreamConsumer(node.url, topic, f"s{n}", node.admin_token) for n in range(count))
            deliver(meter, producer, fleet)  # Even a quick run must not count the work that follows a join.
            (rounds,) = bench.interleave(size, partial(deliver, meter, producer, fleet), warm_up_rounds=0)
        targets = {"statements": ("<= 150", "<= 30"), "node_ms": ("<= 175", "")} if count == 100 else {}
        yield from cost_rows("second", size, rounds, **targets)


def deliver(meter: CostMeter, producer: Producer, fleet: Fleet) -> dict[str, float]:
    messages = MessageSource().take(RATE_PER_SECOND * ROUND_SECONDS)
    with meter.measure(ROUND_SECONDS) as costs:
        for key, value in paced(messages, per_second=RATE_PER_SECOND):
            producer.send(key, value)
        received = fleet.wait_for(len(messages) * len(fleet.received))
    for values in received:
        verify(values, [len(messages)])
    return costs
