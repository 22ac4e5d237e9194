"""The planner of Beam's unbounded read, without Beam."""

import time
from collections.abc import Iterator
from dataclasses import replace

import pytest

from scalable.client import Admin, Producer
from scalable.client.reading.stream import Progress, Stream
from scalable.client.reading.topics import DataLoss, ReadOptions, SourceTopic, TopicChanged
from scalable.domain.names import TopicName
from scalable.models import Subscription
from tests.support.processes import LiveNode
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def admin(live_node: LiveNode, monkeypatch: pytest.MonkeyPatch) -> Iterator[Admin]:
    with Admin(live_node.url, live_node.admin_token) as client:
        monkeypatch.setattr("scalable.client.reading.topics._shared_admin", lambda *_: client)
        client.create_topic("flights")
        yield client


@pytest.fixture
def stream(admin: Admin, monkeypatch: pytest.MonkeyPatch) -> Stream:
    monkeypatch.setattr("scalable.client.reading.stream.SLICE_MESSAGES", 1)
    monkeypatch.setattr("scalable.client.reading.stream.MAX_PENDING_MESSAGES", 2)
    topic = SourceTopic(ReadOptions(url=None, token=None), TopicName.resolve("flights"))
    return Stream(topic, "job", "earliest", max_delay_ms=10, max_send_delay_ms=0, advance_when_idle=False)


def publish(admin: Admin, *times_ms: int) -> None:
    admin.publish_messages("flights", [{"value": "", "eventTimeMs": each} for each in times_ms])


def test_planner_and_subscription_wait_for_the_slowest_slice(admin: Admin, stream: Stream) -> None:
    publish(admin, 100, 200, 300)
    (first, second), progress = stream.poll(stream.open())
    stream.release(second)
    assert (stream.poll(progress)[0], stream.open().planned.positions) == ([], {0: 0})
    stream.release(first)
    stream.release(first)
    (third,), progress = stream.poll(progress)
    assert (third.first, progress.watermark_ms, stream.open().planned.positions) == (2, 290, {0: 2})

    admin.hold_checkpoint("flights", "job", first.checkpoint)
    with pytest.raises(RuntimeError, match="moved back"):
        stream.poll(progress)


@pytest.mark.nightly
def test_watermark_follows_the_clock_only_on_request_and_never_passes_it(
    admin: Admin, stream: Stream
) -> None:
    now_ms, progress = pytest.approx(time.time() * 1000, abs=600_000), stream.open()
    assert stream.poll(progress)[1].watermark_ms is None
    idle = replace(stream, advance_when_idle=True)
    assert idle.poll(progress)[1].watermark_ms == now_ms
    publish(admin, 100)
    assert idle.poll(progress)[1].watermark_ms == 90
    publish(admin, 2**45)
    assert stream.poll(progress)[1].watermark_ms == now_ms


def read_step(stream: Stream, progress: Progress) -> Progress:
    slices, progress = stream.poll(progress)
    for part in slices:
        stream.release(part)
    return progress


@pytest.mark.nightly
def test_load_up_to_the_present_moves_the_watermark_when_its_producer_closes(
    stream: Stream, live_node: LiveNode
) -> None:
    stream = replace(stream, max_delay_ms=600_000, max_send_delay_ms=600_000)
    now_ms, progress = round(time.time() * 1000) - 1, stream.open()
    with Producer(live_node.url, "flights", live_node.admin_token) as producer:
        for times_ms in ([9_000, now_ms - 1], [], [now_ms], [1_000]):
            for each in times_ms:
                producer.send("k", "", event_time_ms=each)
            progress = read_step(stream, progress)
            assert progress.watermark_ms is None
    assert read_step(stream, progress).watermark_ms == now_ms - 600_000


@pytest.mark.nightly
def test_only_old_events_wait_for_the_send_delay(admin: Admin, stream: Stream) -> None:
    stream = replace(stream, max_delay_ms=600_000, max_send_delay_ms=200)
    publish(admin, 700_000)
    waiting = read_step(stream, stream.open())
    assert waiting.watermark_ms is None
    assert wait_until(lambda: read_step(stream, waiting).watermark_ms) == 100_000
    publish(admin, now_ms := round(time.time() * 1000) - 1)
    assert read_step(stream, waiting).watermark_ms == now_ms - 600_000


def test_deleted_messages_and_a_recreated_topic_are_errors(admin: Admin, stream: Stream) -> None:
    progress = stream.open()
    Subscription.objects.update(missed_messages=3)
    with pytest.raises(DataLoss, match=r"3 unread messages.*fail_on_data_loss=False"):
        stream.open()
    admin.delete_topic("flights", force=True)
    admin.create_topic("flights")
    with pytest.raises(TopicChanged):
        stream.poll(progress)
