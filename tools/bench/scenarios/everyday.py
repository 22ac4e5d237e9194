"""The CPU time of everyday actions, beside the last release or a library that does the same work.

A cost includes the client and, unless the row is about starting or Avro, the node, the worker and PostgreSQL.

* **Avro** is compared with fastavro, which checks less. The flat record has 5 fields. The nested one has 15,
  with optional values and an array of records.
* **Files** have 100,000 orders of five columns, on 5,000 keys. The upload is the console's: a preview, and
  then the request that stores it.
* **Old topic.** It has 2,000 segments. A seek moves every cursor.
* **Namespace.** Each of its 500 topics has a setting and a subscription. These rows have three rounds.
"""

import csv
import io
import json
import os
import resource
import subprocess
import sys
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import fastavro
import httpx

from scalable.client import Admin, Serializer
from scalable.domain.names import TopicName
from tools.bench.harness import Bench, CostMeter, execute
from tools.bench.last_release import VERSION, Versions, start_versions
from tools.bench.results import Comparison
from tools.old_topic import add_history
from tools.sandbox import LiveNode

Costs = dict[str, float]
"""CPU milliseconds by the label of an action."""

OLD_TOPIC = TopicName("public", "default", "old")
TIMEOUT_SECONDS = 600


def run(bench: Bench) -> Iterator[Comparison]:
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # An installed program does not compile at each start.

    yield from _compare_avro(bench)
    yield bench.compare(
        "Importing `Producer`",
        unit="ms",
        baseline=partial(_measure_program, "-c", "import pulsar"),
        product=partial(_measure_program, "-c", "from scalable.client import Producer"),
        required="<= 2",
        goal="<= 1",
        sides=("Library alone", "Now"),
        note="The library is `pulsar-client`.",
    )

    with start_versions(bench) as versions:
        for measure in (measure_starts, measure_requests, measure_files, measure_old_topic):
            yield from _compare_versions(versions, measure)

        yield bench.compare(
            "Upload of a file",
            unit="ms",
            baseline=partial(_measure_produce, bench, versions.node),
            product=partial(_measure_upload, bench, versions.node),
            required="<= 1.5",
            goal="<= 1",
            sides=("`produce --file`", "Console"),
        )

        bench.rounds = min(bench.rounds, 3)  # Each of these takes over a minute.
        yield from _compare_versions(versions, measure_namespace, warm_up_rounds=0)


def _compare_versions(
    versions: Versions, measure: Callable[[Bench, LiveNode], Costs], *, warm_up_rounds: int = 1
) -> Iterator[Comparison]:
    part = measure.__name__.removeprefix("measure_")
    before, now = versions.interleave(part, measure, warm_up_rounds=warm_up_rounds)
    for label in now[0]:
        yield Comparison(
            label=label,
            unit="ms",
            baseline=[costs[label] for costs in before],
            product=[costs[label] for costs in now],
            required="<= 1.1",
            sides=(VERSION, "Now"),
        )


class Actions:
    """Runs actions on one node, and collects their costs."""

    def __init__(self, bench: Bench, node: LiveNode) -> None:
        self.costs: Costs = {}
        self.admin = Admin(node.url, node.admin_token, timeout_seconds=TIMEOUT_SECONDS)
        self._meter = CostMeter(node=node.process.pid, worker=bench.worker.pid)
        self._environment = {"SCALABLE_URL": node.url, "SCALABLE_TOKEN": node.admin_token}
        self._output = bench.directory / "output"

    @contextmanager
    def measure(self, label: str, *, times: int = 1) -> Iterator[None]:
        with self._meter.measure(times) as servers:
            started_ms = _read_client_ms()
            yield
            client_ms = (_read_client_ms() - started_ms) / times
        self.costs[label] = client_ms + servers["node_ms"] + servers["worker_ms"] + servers["postgres_ms"]

    def command(self, *arguments: object) -> None:
        argv = [sys.executable, "-m", "scalable.cli", f"--timeout={TIMEOUT_SECONDS}", *map(str, arguments)]
        with self._output.open("wb") as output:
            subprocess.run(argv, env=os.environ | self._environment, stdout=output, check=True)

    @contextmanager
    def topic(self) -> Iterator[str]:
        name = f"public/default/{uuid.uuid4().hex}"
        self.admin.create_topic(name)
        self.admin.set_policy(name, {"enabled": False})
        yield name
        self.admin.delete_topic(name, force=True)


