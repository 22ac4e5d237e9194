"""How long clients pause when PostgreSQL fails over or restarts.

A node uses a primary and a synchronous standby through a URL that lists both. Five stream consumers and five
queue consumers each have a subscription. A message is sent just after each fault. A pause lasts from the
fault until that message is confirmed, or until every consumer has acknowledged it.

* **Failover.** The primary is the URL's first host. Its processes are killed or frozen, and the standby is
  promoted 20 seconds later. The frozen host stays silent.
* **Restart.** The new primary is then restarted, while the first host is still closed or silent.
* **Switchover.** Finally, the primary is shut down, and a new standby is promoted at once.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from uuid import uuid4

from scalable.client import Admin, AsyncQueueConsumer, AsyncStreamConsumer, Producer
from tools.bench.fleet import TIMEOUT_SECONDS, Fleet
from tools.bench.harness import Bench
from tools.bench.messages import DeliveryError
from tools.bench.results import Comparison
from tools.standby import DatabasePair

TOPIC = "public/default/failover"
CONSUMERS_PER_TYPE = 5
PROMOTION_SECONDS = 20
SETTLE_SECONDS = 6
"""Longer than the SDK's backoff, so that every connection is back before the next fault."""
REQUIRED = {"Consumers' pause at a failover": "<= 1.3", "Producer's pause at a restart": "<= 1.5"}


def run(bench: Bench) -> Iterator[Comparison]:
    def time_pauses(
        event: str, fail: Callable[[], None], repair: Callable[[], None], delay_seconds: float = 0
    ) -> dict[str, float]:
        time.sleep(SETTLE_SECONDS)
        value, started = uuid4().bytes, time.monotonic()
        fail()
        receipt = producer.submit("key", value)
        time.sleep(delay_seconds)
        repair()
        pauses = {f"Database's pause at a {event}": time.monotonic() - started}
        receipt.result()
        pauses[f"Producer's pause at a {event}"] = time.monotonic() - started
        if any(values != [value] for values in fleet.wait_for(2 * CONSUMERS_PER_TYPE)):
            raise DeliveryError("A consumer missed or repeated a message.")
        return pauses | {f"Consumers' pause at a {event}": time.monotonic() - started}

    def run_round(fail: Callable[[], None]) -> dict[str, float]:
        database.add_standby()
        pauses = time_pauses("failover", fail, database.promote, PROMOTION_SECONDS)
        pauses |= time_pauses("restart", database.stop_primary, database.start_primary)
        database.add_standby()
        switchovers.append(time_pauses("switchover", database.stop_primary, database.promote))
        return pauses

    switchovers: list[dict[str, float]] = []
    with DatabasePair(bench.sandbox) as database, ExitStack() as stack:
        stack.callback(bench.processes.stop)
        node = bench.node(DATABASE_URL=database.url)
        url, token = node.url, node.admin_token
        stack.enter_context(Admin(url, token)).create_topic(TOPIC)
        fleet = stack.enter_context(Fleet())
        for number in range(CONSUMERS_PER_TYPE):
            fleet.join([AsyncStreamConsumer(url, TOPIC, f"stream-{number}", token)])
            fleet.join([AsyncQueueConsumer(url, TOPIC, f"queue-{number}", token)])
        producer = stack.enter_context(Producer(url, TOPIC, token, send_timeout_seconds=TIMEOUT_SECONDS))
        sides = partial(run_round, database.kill_primary), partial(run_round, database.freeze_primary)
        killed, frozen = bench.interleave("faults", *sides, warm_up_rounds=0)
    for label in killed[0]:
        yield Comparison(
            label=label,
            unit="s",
            baseline=[pauses[label] for pauses in killed],
            product=[pauses[label] for pauses in frozen],
            sides=("First host killed", "First host frozen"),
            required=REQUIRED.get(label, ""),
            goal="<= 1" if label in REQUIRED else "",
        )
    for label in switchovers[0]:
        yield Comparison(label=label, unit="s", product=[pauses[label] for pauses in switchovers])
