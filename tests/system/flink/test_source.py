"""The Flink source on a MiniCluster. Unless a test says otherwise, its role may only consume."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import pytest
from django.db import connection

from launch.addresses import LOCAL_ONLY
from launch.java import java_environment
from launch.ports import free_port
from launch.processes.logs import DATABASE_OUTAGE
from launch.services import web_spec
from launch.tls import Tls
from scalable.client import Admin, OutgoingMessage, Producer, TransactionClient
from scalable.metadata.clock import database_now, milliseconds
from scalable.services import retention
from scalable.services.operations.requests import request_merge, request_split
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Codec, Record, encode_batch
from scalable.wire.records.header import BatchAttributes, decode_header
from tests.support.certificates import LOCAL, Authority
from tests.support.flight_windows import MAX_DELAY_MS, WINDOW_MS, FlightWindows
from tests.support.jvm import FAST_OPTIONS
from tests.support.processes import LiveNode, ProcessFactory
from tests.support.pulsar import skip_or_fail
from tests.support.rollback import restart_database
from tests.support.storage import append_batches
from tests.support.topology import ACTOR, append, drive, make_topic, read_layout
from tests.support.waiting import wait_until
from tests.support.ws.peers import keys_in
from tests.system.docs.pages import page
from tools.flink import Cluster, FlinkError, Job, Source, build
from tools.sandbox import token

pytestmark = [pytest.mark.slow, pytest.mark.django_db(transaction=True), pytest.mark.timeout(900)]

ROLE = "analyst"
SUBSCRIPTION = "my job/ü"
RESTARTS = {"restart-strategy.type": "exponential-delay"}
"""Flink's default for a job with checkpoints. It never gives up."""


class Topic:
    """A topic of one segment, whose values are numbers."""

    def __init__(self, node: LiveNode, name: str = "numbers") -> None:
        self.node, self.name = node, name
        self.record = make_topic(name, segments=1)

    def source(self, **calls: object) -> Source:
        return source(self.node.url, self.name, **calls)

    def send(self, numbers: Iterable[int]) -> None:
        """Each number is also the event time."""
        with Producer(self.node.url, self.name, self.node.admin_token) as producer:
            producer.send_batch(
                [OutgoingMessage(key_of(number), str(number), event_time_ms=number) for number in numbers]
            )

    def load(self, numbers: Iterable[int]) -> None:
        """Send JSON values in bulk, without event times."""
        with Producer(self.node.url, self.name, self.node.admin_token) as producer:
            producer.send_batch([(f"k{number % 50}", json.dumps({"number": number})) for number in numbers])

    def store(self, *batches: bytes) -> None:
        append_batches(get_storage(), SegmentKey(self.record.incarnation, 0), batches, producer=None)

    def store_number(self, segment_id: int, number: int, *, seconds_ago: int = 0, copies: int = 1) -> None:
        """Store a JSON value and its event time, from a writer that is not known to have finished."""
        (key,) = keys_in(read_layout(self.record).get(segment_id).hash_range, 1)
        record = Record(key, json.dumps({"number": number}).encode(), event_time_ms=number)
        log = SegmentKey(self.record.incarnation, segment_id)
        batch = encode_batch([record] * copies, published_at_ms=number)
        (stored,) = append_batches(get_storage(), log, [batch], producer=None)
        get_storage().backdate(log, {stored.base_offset: round((time.time() - seconds_ago) * 1e6)})

    def split(self, segment_id: int, *boundaries: int) -> None:
        name = self.record.name
        drive(request_split(name=name, segment_id=segment_id, boundaries=boundaries or None, actor=ACTOR))

    def merge(self, *segment_ids: int) -> None:
        drive(request_merge(name=self.record.name, segment_ids=segment_ids, actor=ACTOR))

    def sweep(self) -> set[int]:
        """Delete all messages that no subscription holds, and return the remaining segments."""
        retention.sweep_topic(incarnation=self.record.incarnation)
        return set(read_layout(self.record).segments)


