"""The bytes that a watcher receives when a topic with 1,000 segments splits."""

from collections.abc import Iterator

from scalable.domain.names import NamespaceName, TopicName
from scalable.services import policies
from scalable.services.topics import lifecycle as topics
from tools.bench.harness import Bench
from tools.bench.listeners import ACTOR, HELLO, ListenerGroup, Loop, split_and_wait, watch_url
from tools.bench.results import Comparison

LARGE_TOPIC_SEGMENTS = 1_000


def run(bench: Bench) -> Iterator[Comparison]:
    """Compare the delta for one split with the snapshot that a new watcher receives."""
    name = TopicName("public", "default", "large")
    namespace = NamespaceName(name.tenant, name.namespace)
    policies.set_auto_scale_policy(scope=namespace, override={"maxSegments": 2 * LARGE_TOPIC_SEGMENTS})
    topics.create_topic(name=name, initial_segments=LARGE_TOPIC_SEGMENTS, actor=ACTOR)
    node = bench.node()

    async def joined() -> ListenerGroup:
        listeners = ListenerGroup()
        await listeners.open(1, watch_url(node, name), token=node.admin_token, hello=HELLO, greetings=2)
        return listeners

    with Loop() as loop:
        watcher = loop.run(joined())

        def full_dag() -> float:
            newcomer = loop.run(joined())
            loop.run(newcomer.close())
            return float(newcomer.last_bytes)

        yield bench.compare(
            "One split",
            unit="B",
            required="<= 0.02",
            sides=("Full layout", "Delta"),
            baseline=full_dag,
            product=lambda: float(split_and_wait(name, watcher, 1, loop)),
        )
        loop.run(watcher.close())
