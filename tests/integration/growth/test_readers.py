"""Publishing, checkpoints and the planning of stream engines, on old topics."""

from collections.abc import Iterator
from functools import partial

import httpx
import pytest
from django.conf import settings
from django.test import Client

from scalable.client import Admin, Checkpoint
from scalable.client.reading.planner import plan_step
from scalable.client.reading.slices import group_by_lineage, slices_between
from scalable.client.reading.topics import ExtentsPoller, ReadOptions, SourceTopic, TopicExtents
from scalable.domain.schemas import Schema, SchemaType
from scalable.domain.subscriptions.checkpoint import SegmentExtent
from scalable.domain.topics import Layout
from scalable.services import retention, transactions
from scalable.services.access.authorization import mint_token
from scalable.services.messages.publish import NewMessage, publish
from scalable.services.schemas import registry
from scalable.services.topics import watch
from scalable.wire.records.batch import Record
from tests.support.growth import IN_ANY_PROCESS, assert_flat, make_old_topic, make_young_and_old
from tests.support.services.aged_topics import split
from tests.support.services.transactional_writes import commit
from tests.support.services.transactions import OWNER, begin
from tests.support.topology import topic_name
from tools.old_topic import OldTopic, grow_layout

pytestmark = [pytest.mark.slow, pytest.mark.django_db]

OPTIONS = ReadOptions(url=None, token=None)


def serve(_: object, request: httpx.Request) -> httpx.Response:
    path, headers = request.url.raw_path.decode(), {"Authorization": request.headers["Authorization"]}
    response = Client().generic(request.method, path, request.read(), "application/json", headers=headers)
    return httpx.Response(response.status_code, headers=dict(response.items()), content=response.content)


@pytest.fixture
def admin(monkeypatch: pytest.MonkeyPatch) -> Iterator[Admin]:
    """A client whose requests run on the test's thread, so that all their work counts."""
    monkeypatch.setattr(httpx.HTTPTransport, "handle_request", serve)
    with Admin("http://node.test", mint_token(role="admin")) as client:
        monkeypatch.setattr("scalable.client.reading.topics._shared_admin", lambda *_: client)
        yield client


class Job:
    """A stream that has read a topic's history."""

    def __init__(self, old: OldTopic) -> None:
        self.name, self.topic, self._poller = old.name, SourceTopic(OPTIONS, old.name), ExtentsPoller()
        self.reached = Checkpoint.earliest(old.topic.incarnation)
        self.step()

    def step(self) -> TopicExtents:
        extents = self._poller.poll(self.topic, self.reached)
        self.reached = plan_step(OPTIONS, {self.name: self.reached}, {self.name: extents})[self.name]
        return extents


@pytest.mark.nightly
def test_publishing_ignores_history() -> None:
    def send(old: OldTopic) -> None:
        store = partial(publish, name=old.name, messages=[NewMessage(Record("key", b"value"))])
        store()
        transaction_id = begin()
        store(transaction=transactions.build_reference(OWNER, transaction_id))
        commit(transaction_id)

    assert_flat(make_young_and_old(), send)


@pytest.mark.nightly
def test_job_at_the_tail_loads_no_finished_segments(admin: Admin) -> None:
    def poll(job: Job) -> None:
        publish(name=job.name, messages=[NewMessage(Record("key", b"value"))])
        job.step()

    def hold(job: Job) -> None:
        poll(job)
        held = admin.hold_checkpoint(job.name, "job", job.reached)
        assert held["checkpoint"] == job.reached.to_json()
        assert admin.find_oldest_unread(job.name, job.reached)["storedAtMs"] is None

    def recreate(job: Job) -> None:
        admin.delete_subscription(job.name, "job")
        admin.create_subscription(job.name, "job", kind="CHECKPOINT")

    jobs = [Job(each) for each in make_young_and_old()]
    assert_flat(jobs, poll, counts=[*IN_ANY_PROCESS, "examined_rows"])
    assert_flat(jobs, hold, counts=["statements", "rows"])
    assert_flat(jobs, recreate, counts=["statements"], rounds=1)


@pytest.mark.django_db(transaction=True)
def test_job_tells_finished_segments_from_pruned_ones(admin: Admin) -> None:
    old = make_old_topic(segments=30)
    job, layout = Job(old), old.topic.layout
    pruned_id = min(key for key, each in layout.segments.items() if not each.is_active)
    split(old.topic, layout.active[0].segment_id)
    assert job.step() == job.topic.fetch_extents()
    assert pruned_id in job.reached.positions

    retention.prune_segment(incarnation=old.topic.incarnation, segment_id=pruned_id, force=True)
    assert job.step() == job.topic.fetch_extents()
    assert pruned_id not in job.reached.positions


@pytest.mark.nightly
def test_planning_a_replay_is_linear() -> None:
    def make_extents(count: int) -> TopicExtents:
        segments = grow_layout(Layout.initial(16, 0), segments=count).segments
        extents = {
            key: SegmentExtent(0, key % 3, not each.is_active, each.parent_ids)
            for key, each in segments.items()
        }
        return TopicExtents(1, extents, 0, frozenset())

    def plan(extents: TopicExtents) -> None:
        name, start = topic_name("old"), Checkpoint.earliest(1)
        end = plan_step(OPTIONS, {name: start}, {name: extents}, max_messages=10_000)[name]
        assert end == Checkpoint.latest(1, extents.segments)
        group_by_lineage(slices_between(name, start, end), extents)

    assert_flat([make_extents(100), make_extents(1_000)], plan, counts=["calls"], factor=15, rounds=1)


@pytest.mark.nightly
def test_v5_lookup_and_schema_check_of_a_segment_do_not_load_the_history() -> None:
    def look_up(old: OldTopic) -> None:
        placement = watch.place_active_segments(incarnation=old.topic.incarnation)
        assert placement == {each.segment_id: settings.SCALABLE_NODE_URL for each in old.topic.layout.active}
        registry.admit_consumer(
            topic=old.name, schema=Schema(SchemaType.STRING), role="app", may_register=True
        )

    assert_flat(make_young_and_old(), look_up, counts=["statements", "rows", "calls"])