def source(url: str, topic: str, **calls: object) -> Source:
    """Describe a source. None leaves out a default call."""
    defaults = {"setUrl": url, "setTopic": topic, "setToken": token(ROLE), "setSubscription": SUBSCRIPTION}
    return {name: value for name, value in (defaults | calls).items() if value is not None}


def key_of(number: int) -> str | None:
    return f"k{number % 50}" if number % 50 < 45 else None


def numbers(job: Job, *, at_least: int = 0) -> list[int]:
    wait_until(lambda: len(job.results()) >= at_least, f"{at_least} messages")
    return [int(bytes(message["value"])) for message in job.results()]


def watermark(job: Job) -> int:
    job.check()
    return max((time_ms for _, time_ms in job.written("watermark")), default=0)


def late_numbers(job: Job, *, of: int) -> list[int]:
    """Wait for this many JSON values, and return those that were behind their reader's watermark."""
    wait_until(lambda: len(job.results()) == of, f"{of} messages")
    watermarks: dict[int, int] = {}
    late = []
    for kind, subtask, value in job.lines():
        if kind == "watermark":
            watermarks[subtask] = value
        elif (number := json.loads(bytes(value["value"]))["number"]) <= watermarks.get(subtask, -1):
            late.append(number)
    return late


def assert_fails(job: Job, pattern: str) -> None:
    with pytest.raises(FlinkError, match=pattern):
        wait_until(job.check, "the job to fail")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    if shutil.which("mvn") is None:
        skip_or_fail("Maven was not found. Install it to test the Flink source.")
    started = Cluster(tmp_path_factory.mktemp("flink"), FAST_OPTIONS)
    yield started
    started.kill()


@pytest.fixture
def admin(live_node: LiveNode) -> Iterator[Admin]:
    with Admin(live_node.url, live_node.admin_token) as client:
        yield client


@pytest.fixture
def flink(cluster: Cluster, admin: Admin) -> Iterator[Cluster]:
    admin.grant_on_namespace("public/default", ROLE, ["consume"])
    cluster.log.write_text("")
    yield cluster
    sys.stdout.write(cluster.log.read_text()[-6_000:])
    cluster.call("cancel")


@pytest.fixture
def topic(live_node: LiveNode) -> Topic:
    return Topic(live_node)


# Order and watermarks


@pytest.mark.nightly
@pytest.mark.usefixtures("celery_worker_process")
@pytest.mark.parametrize(
    "field", [None, pytest.param("departure_ms", marks=pytest.mark.nightly)], ids=["event times", "values"]
)
def test_flight_windows_are_exact_after_a_kill_and_a_rescale(
    flink: Cluster, live_node: LiveNode, field: str | None
) -> None:
    jobs: list[Job] = []
    checkpoints: dict[int, str] = {}

    def start(readers: int, restore: str | None) -> None:
        by_value = {"setTimestampAssigner": field} if field else {}
        flights = source(live_node.url, "flights", setMaxOutOfOrderness=MAX_DELAY_MS, **by_value)
        jobs.append(
            flink.submit(flights, kind="windows", readers=readers, restore=restore, windowMs=WINDOW_MS)
        )

    def closed() -> list[tuple[int, int]]:
        if (count := len(jobs[-1].results())) and len(jobs) == 1 and count not in checkpoints:
            checkpoints[count] = jobs[0].checkpoint()
        return [window for job in jobs for _, window in job.written("result")]

    def restart() -> None:
        if field:  # A new JVM is costly, so only one case gets one.
            flink.call("cancel")
        else:
            flink.kill()
            flink.start()
        start(5, checkpoints[max(checkpoints)])

    with FlightWindows(live_node.url, live_node.admin_token, event_times=not field) as scenario:
        scenario.write_backlog()
        start(4, None)
        scenario.run_live(closed, restart=restart)