def _read_client_ms() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (time.process_time() + children.ru_utime + children.ru_stime)


def _measure_program(*arguments: str) -> float:
    started_ms = _read_client_ms()
    subprocess.run([sys.executable, *arguments], check=True)
    return _read_client_ms() - started_ms


# Beside the last release


def measure_starts(bench: Bench, node: LiveNode) -> Costs:
    actions = Actions(bench, node)
    for command, arguments in (("--help", ()), ("topics list", ("public/default",))):
        started_ms = _read_client_ms()
        actions.command(*command.split(), *arguments)
        actions.costs[f"Start of `{command}`"] = _read_client_ms() - started_ms
    return actions.costs


def measure_requests(bench: Bench, node: LiveNode) -> Costs:
    actions, times = Actions(bench, node), bench.size(500, quick=20)
    with actions.topic() as topic, httpx.Client(base_url=node.url, headers=node.headers) as http:
        actions.admin.create_subscription(topic, "billing")
        for label, suffix in (("REST get", ""), ("REST stats", "/stats")):
            with actions.measure(label, times=times):
                for _ in range(times):
                    http.get(f"/admin/v2/scalable/{topic}{suffix}").raise_for_status()
    return actions.costs


def measure_files(bench: Bench, node: LiveNode) -> Costs:
    actions, (table, rows) = Actions(bench, node), _write_orders(bench)
    export = bench.directory / f"{uuid.uuid4().hex}.jsonl"

    with actions.topic() as topic, actions.topic() as copy:
        with actions.measure("`produce --file`"):
            actions.command("produce", topic, "--file", table, "--key-field", "customer")
        with actions.measure("`consume`"):
            actions.command("consume", topic, "--subscription", "billing", "-n", rows)
        with actions.measure("`messages export`"):
            actions.command("messages", "export", topic, "--file", export)
        with actions.measure("`messages import`"):
            actions.command("messages", "import", copy, "--file", export)

    if export.read_bytes().count(b"\n") < rows:
        raise AssertionError("The export lacks messages.")
    return actions.costs


