"""After the database's clock is set back, every wait continues, and none ends early."""

import time
import uuid
from datetime import timedelta
from typing import Any

import pytest
from django.db.models import F

from scalable.db import prepared
from scalable.domain.access import Subject
from scalable.domain.errors import Unauthenticated
from scalable.domain.operations import OperationKind
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.pending import Attempt, Holding, Record, identify_delayed
from scalable.metadata import autoscale, operations, retention
from scalable.metadata.access import change_rules_version, cut_off_tokens
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.cluster import ScheduleEntry
from scalable.metadata.load import newest_watermark_ms
from scalable.models import Clock, Heartbeat, Node, TopicStats
from scalable.services import cluster, load, transactions, versions
from scalable.services.access import authorization
from scalable.services.clock_steps import check_clock
from scalable.services.controller import sessions
from scalable.services.diagnosis.reports import get_cluster_diagnosis
from scalable.services.stats.collector import collect_stats
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.clock import set_clock_back
from tests.support.services.aged_topics import subscribe
from tests.support.services.autoscale import mark_due
from tests.support.services.consumer_group import elect_leader, new_node
from tests.support.services.pending_keys import Consumers, X
from tests.support.services.transactions import OWNER, authorized
from tests.support.storage import append_batches, batch
from tests.support.topology import make_topic, request
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.core, pytest.mark.usefixtures("transactional_db")]

HOUR = 3_600


def step_back(seconds: int = HOUR) -> None:
    check_clock()
    set_clock_back(seconds)


def run_next_pass() -> None:
    Clock.objects.update(restart_at=database_now())
    check_clock()


def in_ms(seconds: float) -> int:
    return milliseconds(database_now() + timedelta(seconds=seconds))


class Queue:
    """A queue subscription whose batches have one message each."""

    def __init__(self) -> None:
        topic = make_topic(segments=1)
        subscribe(topic, kind=SubscriptionType.QUEUE)
        self.key, self._count = SegmentKey(topic.incarnation, 0), 0

    def send(self, *, deliver_at_ms: int = 0) -> None:
        payload = batch(self._count, self._count + 1, deliver_at_ms=deliver_at_ms)
        append_batches(get_storage(), self.key, [payload], producer="p")
        self._count += 1

    def claim(self, *, lease_seconds: float = 600) -> list[int]:
        result = get_storage().claim(
            self.key,
            subscription="s",
            consumer="c",
            session="c",
            max_messages=10,
            max_bytes=10**6,
            lease_seconds=lease_seconds,
        )
        return [first for claimed in result.batches for first, *_ in claimed.ranges]

    def read_waits(self) -> list[float]:
        """Return the seconds until each pending message is due."""
        remaining = "date_part('epoch', due_at - clock_timestamp())"
        rows = prepared.execute(f"SELECT {remaining} FROM segment_pending ORDER BY first_offset")
        return [seconds for (seconds,) in rows]


def test_acknowledgement_timeout_continues_and_other_leases_are_kept() -> None:
    queue = Queue()
    queue.send()
    assert queue.claim() == [0]
    queue.send()
    assert queue.claim(lease_seconds=0.1) == [1]

    step_back()
    queue.send()
    assert queue.claim() == [2]  # No node has noticed the step yet.
    check_clock()
    run_next_pass()

    assert wait_until(queue.claim) == [1]
    assert queue.read_waits() == pytest.approx([600] * 3, abs=60)


def test_queue_that_was_not_claimed_from_for_a_long_time_moves_by_the_whole_step() -> None:
    queue = Queue()
    queue.send()
    queue.claim(lease_seconds=0)
    prepared.execute("UPDATE segment_position SET due_floor = due_floor - interval '1 day'")

    step_back()
    queue.send()
    assert queue.claim() == [1]
    check_clock()
    run_next_pass()

    assert wait_until(queue.claim) == [0]
    assert queue.read_waits() == pytest.approx([600] * 2, abs=60)


def test_delayed_message_waits_for_the_clock() -> None:
    queue = Queue()
    queue.send(deliver_at_ms=in_ms(300))
    queue.claim()

    step_back()
    queue.send(deliver_at_ms=in_ms(300))
    assert queue.claim() == queue.claim() == []
    check_clock()

    assert queue.claim() == []
    assert queue.read_waits() == pytest.approx([HOUR + 300, 300], abs=60)


@pytest.mark.parametrize(("delay_ms", "offsets"), [(1, [0]), (600_000, [])])
def test_blocked_key_keeps_its_retry_delay(delay_ms: int, offsets: list[int]) -> None:
    group = Consumers()
    group.leave_x_behind(Holding(X, None, attempt=Attempt((0, 0), "waiting", 1, "down"), delay_ms=delay_ms))

    step_back()
    assert group.claim() == []
    check_clock()
    time.sleep(0.01)

    assert group.claim() == offsets