@pytest.mark.nightly
def test_windows_by_the_values_are_exact_on_a_bulk_load(flink: Cluster, topic: Topic) -> None:
    topic.split(0, 10_000, 30_000, 50_000)
    topic.load(range(6_000))
    topic.merge(1, 2)
    topic.split(3)
    topic.load(range(6_000, 12_001))
    by_value = topic.source(setTimestampAssigner="number", setMaxOutOfOrderness=0)
    job = flink.submit(by_value, kind="windows", windowMs=100)
    wait_until(lambda: watermark(job) == 11_999)
    assert job.results() == [[start, 100] for start in range(0, 12_000, 100)]


@pytest.mark.nightly
@pytest.mark.parametrize(("readers", "assigner"), [(1, None), (3, "number")])
def test_old_events_wait_for_those_that_they_overtook(
    flink: Cluster, topic: Topic, readers: int, assigner: str | None
) -> None:
    """A load runs up to the present in segment 1, while the producer still has older events for the other."""
    topic.split(0)
    topic.store_number(1, 1_001, seconds_ago=600)
    patient = topic.source(setTimestampAssigner=assigner, setMaxOutOfOrderness=0, setMaxSendDelay=600_000)
    job = flink.submit(patient, readers=readers)
    wait_until(lambda: dict(job.written("watermark")) == dict.fromkeys(range(readers), 1_000))
    steps = [(1, 9_001), (1, 2**42), (2, 2_001), (3, 3_001)]
    for count, (segment_id, number) in enumerate(steps, start=2):
        if segment_id == 3:
            topic.merge(1, 2)
        topic.store_number(segment_id, number)
        assert late_numbers(job, of=count) == []
    topic.store_number(3, 901)
    assert late_numbers(job, of=6) == [901]
    assert re.search(r"offset 1 of segment 3 .* is 100 ms out of order", flink.log.read_text())


@pytest.mark.nightly
def test_watermark_follows_the_storage_times_within_a_backlog(flink: Cluster, topic: Topic) -> None:
    for number, seconds_ago in ((5_001, 900), (1_001, 850), (6_001, 700)):
        topic.store_number(0, number, seconds_ago=seconds_ago, copies=1_500)
    job = flink.submit(topic.source(setMaxOutOfOrderness=0))
    assert late_numbers(job, of=4_500) == []
    wait_until(lambda: watermark(job) == 6_000)
    assert [time_ms for _, time_ms in job.written("watermark")] == [5_000, 6_000]


@pytest.mark.nightly
def test_current_events_do_not_wait(flink: Cluster, topic: Topic) -> None:
    topic.store_number(0, now_ms := milliseconds(database_now()))
    job = flink.submit(topic.source(setMaxOutOfOrderness=599_999, setMaxSendDelay=3_600_000))
    assert wait_until(lambda: watermark(job)) == now_ms - 600_000


@pytest.mark.nightly
def test_live_load_with_and_without_keys_is_exact_across_a_merge(flink: Cluster, topic: Topic) -> None:
    topic.split(0, 5_000)
    job = flink.submit(topic.source(setMaxOutOfOrderness=0), readers=2)
    messages = [
        OutgoingMessage(key_of(each), json.dumps({"number": each}), event_time_ms=each)
        for each in range(1, 12_001)
    ]
    with Producer(topic.node.url, topic.name, topic.node.admin_token) as producer:
        producer.submit_batch(messages[:6_000])
        topic.merge(1, 2)
        producer.submit_batch(messages[6_000:])
        topic.split(3)
    assert late_numbers(job, of=12_000) == []
    wait_until(lambda: watermark(job) == 11_999)