def measure_old_topic(bench: Bench, node: LiveNode) -> Costs:
    actions = Actions(bench, node)
    admin = actions.admin
    if str(OLD_TOPIC) not in admin.list_topics("public/default"):
        admin.create_topic(OLD_TOPIC, initial_segments=16)
        admin.set_policy(OLD_TOPIC, {"enabled": False})
        add_history(OLD_TOPIC, segments=bench.size(2_000, quick=100), messages_per_segment=2)
        execute("VACUUM ANALYZE")  # Otherwise autovacuum would do it during a measurement.

    names = ("a", "b", "c")
    with actions.measure("New subscription of an old topic", times=len(names)):
        for name in names:
            admin.create_subscription(OLD_TOPIC, name, initial_position="latest")
    with actions.measure("Seek in an old topic", times=4):
        for time_ms in (0, time.time_ns() // 1_000_000) * 2:
            admin.seek(OLD_TOPIC, names[0], time_ms)

    for name in names:
        admin.delete_subscription(OLD_TOPIC, name, force=True)
    return actions.costs


def measure_namespace(bench: Bench, node: LiveNode) -> Costs:
    actions, namespace = Actions(bench, node), f"public/{uuid.uuid4().hex}"
    topic = {"settings": {"retention": "7 days"}, "subscriptions": {"billing": {"type": "STREAM"}}}
    topics = {f"orders-{number}": topic for number in range(bench.size(500, quick=10))}
    file = bench.directory / "namespace.json"
    file.write_text(json.dumps({"version": 1, "namespace": namespace, "topics": topics}))
    actions.admin.create_namespace(namespace)

    with actions.measure("`config apply`"):
        actions.command("config", "apply", file, "--yes", "--allow-disruption")
    with actions.measure("Deleting a namespace"):
        actions.admin.delete_namespace(namespace, force=True)
        while namespace in actions.admin.list_namespaces("public"):
            time.sleep(0.2)
    return actions.costs


# Files


def _make_order(number: int) -> dict[str, Any]:
    item = f"Desk lamp {number}"
    return {
        "id": number,
        "customer": f"c-{number % 5_000}",
        "item": item,
        "city": "Lisbon",
        "total": number % 977,
    }


def _write_orders(bench: Bench) -> tuple[Path, int]:
    path, rows = bench.directory / "orders.csv", bench.size(100_000, quick=500)
    with path.open("w", newline="") as file:
        writer = csv.DictWriter(file, list(_make_order(0)))
        writer.writeheader()
        writer.writerows(map(_make_order, range(rows)))
    return path, rows


def _measure_produce(bench: Bench, node: LiveNode) -> float:
    actions, (table, _) = Actions(bench, node), _write_orders(bench)
    with actions.topic() as topic, actions.measure("produce"):
        actions.command("produce", topic, "--file", table, "--key-field", "customer")
    return actions.costs["produce"]


def _measure_upload(bench: Bench, node: LiveNode) -> float:
    actions, (table, _) = Actions(bench, node), _write_orders(bench)
    query = {"fileName": table.name, "keyField": "customer"}

    with actions.topic() as topic, actions.measure("upload"):
        url = f"{node.url}/admin/v2/scalable/{topic}/uploads/orders"
        send = partial(
            httpx.put, url, content=table.read_bytes(), headers=node.headers, timeout=TIMEOUT_SECONDS
        )
        preview = send(params=query | {"preview": "true"}).raise_for_status().json()
        send(params=query | {"digest": preview["digest"]}).raise_for_status()
    return actions.costs["upload"]


# Avro


def _compare_avro(bench: Bench) -> Iterator[Comparison]:
    order = _make_order(7)
    fields = [{"name": name, "type": "long" if isinstance(order[name], int) else "string"} for name in order]
    flat = {"type": "record", "name": "Order", "fields": fields}

    notes = {f"note{number}": "fragile" if number % 2 else None for number in range(9)}
    more_fields = [{"name": name, "type": ["null", "string"]} for name in notes]
    parts = {"name": "parts", "type": {"type": "array", "items": flat}}
    nested = {"type": "record", "name": "Parcel", "fields": [*fields, *more_fields, parts]}

    yield from _compare_record(bench, "flat", flat, order)
    yield from _compare_record(bench, "nested", nested, order | notes | {"parts": [order] * 3})


def _compare_record(bench: Bench, kind: str, schema: dict[str, Any], value: object) -> Iterator[Comparison]:
    serializer, parsed = Serializer.avro(schema), fastavro.parse_schema(schema)

    def write(record: object) -> bytes:
        target = io.BytesIO()
        fastavro.schemaless_writer(target, parsed, record)
        return target.getvalue()

    def read(encoded: bytes) -> object:
        return fastavro.schemaless_reader(io.BytesIO(encoded), parsed, None)

    def measure_us(function: Callable[[Any], object], argument: object) -> float:
        times, started = bench.size(10_000, quick=100), time.process_time()
        for _ in range(times):
            function(argument)
        return (time.process_time() - started) / times * 1e6

    for action, library, own, argument, required, goal in (
        ("encoding", write, serializer.encode, value, "<= 4.5", "<= 1.5"),
        ("decoding", read, serializer.decode, write(value), "<= 2.5", "<= 1.2"),
    ):
        yield bench.compare(
            f"Avro {action}, {kind}",
            unit="µs",
            baseline=partial(measure_us, library, argument),
            product=partial(measure_us, own, argument),
            required=required,
            goal=goal,
            sides=("Library alone", "Now"),
        )