def test_delayed_message_of_an_ordered_subscription_waits_for_the_clock() -> None:
    group = Consumers()
    delayed = Record(
        (0, 0), group.generation(0), identify_delayed(X, (0, 0)), key_hash=X, deliver_at_ms=in_ms(0)
    )
    group.sync(position=1, records=[delayed])

    step_back()
    check_clock()

    assert group.claim() == []


def test_transaction_times_out_after_its_own_timeout() -> None:
    short = transactions.begin(subject=authorized(OWNER), timeout_seconds=1).transaction_id
    long = transactions.begin(subject=OWNER, timeout_seconds=600).transaction_id

    def read_state(transaction_id: uuid.UUID) -> str:
        transactions.abort_failed()
        return transactions.get_transaction(subject=OWNER, transaction_id=transaction_id).state

    step_back()
    check_clock()

    wait_until(lambda: read_state(short) == "ABORTED")
    assert read_state(long) == "OPEN"


def test_dead_leader_is_replaced_after_the_usual_timeout_and_no_sooner(settings: Any) -> None:
    topic = make_topic()
    dead = elect_leader(topic)

    step_back()
    successor = new_node()
    check_clock()
    assert not sessions.acquire_leadership(name=topic.name, node_id=successor).is_local

    timeout = timedelta(seconds=settings.SCALABLE_NODE_TIMEOUT_SECONDS)
    Node.objects.filter(pk=dead.node_id).update(heartbeat_at=F("heartbeat_at") - timeout)
    assert sessions.acquire_leadership(name=topic.name, node_id=successor).term == dead.term + 1


def test_lease_of_an_operation_lasts_its_usual_time(settings: Any) -> None:
    seconds = settings.SCALABLE_OPERATION_LEASE_SECONDS = 1
    operation_id = request(OperationKind.SPLIT, make_topic()).operation_id
    operations.take_lease(operation_id, runner="dead", seconds=seconds)

    step_back()
    started_at = time.monotonic()
    check_clock()

    wait_until(lambda: operations.take_lease(operation_id, runner="next", seconds=seconds))
    assert time.monotonic() - started_at >= seconds


def test_periodic_work_is_due_again(settings: Any) -> None:
    settings.SCALABLE_RETENTION_SWEEP_SECONDS = 0
    topic = make_topic()
    collect_stats()
    mark_due(topic)
    retention.take_due(limit=100, interval_seconds=0)
    load.advance_watermark(reporter="spark", watermark_ms=in_ms(0))

    step_back()
    check_clock()

    assert autoscale.is_due(topic.incarnation)
    assert topic.incarnation in retention.take_due(limit=100, interval_seconds=0)
    assert TopicStats.objects.get(pk=topic.incarnation).due_at_ms <= in_ms(1)
    assert newest_watermark_ms() is None


@pytest.mark.usefixtures("redis_url")
def test_report_from_the_future_is_a_problem_and_so_is_the_step() -> None:
    def read_statuses() -> dict[str, str]:
        return {component.kind: component.status for component in cluster.check_health().components}

    new_node()
    cluster.publish_schedule([ScheduleEntry(cluster.DIAGNOSIS_TASK, "", 10, 10)])
    cluster.record_run(name=cluster.DIAGNOSIS_TASK, duration_ms=1)
    cluster.record_heartbeat("worker", "worker-1")
    load.advance_watermark(reporter="spark", watermark_ms=in_ms(0))

    step_back()
    stalled = dict.fromkeys(["node", "worker", "beat", "diagnosis", "spark"], "stalled")
    assert read_statuses().items() >= stalled.items()
    assert not cluster.is_diagnosis_current()

    check_clock()
    problems = get_cluster_diagnosis(cluster.check_health(), limit=100).problems
    assert "The database's clock is behind." in [problem.summary for problem in problems]

    Clock.objects.update(set_back_from=database_now())
    assert "clock" not in read_statuses()


def test_heartbeat_reveals_a_step_that_no_node_has_recorded() -> None:
    cluster.record_heartbeat("worker", "dead")
    Heartbeat.objects.update(version="0.5.1")
    set_clock_back(HOUR)

    for _ in range(2):
        check_clock()

    assert versions.list_older_processes("0.6.0")
    Heartbeat.objects.update(seen_at=F("seen_at") - timedelta(seconds=versions.RUNNING_SECONDS))
    assert not versions.list_older_processes("0.6.0")


def test_passes_end_a_minute_after_the_step() -> None:
    step_back()
    check_clock()
    assert Clock.objects.get().restart_at is not None

    Clock.objects.update(set_back_to=F("set_back_to") - timedelta(minutes=1))
    run_next_pass()
    assert Clock.objects.get().restart_at is None


def test_deleting_a_user_ends_the_tokens_from_before_the_step() -> None:
    issued = Subject("user:ada", issued_at_seconds=time.time() + HOUR - 60)
    step_back()
    check_clock()

    cut_off_tokens("user:ada")
    change_rules_version()
    with pytest.raises(Unauthenticated):
        authorization.check_revoked(subject=issued, known=authorization.rules.refresh())
