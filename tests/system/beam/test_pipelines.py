"""The Beam connector on Prism. Each pipeline is a process in an environment without the server's packages."""

import json
import re
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import pytest

from launch.processes.process import ManagedProcess, ProcessSpec
from scalable.client import Admin, OutgoingMessage, Producer
from scalable.services import retention
from tests.support.client.topic_reader import stored_records
from tests.support.flight_windows import FlightWindows
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.schemas import BILLS
from tests.support.waiting import wait_until
from tests.system.docs.pages import ROOT, page
from tools.beam import beam_python, start_prism
from tools.sandbox import token

pytestmark = [
    pytest.mark.slow,
    pytest.mark.django_db(transaction=True),
    pytest.mark.timeout(1_200),  # The first run builds Prism.
    pytest.mark.expected_errors(r"^(prism|pipeline)-\d+\.log"),
]

COPY = """
import os, time
import apache_beam as beam
from apache_beam.options.pipeline_options import PipelineOptions
from scalable.beam import ReadFromTopic, WriteToTopic
from scalable.client.reading import stream
from scalable.client import OutgoingMessage

stream.SLICE_MESSAGES, stream.MAX_PENDING_MESSAGES = 100, 500

def copy(each):
    while os.path.exists(os.environ["PAUSE_FILE"]):
        open(os.environ["PAUSE_FILE"], "w").write("paused")
        time.sleep(1)
    version = each.schema_version
    return OutgoingMessage(each.key, each.value, each.properties, each.event_time_ms, schema_version=version)

with beam.Pipeline(options=PipelineOptions()) as pipeline:
    pipeline | ReadFromTopic("flights", {}) | beam.Map(copy) | WriteToTopic("counts", schema_topic="flights")
"""

COUNT_BY_VALUE = """
import json
import apache_beam as beam
from apache_beam.options.pipeline_options import PipelineOptions
from scalable.beam import ReadFromTopic, WriteToTopic

with beam.Pipeline(options=PipelineOptions()) as pipeline:
    (
        pipeline
        | ReadFromTopic("flights", end="latest")
        | beam.Map(lambda each: beam.window.TimestampedValue(1, json.loads(each.value)["departure_ms"] / 1e3))
        | beam.WindowInto(beam.window.FixedWindows(3600))
        | beam.combiners.Count.Globally().without_defaults()
        | beam.Map(lambda count, window=beam.DoFn.WindowParam: (str(window.start.micros // 1000), str(count)))
        | WriteToTopic("counts")
    )
"""


class Runner:
    """Runs one pipeline at a time from `flights` to `counts`, as a role with the least permissions."""

    def __init__(self, node: LiveNode, admin: Admin, processes: ProcessFactory, directory: Path) -> None:
        self.admin, self.pause_file = admin, directory / "pause"
        self._processes, self._options = processes, start_prism(processes)
        self._environment = {
            "PYTHONPATH": str(ROOT),
            "SCALABLE_URL": f"http://127.0.0.1:1,{node.url}",
            "SCALABLE_TOKEN": token("pipeline"),
            "PAUSE_FILE": str(self.pause_file),
        }
        admin.create_topic("counts")
        admin.grant_on_topic("flights", "pipeline", ["read", "consume"])
        admin.grant_on_topic("counts", "pipeline", ["produce"])

    def start(self, program: str) -> ManagedProcess:
        streaming = ["--streaming"] if "subscription=" in program else []
        argv = [str(beam_python()), "-c", program, *self._options, *streaming]
        self.process = self._processes.run(
            ProcessSpec(name="pipeline", argv=argv, environment=self._environment)
        )
        return self.process

    def output(self) -> list[tuple[str, bytes]]:
        assert not self.process.returncode, self.process.log.tail(40)
        return [(each.key or "", each.value or b"") for each in stored_records(self.admin, "counts")]

    def failure(self) -> str:
        wait_until(lambda: self.process.returncode, "the pipeline to fail")
        self.process.drain_output()
        return self.process.log.tail(40)

    def backlog(self, subscription: str) -> int:
        return self.admin.get_subscription("flights", subscription)["msgBacklog"]


@pytest.fixture
def runner(live_node: LiveNode, processes: ProcessFactory, tmp_path: Path) -> Iterator[Runner]:
    with Admin(live_node.url, live_node.admin_token) as admin:
        yield Runner(live_node, admin, processes, tmp_path)


