"""The notifier merges notifications without losing any."""

import asyncio
import threading

import pytest

from scalable import events
from scalable.node.notifier import RECHECK_SECONDS, Notifier
from scalable.node.pubsub import direct_keys, watch_keys
from tests.support.internals import is_watched

SOON_SECONDS = 5.0
FOR_WORKERS = {
    events.OperationRequested,
    events.ConsumersChanged,
    events.JobRequested,
    events.WebhookDue,
    events.ScheduleRunRequested,
}


async def test_notifications_between_waits_are_merged() -> None:
    notifier = Notifier()
    with notifier.watch("a", "b") as watch:
        for _ in range(1_000):
            notifier.fire("a")
        notifier.fire("b", "unwatched")
        assert await watch.wait() == {"a", "b"}
        assert await watch.wait(0.01) == frozenset()


async def test_notification_before_wait_is_kept() -> None:
    notifier = Notifier()
    with notifier.watch("a") as watch:
        notifier.fire("a")
        assert await asyncio.wait_for(watch.wait(), SOON_SECONDS) == {"a"}


async def test_a_thread_wakes_the_loop() -> None:
    notifier = Notifier()
    with notifier.watch("a") as watch:
        thread = threading.Thread(target=notifier.fire_threadsafe, args=("a", "unwatched"))
        thread.start()
        assert await asyncio.wait_for(watch.wait(), SOON_SECONDS) == {"a"}
        thread.join()


async def test_cancellation_wins_over_notification() -> None:
    """A task that swallowed its cancellation would keep its socket from closing."""
    notifier = Notifier()
    with notifier.watch("a") as watch:
        waiting = asyncio.create_task(watch.wait(60.0))
        await asyncio.sleep(0)
        for turns in range(4):
            notifier.fire("a")
            for _ in range(turns):
                await asyncio.sleep(0)
            if waiting.done():
                break
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await waiting
            watch.clear()
            waiting = asyncio.create_task(watch.wait(60.0))
            await asyncio.sleep(0)
        waiting.cancel()


async def test_discarded_key_does_not_fire() -> None:
    notifier = Notifier()
    with notifier.watch() as watch:
        watch.add("a")
        notifier.fire("a")
        watch.discard("a")
        notifier.fire("a")
        assert await watch.wait(0.01) == frozenset()


async def test_resync_wakes_all_waiters() -> None:
    notifier = Notifier()
    with notifier.watch("a", "b") as one, notifier.watch("c") as other:
        notifier.resync()
        assert await one.wait() == {"a", "b"}
        assert await other.wait() == {"c"}


async def test_closed_watches_leak_nothing() -> None:
    notifier = Notifier()
    with notifier.watch("a"), notifier.watch("a", "b"):
        pass
    notifier.fire_threadsafe("a")
    assert not is_watched(notifier)


def test_blocking_wait_returns_predicate_value() -> None:
    notifier, values = Notifier(), iter([None, None, "done"])
    called = threading.Semaphore(0)

    def predicate() -> str | None:
        called.release()
        return next(values)

    found: list[str | None] = []
    waiter = threading.Thread(
        target=lambda: found.append(notifier.wait_blocking("a", timeout_seconds=60, predicate=predicate))
    )
    waiter.start()
    for _ in range(2):
        called.acquire()
        notifier.fire_threadsafe("a")
    waiter.join(SOON_SECONDS)
    assert found == ["done"]
    assert not is_watched(notifier)


def test_blocking_wait_polls_without_notification() -> None:
    values = iter([None, "done"])
    assert (
        Notifier().wait_blocking("a", timeout_seconds=RECHECK_SECONDS * 5, predicate=lambda: next(values))
        == "done"
    )


def test_blocking_wait_times_out() -> None:
    assert Notifier().wait_blocking("a", timeout_seconds=0.05, predicate=lambda: None) is None


EVENTS: list[events.Event] = [
    events.NamespacePolicyChanged("public", "default"),
    events.TopicChanged(1, "topic://a/b/c", 2),
    events.TopicDeleted(1, "topic://a/b/c"),
    events.NamespaceChanged("a", "b"),
    events.ConnectionsEvicted(),
    events.OperationChanged("o", 1, has_ended=True),
    events.SegmentAppended(1, 2),
    events.SegmentTerminated(1, 2),
    events.SegmentTrimmed(1, 2),
    events.StableOffsetsAdvanced(1, (2, 3)),
    events.AssignmentChanged(3, 1),
    events.QueueChanged(3, 2),
    events.ProducerLeaseEnded(1),
    events.AccessChanged(),
    events.NodeStopped(),
    events.PausesChanged(),
]


@pytest.mark.parametrize("event", EVENTS, ids=lambda event: type(event).__name__)
def test_event_fires_keys(event: events.Event) -> None:
    assert direct_keys(event) + watch_keys(event)


def test_all_event_types_are_covered() -> None:
    known = {type(event) for event in EVENTS} | FOR_WORKERS
    # Compare names, because `dataclass(slots=True)` creates each class twice.
    names = {subclass.__name__ for subclass in events.Event.__subclasses__()}
    assert {event.__name__ for event in known} == names
