"""How long a connected producer pauses while its classic topic is migrated in place.

A Pulsar standalone with default settings gets a new topic for each round, with four partitions and two
subscriptions. A producer of Apache's V5 Java client sends each message 10 ms after the last one's
receipt. Its pause is the longest time between two receipts, from the request until three seconds after the
migration. The baseline is Pulsar's bare request, which prepares no cursors, and therefore loses messages.
"""

import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count

import httpx

from launch.embedded.pulsar import embedded_pulsar
from scalable.client import Admin
from tools.bench.attached.applications import start_applications
from tools.bench.harness import Bench
from tools.bench.installation import wait_until
from tools.bench.results import Comparison

ROUNDS = 11
PARTITIONS = 4
SUBSCRIPTIONS = ("billing", "audit")
RATE = 100
SETTLING_SECONDS = 3
CLUSTER = "prod"
NAMESPACE = "public/default"


def run(bench: Bench) -> Iterator[Comparison]:
    bench.rounds = bench.size(ROUNDS, quick=1)

    bench.begin("starting Apache Pulsar")
    pulsar = embedded_pulsar(directory=bench.directory / "pulsar", report=bench.report)
    bench.sandbox.run(pulsar.spec)
    node = bench.node()
    bench.start_background_tasks()
    topics = (f"{NAMESPACE}/topic-{number}" for number in count())

    with (
        httpx.Client(base_url=f"{pulsar.admin_url}/admin/v2/", timeout=120, trust_env=False) as api,
        Admin(node.url, node.admin_token) as admin,
        start_applications(bench, pulsar.service_url) as applications,
    ):
        admin.attach_cluster(CLUSTER, pulsar.admin_url, namespaces=[NAMESPACE], allows=["migrations"])

        def measure_pause_ms(migrate: Callable[[str], object]) -> float:
            topic = next(topics)
            api.put(f"persistent/{topic}/partitions", json=PARTITIONS).raise_for_status()
            for subscription in SUBSCRIPTIONS:
                api.put(f"persistent/{topic}/subscription/{subscription}").raise_for_status()

            applications.run("watch", topic, RATE)
            migrate(topic)
            time.sleep(SETTLING_SECONDS)
            return float(applications.run("pause", topic))

        yield bench.compare(
            "Longest pause of a connected V5 producer",
            unit="ms",
            sides=("Pulsar's request", "In place"),
            baseline=partial(
                measure_pause_ms, lambda topic: api.post(f"scalable/{topic}/migrate").raise_for_status()
            ),
            product=partial(measure_pause_ms, partial(migrate_in_place, admin)),
            required="<= 1.5",
            goal="<= 1",
        )


def migrate_in_place(admin: Admin, topic: str) -> None:
    name = f"pulsar.{CLUSTER}.{topic}"
    admin.migrate(name, terminate_source=topic)
    wait_until(lambda: admin.get_migration(name)["state"] == "COMPLETED", "the migration")