@pytest.mark.nightly
def test_savepoint_keeps_a_timestamp_that_waits(flink: Cluster, topic: Topic) -> None:
    patient = topic.source(setMaxOutOfOrderness=0, setMaxSendDelay=3_600_000)
    with Producer(topic.node.url, topic.name, topic.node.admin_token) as producer:
        job = flink.submit(patient, readers=2)
        for count, time_ms in enumerate((2_001, 1_001), start=1):
            producer.send("k", "0", event_time_ms=time_ms)
            numbers(job, at_least=count)
        restored = flink.submit(patient, restore=job.stop())
        assert job.written("watermark") == []
    assert wait_until(lambda: watermark(restored)) == 2_000


@pytest.mark.nightly
def test_savepoint_keeps_its_watermark_unless_the_assigner_is_new(flink: Cluster, topic: Topic) -> None:
    topic.load([1_001])
    by_publish_time = flink.submit(topic.source(setMaxOutOfOrderness=0))
    wait_until(lambda: watermark(by_publish_time))
    savepoint = by_publish_time.stop()
    topic.load([2_001])
    by_value = topic.source(setTimestampAssigner="number", setMaxOutOfOrderness=0)
    changed = flink.submit(by_value, restore=savepoint)
    assert wait_until(lambda: watermark(changed)) == 2_000
    restored = flink.submit(by_value, restore=changed.stop())
    assert wait_until(lambda: watermark(restored)) == 2_000


@pytest.mark.nightly
def test_assigner_can_give_no_timestamp_or_fail_the_job(flink: Cluster, topic: Topic) -> None:
    topic.store(encode_batch([Record(None, None)], published_at_ms=9_000))
    topic.load([1_001])
    job = flink.submit(topic.source(setTimestampAssigner="number", setMaxOutOfOrderness=0))
    assert wait_until(lambda: watermark(job)) == 1_000
    assert len(job.results()) == 2
    append(topic.record, 0, "not JSON")
    assert_fails(job, "assigner failed at offset 2 of segment 0")


def test_slow_job_rescales_in_a_backlog_without_loss_or_disorder(flink: Cluster, topic: Topic) -> None:
    topic.send(range(300))
    topic.split(0, 10_000, 40_001)  # These bounds are inside lanes.
    topic.send(range(300, 1_000))
    topic.merge(1, 2)
    topic.send(range(1_000, 3_000))

    read: list[int] = []
    savepoint = None
    for readers in (2, 5, 1):
        job = flink.submit(topic.source(), readers=readers, restore=savepoint, sleepMs=5 * readers)
        numbers(job, at_least=min(100, 3_000 - len(read)))
        savepoint = job.stop()
        read += numbers(job)
    topic.send(range(3_000, 3_100))
    job = flink.submit(topic.source(), readers=3, restore=savepoint)
    read += numbers(job, at_least=3_100 - len(read))

    assert sorted(read) == list(range(3_100))
    keyed = list(filter(key_of, read))
    assert sorted(keyed, key=lambda each: each % 50) == sorted(keyed, key=lambda each: (each % 50, each))
    assert {subtask for subtask, _ in job.written("result")} == {0, 1, 2}
    wait_until(lambda: job.pending_records() == 0, "no pending records")


@pytest.mark.nightly
def test_pending_records_grow_while_the_job_is_stuck(flink: Cluster, topic: Topic) -> None:
    """The readers share a segment, which has more messages than they can buffer."""
    topic.store(encode_batch([Record(None, b"0")] * 30_000, published_at_ms=1))
    job = flink.submit(topic.source(), readers=2, sleepMs=3_600_000)
    wait_until(lambda: job.pending_records() == pytest.approx(30_000, abs=200), "the backlog")
    topic.split(0, 10_000)
    topic.send(range(1_000))
    wait_until(lambda: job.pending_records() == pytest.approx(31_000, abs=200), "the new messages")


@pytest.mark.nightly
def test_reader_merges_segments_by_time_for_the_jobs_own_strategy(flink: Cluster, topic: Topic) -> None:
    topic.split(0)
    sent = list(filter(key_of, range(1, 500)))
    topic.send(sent)
    job = flink.submit(topic.source(), strategyDelayMs=10)
    assert numbers(job, at_least=len(sent)) == sent
    wait_until(lambda: watermark(job) == sent[-1] - 11)


