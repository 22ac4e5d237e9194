"""Deleting a topic or namespace restores the row count of every table."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import date
from typing import Any

import pytest
from django.db import IntegrityError, connection, connections, transaction

from scalable import events
from scalable.domain.access import Scope, Subject
from scalable.domain.errors import (
    NamespaceDeleting,
    NamespaceNotEmpty,
    NamespaceNotFound,
    NamespaceProtected,
    ScalableError,
    TopicNotFound,
)
from scalable.domain.exclusive_access import AccessMode, Applicant
from scalable.domain.moves import MoveReason
from scalable.domain.names import TopicName
from scalable.domain.replication import Coverage, GapCause
from scalable.domain.schemas import Schema, SchemaType
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.pending import PendingKey
from scalable.domain.timelines import LostRange
from scalable.metadata import disconnections, losses, moves, rate_limits, retention, stats, stats_schedule
from scalable.metadata.pending import raise_floor, write_keys
from scalable.metadata.replication import progress, sources
from scalable.metadata.replication.links import record_gap
from scalable.models import Namespace, Topic
from scalable.services import load, producers, write_pauses
from scalable.services import retention as pruning
from scalable.services.access import grants
from scalable.services.controller import sessions as controller
from scalable.services.load import advance_watermark, roll_up_history
from scalable.services.messages import streams
from scalable.services.messages.commit_order import start_commit_timestamps
from scalable.services.operations import executor
from scalable.services.operations import requests as operation_requests
from scalable.services.schemas.registry import register_schema
from scalable.services.stats.collector import measure
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.subscriptions.reconcile import reconcile_subscriptions
from scalable.services.topics import lifecycle as topics
from scalable.services.topics import namespaces
from scalable.services.topics.lifecycle import TopicRecord
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tests.support.reports import store_report, topic_day, verdict
from tests.support.scaling import evaluate_topic
from tests.support.services.aged_topics import acknowledge, subscribe
from tests.support.services.consumer_group import Group, elect_leader, new_node
from tests.support.services.replication import add_link
from tests.support.topology import ACTOR, append_everywhere, drive, read_layout

pytestmark = pytest.mark.django_db(transaction=True)

KEPT = {
    "scalable_installation",
    "scalable_release",
    "scalable_clock",
    "scalable_peer",
    "scalable_dailyreport",
    "scalable_quotastamp",
    "scalable_statsgap",
    "scalable_topicgap",
    "scalable_consumerperiod",
    "scalable_usagestep",
    "scalable_deletedtopicstats",
    "scalable_recordedday",
    "scalable_recordedtopic",
    "scalable_recordedusage",
    "scalable_problem",  # The next diagnosis ends a deleted topic's problems.
    "scalable_endedproblem",
    "scalable_topicwriter",
    "scalable_silence",
    "scalable_timelineend",
    "scalable_auditevent",
    "scalable_topicchange",
    "scalable_retiredcount",
    "scalable_topictombstone",
    "scalable_knownconsumer",
    "scalable_resubscription",
}
"""Tables that outlive a topic, such as the audit log, tombstones and peers."""


def counts() -> dict[str, int]:
    rows = {}
    with connection.cursor() as cursor:
        for table in set(connection.introspection.table_names()) - KEPT:
            cursor.execute(f"SELECT count(*) FROM {table}")
            rows[table] = cursor.fetchone()[0]
    return rows


def make(name: str, namespace: str = "default") -> TopicRecord:
    return topics.create_topic(
        name=TopicName("public", namespace, name), initial_segments=2, properties={"owner": "me"}, actor=ACTOR
    )


def populate(topic: TopicRecord, node_id: Any) -> None:
    """Create rows for the topic in every table that can refer to one."""
    leader = elect_leader(topic, node_id)
    moves.insert(topic.incarnation, term=1, source_url="a", target_url="b", reason=MoveReason.SHED, detail="")
    sources.bind(topic.incarnation, "peer", role="peer", installation_ids=[])
    name = topic.name
    grants.grant(
        scope=Scope(name.tenant, name.namespace, name.name), role="r", actions=["produce"], actor=ACTOR
    )
    grants.grant_temporarily(
        scope=Scope(name.tenant, name.namespace, name.name),
        role="r",
        actions=["read"],
        seconds=3600,
        subject=Subject(ACTOR, superuser=True),
    )
    register_schema(topic=name, schema=Schema(SchemaType.STRING), role=ACTOR)
    start_commit_timestamps(name=name)
    write_pauses.pause(name=name, roles=["importer"], until_ms=None, reason=None, subject=Subject(ACTOR))
    applicant = Applicant(AccessMode.EXCLUSIVE, None, "r", "p", "p", None)
    ticket = producers.acquire(incarnation=topic.incarnation, applicant=applicant)
    producers.release(incarnation=topic.incarnation, segment_id=None, ticket=ticket)
    for kind in SubscriptionType:
        subscribe(topic, kind.value, kind=kind)
    subscribe(topic, "shared", divided=True)
    replicated = subscriptions.set_replicated(name=name, subscription="shared", replicated=True)
    progress.merge(replicated.subscription_id, {"peer:1:0": Coverage.from_rows([(0, 1)])})
    for subscription in (SubscriptionType.STREAM.value, "shared"):
        found = subscriptions.find_subscription(
            name=topic.name, subscription=subscription, kind=SubscriptionType.STREAM
        )
        controller.register_consumer(
            leader=leader, subscription_id=found.subscription_id, consumer="consumer"
        )
    rate_limits.write(found.subscription_id, 100)
    disconnections.write(found.subscription_id, "consumer")
    append_everywhere(topic, "message")
    controller.register_consumer(  # The takeover leaves suspects.
        leader=leader, subscription_id=found.subscription_id, consumer="consumer", session_id="next"
    )
    write_keys(found.subscription_id, [PendingKey(1, 1, due_at_ms=1)])
    raise_floor(found.subscription_id, now_ms=1)
    produce(topic, segment_id=1)
    consume_as_queue(topic, segment_id=1)
    change_layout(topic)
    record_gap(add_link(topic), GapCause.DROPPED, detail="")
    losses.write(topic.incarnation, 1, [LostRange(0, 0, 0)])
    report(topic)
    # A day has one report, so each topic gets its own day.
    store_report(
        date.fromordinal(730_000 + topic.incarnation % 1_000),
        topic_day(name.path, topic.incarnation),
        verdicts=[verdict(name.path, reason="time_limit")],
    )
    stats.store_measurements(
        measure(stats_schedule.schedule_measurement([topic.incarnation]), now_ms=1), at_ms=1
    )
    evaluate_topic(incarnation=topic.incarnation)
    operation_requests.request_split(
        name=topic.name, segment_id=read_layout(topic).active[-1].segment_id, actor=ACTOR
    )


def produce(topic: TopicRecord, *, segment_id: int, producer: str = "producer") -> None:
    """Append a batch with deduplication state."""
    batch = encode_batch([Record(None, b"value", n, 0) for n in range(3)], published_at_ms=0)
    streams.append(
        name=topic.name,
        incarnation=topic.incarnation,
        segment_id=segment_id,
        batches=[batch],
        producer=producer,
    )


def consume_as_queue(topic: TopicRecord, *, segment_id: int) -> None:
    """Leave an open claim and an acknowledgement gap."""
    key, queue = SegmentKey(topic.incarnation, segment_id), SubscriptionType.QUEUE.value
    get_storage().claim(
        key,
        subscription=queue,
        consumer="c",
        session="x",
        max_messages=1,
        max_bytes=10**6,
        lease_seconds=60,
    )
    get_storage().acknowledge_ranges(key, subscription=queue, generation=None, ranges=[(2, 3)])


def change_layout(topic: TopicRecord) -> None:
    """Split, merge, rebucket and prune."""
    drive(operation_requests.request_split(name=topic.name, segment_id=0, actor=ACTOR))
    drive(operation_requests.request_merge(name=topic.name, segment_ids=[2, 3], actor=ACTOR))
    drive(operation_requests.request_rebucket(name=topic.name, segment_id=1, bucket_count=8, actor=ACTOR))
    for state in get_storage().cursors(SegmentKey(topic.incarnation, 0)):
        acknowledge(topic, 1, cursor=state.subscription)
    reconcile_subscriptions(topic_id=topic.incarnation)
    assert 0 in pruning.prune_topic(incarnation=topic.incarnation)


def report(topic: TopicRecord) -> None:
    (first, *_) = read_layout(topic).active
    identity = {"topic": str(topic.name), "incarnation": topic.incarnation, "segmentId": first.segment_id}
    rates = {"msgRateIn": 1.0, "bytesRateIn": 1.0, "msgRateOut": 1.0, "bytesRateOut": 1.0}
    now_ms = topic.created_at_ms
    assert load.report_loads(reporter="r", watermark_ms=now_ms, loads=[{**identity, **rates}]).written
    advance_watermark(reporter="r", watermark_ms=now_ms)
    minute = {"minuteMs": now_ms // 60_000 * 60_000, "mean": [1.0] * 32, "max": [1.0] * 32}
    assert load.report_load_history(entries=[{**identity, **minute}]).written


def test_topic_deletion_leaves_no_rows() -> None:
    node_id = new_node()
    advance_watermark(reporter="r", watermark_ms=1)
    before = counts()
    topic = make("short-lived")
    populate(topic, node_id)
    grown = {table for table, count in counts().items() if count > before.get(table, 0)}
    topic_tables = {name for name in grown if name.startswith("scalable_")}
    assert topic_tables >= {
        f"scalable_{name}"
        for name in (
            *("topic", "segment", "prunedsegment", "subscription", "consumerregistration", "assignment"),
            *("controllerlease", "operation", "operationclaim", "segmentload", "loadrollup", "decision"),
        )
    }
    topics.delete_topic(name=topic.name, force=True, actor=ACTOR)
    roll_up_history(seconds=60)  # Drains its queue.
    assert counts() == before


def test_populate_covers_every_topic_table() -> None:
    """When you add a table, extend `populate` or list the table here."""
    shared_tables = {"scalable_node", "scalable_namespace", "scalable_loadwatermark", "scalable_tenant"}
    unrelated_tables = {"scalable_servicetoken", "scalable_idempotentrequest", "scalable_sparkjob"}
    unrelated_tables |= {"scalable_heartbeat", "scalable_process", "scalable_schedule", "scalable_loginlink"}
    unrelated_tables |= {"scalable_loadprogress", "scalable_mappedrole", "scalable_externalprofile"}
    unrelated_tables |= {"scalable_tokencutoff", "scalable_reporterlease", "scalable_loadgap"}
    unrelated_tables.add("scalable_pauseversion")
    unrelated_tables |= {"scalable_webhook", "scalable_announcedproblem", "scalable_webhookdelivery"}
    unrelated_tables |= {"scalable_webhookorigin", "scalable_policydefaults"}
    unrelated_tables |= {"scalable_topicmigration", "scalable_migrationpage"}  # They precede their topic.
    unrelated_tables.add("scalable_inplacemigration")  # A finished one outlives its cluster.
    unrelated_tables |= {"scalable_attachedcluster", "scalable_attachedtopic"}  # The poller deletes these.
    unrelated_tables |= {"scalable_classicnamespace", "scalable_classictopic"}
    # A deleted topic's usage counts for its namespace until the next report.
    unrelated_tables |= {"scalable_capacityreport", "scalable_capacityoutlook", "scalable_capacityusage"}
    unrelated_tables.add("scalable_clientconnection")  # A node deletes these rows when the sockets close.
    before = {table for table, count in counts().items() if table.startswith("scalable_") and count}
    populate(make("full"), new_node())
    filled = {table for table, count in counts().items() if table.startswith("scalable_") and count}
    every = {table for table in counts() if table.startswith("scalable_")}
    assert every - filled == unrelated_tables
    assert shared_tables <= filled | before


def churn(topic: TopicRecord, group: Group, *, generations: int) -> None:
    """Repeatedly produce, split, consume, merge and prune."""
    for number in range(generations):
        (only,) = read_layout(topic).active
        produce(topic, segment_id=only.segment_id, producer=f"producer {number % 5}")
        drive(operation_requests.request_split(name=topic.name, segment_id=only.segment_id, actor=ACTOR))
        group.drain(only.segment_id)
        halves = [segment.segment_id for segment in read_layout(topic).active]
        drive(operation_requests.request_merge(name=topic.name, segment_ids=halves, actor=ACTOR))
        pruning.sweep_topic(incarnation=topic.incarnation)


@pytest.mark.nightly
@pytest.mark.slow
def test_row_counts_are_stable_across_layout_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "MAX_PRUNED_SEGMENTS", 10)
    monkeypatch.setattr(retention, "MAX_FINISHED_OPERATIONS", 12)
    node_id, before = new_node(), counts()
    topic = topics.create_topic(
        name=TopicName("public", "default", "restless"), initial_segments=1, actor=ACTOR
    )
    group = Group(topic, node_id=node_id)
    group.join("a")
    churn(topic, group, generations=10)
    after_ten = counts()
    churn(topic, group, generations=10)
    assert counts() == after_ten
    topics.delete_topic(name=topic.name, actor=ACTOR, force=True)
    assert counts() == before


# Namespaces


def create(namespace: str = "doomed", *, count: int = 3) -> None:
    namespaces.create_namespace(tenant="public", namespace=namespace)
    for number in range(count):
        make(f"topic-{number}", namespace)


def delete(namespace: str = "doomed", *, force: bool = False) -> bool:
    return namespaces.delete_namespace(tenant="public", namespace=namespace, force=force, actor=ACTOR)


def test_nonempty_namespace_requires_force() -> None:
    before = counts()
    create(count=3)
    with pytest.raises(NamespaceNotEmpty) as caught:
        delete()
    assert caught.value.topics == 3
    make("another", "doomed")
    assert delete(force=True)
    assert counts() == before
    with pytest.raises(NamespaceNotFound):
        delete(force=True)


def test_empty_namespace_can_be_deleted_and_recreated() -> None:
    create(count=0)
    assert delete()
    create(count=1)
    assert topics.list_topics(tenant="public", namespace="doomed", limit=9)[1] == 1


def test_system_namespace_is_protected() -> None:
    with pytest.raises(NamespaceProtected):
        namespaces.delete_namespace(tenant="system", namespace="load", force=True, actor=ACTOR)


def test_sweep_finishes_interrupted_deletion(monkeypatch: pytest.MonkeyPatch) -> None:
    before = counts()
    create(count=6)
    monkeypatch.setattr(namespaces, "TOPICS_PER_PAGE", 1)
    monkeypatch.setattr(namespaces, "TOPICS_PER_CALL", 2)
    assert not delete(force=True)
    assert Topic.objects.filter(namespace__name="doomed").count() == 4
    with pytest.raises(NamespaceDeleting):
        make("late", "doomed")
    with pytest.raises(NamespaceDeleting):
        namespaces.create_namespace(tenant="public", namespace="doomed")
    assert namespaces.finish_deletions() == []
    # The sweep and a request start from opposite ends, so that they do not compete for each topic.
    left = Topic.objects.filter(namespace__name="doomed").values_list("name", flat=True)
    assert sorted(left) == ["topic-2", "topic-3"]
    assert not delete()  # Continuing a deletion does not require force.
    assert namespaces.finish_deletions() == ["public/doomed"]
    assert counts() == before


def test_deletion_call_respects_time_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    before = counts()
    create(count=3)
    with monkeypatch.context() as patched:
        patched.setattr(namespaces, "SECONDS_PER_CALL", 0.0)
        assert not delete(force=True)
        assert Topic.objects.filter(namespace__name="doomed").count() == 2
    assert namespaces.finish_deletions() == ["public/doomed"]
    assert counts() == before


def test_deletion_spares_recreated_namespace(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    create(count=3)
    first = topics.delete_topic

    def overtaken(**topic: Any) -> None:
        monkeypatch.setattr(namespaces, "delete_topic", first)
        assert delete(force=True)
        create(count=3)
        first(**topic)

    monkeypatch.setattr(namespaces, "delete_topic", overtaken)
    assert delete(force=True)
    assert topics.list_topics(tenant="public", namespace="doomed", limit=9)[1] == 3


def test_database_rejects_topic_in_deleting_namespace() -> None:
    create(count=1)
    Namespace.objects.filter(name="doomed").update(deleting=True)
    row = Topic.objects.get(namespace__name="doomed")
    with pytest.raises(IntegrityError, match="does not accept new topics"), transaction.atomic():
        Topic.objects.create(
            namespace_id=row.namespace_id,
            name="late",
            epoch=0,
            next_segment_id=1,
            created_at=row.created_at,
        )


def delete_completely() -> None:
    with suppress(NamespaceNotFound):  # Another thread has finished first.
        while not delete(force=True):  # Each call has a time limit.
            pass


@pytest.mark.nightly
def test_namespace_deletion_with_concurrent_writes_and_creates() -> None:
    before = counts()
    create(count=200)
    written = topics.get_topic(name=TopicName("public", "doomed", "topic-199"))

    wrote, created = threading.Event(), threading.Event()

    def in_thread(act: Callable[[], object]) -> object:
        try:
            return act()
        finally:
            connections.close_all()

    def write() -> int:
        accepted = 0
        while True:
            try:
                append_everywhere(written, str(accepted))
            except ScalableError, TopicNotFound:
                return accepted
            accepted += 1
            wrote.set()

    def create_topics() -> int:
        made = 0
        while True:
            try:
                make(f"new-{made}", "doomed")
            except NamespaceDeleting, NamespaceNotFound:
                return made
            made += 1
            created.set()

    with ThreadPoolExecutor(4) as pool:
        others = [pool.submit(in_thread, act) for act in (write, create_topics)]
        assert wrote.wait(60)
        assert created.wait(60)
        for other in [pool.submit(in_thread, delete_completely) for _ in range(2)]:
            other.result()
        done = [other.result() for other in others]
    assert all(isinstance(count, int) and count > 0 for count in done)
    while namespaces.finish_deletions():
        pass
    executor.sweep_stores()
    assert counts() == before


def test_deletion_publishes_events() -> None:
    published: list[events.Event] = []
    events.add_listener(published.append)
    try:
        create(count=1)
        topic = topics.get_topic(name=TopicName("public", "doomed", "topic-0"))
        delete(force=True)
    finally:
        events._listeners.remove(published.append)
    assert events.TopicDeleted(topic.incarnation, str(topic.name)) in published
    assert published[-1] == events.NamespaceChanged("public", "doomed")
