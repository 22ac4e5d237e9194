"""REST requests, side by side with an Apache Pulsar standalone.

Both systems get the same requests, which take 15 scalable topics from creation to deletion in each round. Our
splits and merges run on Celery. Scalable Topics also authenticates each request; Pulsar does not here.
"""

from collections.abc import Iterator
from functools import partial

from tools.bench.harness import Bench
from tools.bench.results import Comparison
from tools.bench.side_by_side.pulsar import PulsarSide
from tools.bench.side_by_side.rest import RestApi
from tools.bench.side_by_side.rounds import PRODUCT

TARGETS = {
    "get": ("<= 1.8", "<= 0.8"),
    "stats": ("<= 1.8", "<= 0.8"),
    "split": ("<= 1.3", "<= 0.8"),
    "merge": ("<= 1.3", "<= 0.8"),
    "create": ("<= 1", "<= 0.5"),
    "subscribe": ("", ""),
    "delete": ("<= 1", "<= 0.5"),
}


def run(bench: Bench) -> Iterator[Comparison]:
    pulsar, node = PulsarSide(bench), bench.node()
    bench.processes.worker()
    apis = pulsar.api, RestApi(node.url, node.headers)
    for api in apis:
        api.call("POST", "namespaces/public/default/scalableTopicAutoScalePolicy", {"enabled": False})
    sides = (partial(api.time_life_cycles, bench.size(15, quick=3)) for api in apis)
    # The JVM needs many requests to compile these paths.
    theirs, ours = bench.interleave("REST", *sides, warm_up_rounds=7)
    for step, (required, goal) in TARGETS.items():
        yield Comparison(
            label=f"REST {step}",
            unit="ms",
            sides=(pulsar.name, PRODUCT),
            required=required,
            goal=goal,
            baseline=[durations_ms[step] for durations_ms in theirs],
            product=[durations_ms[step] for durations_ms in ours],
        )