@pytest.mark.nightly
def test_restored_job_has_its_watermark_without_a_new_message(flink: Cluster, topic: Topic) -> None:
    topic.send([1_000])
    first = flink.submit(topic.source(setMaxOutOfOrderness=99))
    wait_until(lambda: watermark(first) == 900)
    second = flink.submit(topic.source(setMaxOutOfOrderness=99), restore=first.stop())
    wait_until(lambda: watermark(second) == 900)
    assert numbers(second) == []


@pytest.mark.nightly
def test_future_timestamp_closes_no_future_window(flink: Cluster, topic: Topic) -> None:
    wrong = [Record(None, b"0", event_time_ms=2**50)]
    topic.store(encode_batch(wrong, published_at_ms=1_001))
    job = flink.submit(topic.source(setMaxOutOfOrderness=0, setMaxSendDelay=0))
    assert wait_until(lambda: watermark(job)) == 1_000
    topic.store(encode_batch(wrong, published_at_ms=2**50))
    wait_until(lambda: watermark(job) > 1_000)
    assert watermark(job) <= time.time() * 1000


@pytest.mark.nightly
def test_idle_topic_does_not_hold_back_another(flink: Cluster, topic: Topic) -> None:
    quiet = Topic(topic.node, "quiet")
    topic.send([1_001])
    job = flink.submit(
        topic.source(setMaxOutOfOrderness=0), quiet.source(setMaxOutOfOrderness=0, setIdleTimeout=300)
    )
    wait_until(lambda: watermark(job) == 1_000)
    quiet.send([1_501])
    numbers(job, at_least=2)
    topic.send([2_001])
    wait_until(lambda: watermark(job) == 2_000)


@pytest.mark.nightly
def test_overlapping_transactions_do_not_stall_a_reader(flink: Cluster, topic: Topic) -> None:
    job = flink.submit(topic.source(setMaxOutOfOrderness=0, setMaxSendDelay=500), readers=2)
    url, secret = topic.node.url, topic.node.admin_token
    with TransactionClient(url, secret) as client, Producer(url, topic.name, secret) as producer:
        transactions = [client.begin()]

        def open_next_and_commit() -> bool:
            transactions.append(client.begin())
            time_ms = 1_000 * len(transactions)
            producer.send("k", str(time_ms), event_time_ms=time_ms, transaction=transactions[-1])
            transactions[-2].commit()
            job.check()
            return {subtask for subtask, _ in job.written("watermark")} == {0, 1}

        wait_until(open_next_and_commit, "a watermark of the reader without messages")
        transactions[-1].abort()


@pytest.mark.nightly
def test_job_starts_at_a_time_or_at_the_end(flink: Cluster, topic: Topic, admin: Admin) -> None:
    topic.send([0])
    time.sleep(0.002)  # Storage times are compared in milliseconds.
    time_ms = milliseconds(database_now())
    topic.send([50])
    topic.split(0)
    at_end = flink.submit(topic.source(startFromLatest=True))
    wait_until(lambda: admin.list_subscriptions(topic.name))
    at_time = flink.submit(topic.source(startFromTimestamp=time_ms, setSubscription="other"))
    topic.send([100])
    assert numbers(at_end, at_least=1) == [100]
    assert numbers(at_time, at_least=2) == [50, 100]


# Decoding