@pytest.fixture
def scenario(live_node: LiveNode, celery_worker_process: ManagedProcess) -> Iterator[FlightWindows]:
    with FlightWindows(live_node.url, live_node.admin_token) as flights:
        flights.write_backlog()
        yield flights


@pytest.mark.nightly
def test_guide_counts_flights_while_the_topic_scales(
    runner: Runner, scenario: FlightWindows, live_node: LiveNode
) -> None:
    def closed() -> list[tuple[int, int]]:
        return [
            (int(datetime.fromisoformat(key).timestamp()) * 1000, int(count))
            for key, count in runner.output()
        ]

    runner.start(re.findall(r"```python\n(.*?)```", page("how-to/beam"), re.DOTALL)[0])
    scenario.run_live(closed)
    wait_until(lambda: runner.backlog("hourly") == 0, "the release of all messages")
    job = runner.admin.get_stats_summary("flights")["subscriptions"][0]["job"]
    assert job is not None
    assert (job["engine"], job["running"]) == ("beam", True)

    with Producer(live_node.url, "flights", live_node.admin_token) as producer:
        producer.send("late", "{}", event_time_ms=1)
    wait_until(lambda: "may drop 1 late" in runner.process.log.tail(1_000), "the warning")

    runner.admin.revoke_on_topic("flights", "pipeline")
    assert "Forbidden" in runner.failure()


@pytest.mark.nightly
@pytest.mark.usefixtures("celery_worker_process")
def test_bounded_read_counts_flights_by_the_time_in_their_values(runner: Runner, live_node: LiveNode) -> None:
    with FlightWindows(live_node.url, live_node.admin_token, event_times=False) as scenario:
        scenario.write_backlog()
    assert runner.start(COUNT_BY_VALUE).wait(300) == 0, runner.process.log.tail(40)
    assert {(int(start), int(count)) for start, count in runner.output()} == {*scenario.true_counts().items()}


def test_pipeline_that_is_killed_during_a_split_loses_nothing(
    runner: Runner, scenario: FlightWindows, live_node: LiveNode
) -> None:
    def copied() -> set[int]:
        retention.sweep_topic(incarnation=runner.admin.get_topic("flights")["incarnation"])
        return {json.loads(value)["number"] for _, value in runner.output()}

    def seen_at_ms() -> int:
        job = runner.admin.get_stats_summary("flights")["subscriptions"][0]["job"]
        return job["lastSeenAtMs"] if job else 0

    program, count = COPY.format('subscription="copy"'), len(scenario.sent)
    process = runner.start(program)
    wait_until(runner.output, "the first copies")
    wait_until(lambda: len(copied()) == count and runner.backlog("copy") == 0, "the backlog")

    runner.pause_file.touch()
    with Producer(live_node.url, "flights", live_node.admin_token) as producer:
        producer.send_batch([(str(n), json.dumps({"number": count + n})) for n in range(300)])
    wait_until(runner.pause_file.read_text, "the pause")
    paused_at_ms = seen_at_ms()
    wait_until(lambda: seen_at_ms() > paused_at_ms + 2_000, "renewals during the pause")
    runner.admin.split("flights", 8, wait=False)
    process.kill_group()
    process.wait(60)
    assert runner.backlog("copy") == 300

    runner.pause_file.unlink()
    runner.start(program)
    wait_until(lambda: copied() == set(range(count + 300)), "all messages")
    assert len(runner.output()) == count + 300


@pytest.mark.nightly
def test_bounded_read_copies_all_fields_and_ends(runner: Runner, live_node: LiveNode) -> None:
    sent = [("a", b"\xff", {"from": "JFK"}, 5), (None, b"", {}, 2**62), ("b", None, {}, 0)]
    runner.admin.create_topic("flights", initial_segments=2)
    runner.admin.register_schema("flights", "AVRO", BILLS[0])
    runner.admin.register_schema("counts", "AVRO", BILLS[1])
    with Producer(live_node.url, "flights", live_node.admin_token) as producer:
        producer.send_batch([OutgoingMessage(*fields) for fields in sent])
    assert runner.start(COPY.format('end="latest"')).wait(300) == 0, runner.process.log.tail(40)
    copies = [
        (each.key, each.value, each.properties, each.event_time_ms)
        for each in stored_records(runner.admin, "counts")
    ]
    assert sorted(copies, key=str) == sorted(sent, key=str)
    (version,) = {each["schemaVersion"] for each in runner.admin.browse_messages("counts")["messages"]}
    assert runner.admin.get_schema("counts", version)["data"] == BILLS[0]