@pytest.mark.nightly
@pytest.mark.parametrize("kind", ["messages", "rows"])
def test_every_batch_version_is_decoded(flink: Cluster, topic: Topic, kind: Any) -> None:
    keyed = [Record(f"ключ{each}", b"\xff" * each, 7 + each * 2**27, each) for each in range(20)]
    keyed += [Record("", None, 2**32, -5, {"é": "", "b": "🛫"}), Record("k" * 40_000, b"", 2**32 + 1)]
    versions: list[dict[str, Any]] = [{}, {"deliver_at_ms": 2**42}]
    versions += [{"attributes": each} for each in (BatchAttributes("näme"), BatchAttributes("", 0, True))]
    batches = [
        (records, encode_batch(records, published_at_ms=9, codec=codec, bucket_starts=[30_000], **version))
        for records in (keyed, [Record(None, b"a"), Record(None, None)])
        for codec in Codec
        for version in versions
    ]
    assert {decode_header(batch).version for _, batch in batches} == {1, 2, 3}
    topic.store(*(batch for _, batch in batches))
    expected = [
        (record, decode_header(batch).attributes.schema_version)
        for records, batch in batches
        for record in records
    ]

    job = flink.submit(topic.source(), kind=kind)
    wait_until(lambda: len(job.results()) == len(expected))

    for offset, found in enumerate(job.results()):
        value = bytes(each % 256 for each in found["value"]) if "value" in found else None
        record = Record(found.get("key"), value, found["sequence"], found["eventTimeMs"], found["properties"])
        assert (record, found.get("schemaVersion")) == expected[offset]
        assert (found["segmentId"], found["offset"], found["publishedAtMs"]) == (0, offset, 9)


@pytest.mark.nightly
def test_schema_gets_values_but_no_ciphertext(flink: Cluster, topic: Topic) -> None:
    topic.send([1])
    job = flink.submit(topic.source(), kind="values")
    assert wait_until(job.results) == ["1"]
    topic.store(encode_batch([Record(None, b"x", properties={"pulsar.encryption": ""})], published_at_ms=1))
    assert_fails(job, "(?s)offset 1 of segment 0.*encrypted")


@pytest.mark.nightly
def test_damaged_batch_fails_the_job_until_it_is_skipped(flink: Cluster, topic: Topic, admin: Admin) -> None:
    for value in "123":
        append(topic.record, 0, value)
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE segment_batch SET payload = set_byte(payload, length(payload) - 1, 57)"
            " WHERE base_offset = 1 AND log_id = (SELECT log_id FROM segment_log WHERE incarnation = %s)",
            [topic.record.incarnation],
        )
    assert_fails(flink.submit(topic.source()), "batch_invalid: .* offset 1 of segment 0: a checksum")
    admin.skip_corrupt_batch(topic.name, 0, 1)
    assert numbers(flink.submit(topic.source()), at_least=2) == [1, 3]


# Retention and lost data. The tests' retention period is zero.


@pytest.mark.nightly
def test_subscription_retains_all_after_the_last_checkpoint(
    flink: Cluster, topic: Topic, admin: Admin
) -> None:
    def summary() -> Any:
        return admin.get_stats_summary(topic.name)["subscriptions"][0]

    topic.send(range(100))
    topic.split(0)
    topic.send(range(100, 200))
    job = flink.submit(topic.source(), readers=2)
    numbers(job, at_least=200)
    assert topic.sweep() == {0, 1, 2}
    checkpoint = job.checkpoint()
    topic.send(range(200, 300))
    topic.merge(1, 2)
    topic.send(range(300, 400))
    numbers(job, at_least=400)
    wait_until(lambda: topic.sweep() == {1, 2, 3}, "the first segment to be pruned")
    assert summary()["name"] == SUBSCRIPTION
    assert (summary()["job"]["engine"], summary()["job"]["running"]) == ("flink", True)
    topic.send(range(400, 450))  # The readers must not repeat the finished segments that remain.
    assert sorted(numbers(job, at_least=450)) == list(range(450))

    flink.call("cancel")
    topic.sweep()
    restored = flink.submit(topic.source(), restore=checkpoint)
    assert sorted(numbers(restored, at_least=250)) == list(range(200, 450))


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("lost_segment", ["trimmed", "pruned", "never seen"])
def test_deleted_messages_fail_the_job(flink: Cluster, topic: Topic, admin: Admin, lost_segment: str) -> None:
    def delete_all() -> None:
        admin.clear_backlog(topic.name, "other")
        topic.sweep()

    admin.create_subscription(topic.name, "other")
    admin.grant_on_namespace("public/default", ROLE, ["read"])
    unheld = topic.source(setSubscription=None, withoutSubscription=True)
    topic.send([1])
    delete_all()  # This is no loss for a job that starts later.
    topic.send([2])
    job = flink.submit(unheld)
    assert numbers(job, at_least=1) == [2]
    savepoint = job.stop()
    if lost_segment == "never seen":
        topic.split(0)
    topic.send([3])
    if lost_segment == "never seen":
        topic.merge(1, 2)
    if lost_segment == "pruned":
        topic.split(0)
    delete_all()
    topic.send([4])

    assert_fails(flink.submit(unheld, restore=savepoint, settings=RESTARTS), "data_loss: .*setFailOnDataLoss")
    assert numbers(flink.submit({**unheld, "setFailOnDataLoss": False}, restore=savepoint), at_least=1) == [4]
    assert "were deleted. Skipping them." in flink.log.read_text()


@pytest.mark.nightly
def test_deleted_or_recreated_topic_fails_the_job(flink: Cluster, topic: Topic, admin: Admin) -> None:
    topic.send([1])
    job = flink.submit(topic.source(), settings=RESTARTS)
    numbers(job, at_least=1)
    checkpoint = job.checkpoint()
    admin.delete_topic(topic.name, force=True)
    assert_fails(job, "topic_(not_found|deleted): ")
    Topic(topic.node).send([1, 2])
    assert_fails(flink.submit(topic.source(), restore=checkpoint, settings=RESTARTS), "deleted and recreated")


@pytest.mark.nightly
@pytest.mark.expected_errors(DATABASE_OUTAGE)
def test_job_survives_a_database_restart_but_not_a_rollback(flink: Cluster, topic: Topic) -> None:
    append(topic.record, 0, "1")
    job = flink.submit(topic.source(), settings=RESTARTS)
    numbers(job, at_least=1)
    restart_database(kept_messages=1)
    append(topic.record, 0, "2")
    numbers(job, at_least=2)
    restart_database(kept_messages=1)
    for value in "34":
        append(topic.record, 0, value)
    assert_fails(job, "database_rolled_back: ")
    assert len(job.written("result")) == 2


# Options and connections


@pytest.mark.nightly
def test_invalid_options_are_refused(flink: Cluster, topic: Topic) -> None:
    for name, value, message in (
        ("setUrl", "pulsar://localhost:6650", "node URL must look like"),
        ("setTopic", None, "topic is missing"),
        ("setTopic", "a/b", "tenant/namespace/name"),
        ("setSubscription", None, "either setSubscription"),
        ("setTokenFile", "token", "either setToken"),
        ("setMaxOutOfOrderness", -1, "must not be negative"),
        ("startFromTimestamp", 2**50, "not in the future"),
    ):
        with pytest.raises(FlinkError, match=message):
            flink.submit(topic.source(**{name: value}))


@pytest.mark.nightly
def test_refused_job_is_not_restarted(flink: Cluster, topic: Topic) -> None:
    for name, value, message in (
        ("setToken", "wrong", "unauthenticated: "),
        ("setToken", token("stranger"), "forbidden: "),
        ("setTopic", "missing", "topic_not_found: "),
        ("setTlsCa", "missing.pem", "Cannot load the TLS files"),
    ):
        assert_fails(flink.submit(topic.source(**{name: value}), settings=RESTARTS), message)


@pytest.mark.nightly
def test_rate_limit_only_slows_the_job(flink: Cluster, topic: Topic, admin: Admin) -> None:
    admin.set_limits("public/default", {"deliveryMessagesPerSecond": 100})
    job, sent = flink.submit(topic.source(setRetryTimeout=0)), 0
    while "throttled: " not in flink.log.read_text():
        topic.send(range(sent, sent := sent + 200))
        assert sorted(numbers(job, at_least=sent)) == list(range(sent))


@pytest.mark.nightly
def test_restarted_tasks_use_a_rotated_token(flink: Cluster, topic: Topic, tmp_path: Path) -> None:
    path = tmp_path / "token"
    path.write_text(f"{token(ROLE)}\n")
    topic.send(range(100))
    unheld = topic.source(setToken=None, setTokenFile=path, setSubscription=None, withoutSubscription=True)
    job = flink.submit(unheld, readers=2, settings=RESTARTS)
    numbers(job, at_least=100)
    path.write_text("expired")
    failed = re.compile(r"\((\d)/2\)#0 .* to FAILED")
    wait_until(lambda: {*failed.findall(flink.log.read_text())} == {"1", "2"}, "both readers to fail")
    path.write_text(token(ROLE))
    # Without a checkpoint, they get their lanes again and start over.
    assert sorted(numbers(job, at_least=200)) == sorted(2 * [*range(100)])


@pytest.mark.nightly
def test_job_uses_mutual_tls_and_fails_over(
    flink: Cluster,
    topic: Topic,
    processes: ProcessFactory,
    service_environment: dict[str, str],
    tmp_path: Path,
) -> None:
    authority, port = Authority(tmp_path, "authority"), free_port()
    server, client = authority.issue("node", *LOCAL), authority.issue("job")
    tls = Tls(server.cert, server.key, authority.file)
    processes.run(web_spec(port=port, environment=service_environment, tls=tls))
    url, identity = LOCAL_ONLY.local_url(port, tls), [client.cert, client.key]

    untrusting = topic.source(setUrl=url, setTlsCertificate=identity, setRetryTimeout=0)
    assert_fails(flink.submit(untrusting), "connection_lost: .*certification path")

    append(topic.record, 0, "1")
    both = f"{topic.node.url}, {url}/"
    job = flink.submit(topic.source(setUrl=both, setTlsCa=authority.file, setTlsCertificate=identity))
    numbers(job, at_least=1)
    topic.node.process.stop()
    append(topic.record, 0, "2")
    assert numbers(job, at_least=2) == [1, 2]


@pytest.mark.nightly
@pytest.mark.usefixtures("flink")
def test_example_of_the_guide(live_node: LiveNode, tmp_path: Path) -> None:
    code, script = re.findall(r"```\w+\n(.*?)```", page("how-to/flink"), re.DOTALL)[:2]
    maven, commands = script.split("\n", 1)
    assert maven == "mvn -f flink package dependency:copy-dependencies"
    (tmp_path / "flink").symlink_to(build())
    (tmp_path / "CountFlights.java").write_text(code.replace("http://127.0.0.1:8080", live_node.url))
    (tmp_path / ".data").mkdir()
    (tmp_path / ".data/admin-token").write_text(token(ROLE))
    Topic(live_node, "flights").send([1, 2, 3, 60_000])
    environment = os.environ | {
        "PATH": f"{java_environment()['JAVA_HOME']}/bin{os.pathsep}{os.environ['PATH']}",
        "JAVA_TOOL_OPTIONS": " ".join([*FAST_OPTIONS, f"-Djava.io.tmpdir={tmp_path}"]),
    }
    output = tmp_path / "output"
    with (
        output.open("w") as file,
        subprocess.Popen(
            ["bash", "-ec", commands], cwd=tmp_path, env=environment, stdout=file, start_new_session=True
        ) as shell,
    ):
        try:
            wait_until(lambda: "\n" in output.read_text() or shell.poll() is not None, "the first window")
        finally:
            if shell.poll() is None:
                os.killpg(shell.pid, signal.SIGKILL)
    assert output.read_text().endswith("> 3 flights\n")
