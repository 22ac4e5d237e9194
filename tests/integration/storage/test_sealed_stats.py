"""Sealed logs take a cheaper path to their figures, which must be those of the general path."""

from collections.abc import Callable

import pytest
from django.db import connection

from scalable.storage.registry import SegmentStorage, get_storage
from scalable.storage.types import SegmentKey
from tests.integration.storage.test_queue import claim
from tests.support.growth import make_old_topic
from tests.support.services.aged_topics import subscribe
from tests.support.services.transactional_writes import abort, send
from tests.support.services.transactions import begin
from tests.support.storage import append_batches, batch, delayed, new_store
from tests.support.topology import make_topic

pytestmark = [pytest.mark.core, pytest.mark.django_db]

PROGRESS: dict[str, Callable[[SegmentStorage, SegmentKey], object]] = {
    "unread": lambda storage, key: None,
    "within a batch": lambda storage, key: storage.skip_to(key, subscription="s", position=5),
    "at a delayed batch": lambda storage, key: storage.skip_to(key, subscription="s", position=10),
    "drained": lambda storage, key: storage.skip_to(key, subscription="s", position=30),
    "claimed": lambda storage, key: claim(storage, key, messages=3),
    "trimmed": lambda storage, key: storage.trim(key, before_offset=20, max_batches=9),
}
FUNCTION_CALLS = "SELECT coalesce(sum(calls), 0) FROM pg_stat_xact_user_functions"


@pytest.mark.parametrize("progress", PROGRESS)
def test_seal_changes_no_figure(progress: str) -> None:
    storage = SegmentStorage()
    key = new_store(storage, "s", "unread")
    append_batches(storage, key, [batch(0, 10), delayed(10, 20), batch(20, 30)], producer="p")
    PROGRESS[progress](storage, key)

    def read_figures() -> object:
        stats = storage.stats(key)
        offsets = stats.first_offset, stats.stable_offset, stats.end_offset
        topics = [key.incarnation]
        return offsets, storage.lags(incarnations=topics), storage.topic_sizes(incarnations=topics)

    while_active = read_figures()
    storage.terminate(key)

    assert read_figures() == while_active


@pytest.mark.parametrize("is_aborted", [False, True])
def test_transaction_in_a_sealed_log_is_no_backlog(is_aborted: bool) -> None:
    topic, transaction = make_topic("orders", segments=1), begin()
    subscribe(topic, "reader")
    send(topic, range(2), None)
    send(topic, range(2, 5), transaction)
    if is_aborted:
        abort(transaction)

    storage, key = get_storage(), SegmentKey(topic.incarnation, 0)
    storage.terminate(key)

    (lag,) = storage.lags(incarnations=[topic.incarnation])
    assert lag.backlog == 2
    assert lag.stable_offset == storage.stats(key).stable_offset == (5 if is_aborted else 2)


def test_sealed_segments_cost_no_function_calls() -> None:
    def count_calls(segments: int) -> int:
        old = make_old_topic(f"old-{segments}", segments=segments)
        subscribe(old.topic, "reader")
        storage, incarnation = get_storage(), old.topic.incarnation

        with connection.cursor() as cursor:
            cursor.execute("SET LOCAL track_functions = 'all'")
            cursor.execute(FUNCTION_CALLS)
            (before,) = cursor.fetchone()
            assert len(storage.lags(incarnations=[incarnation])) == len(old.topic.layout.segments)
            storage.topic_sizes(incarnations=[incarnation])
            storage.segment_stats(incarnation=incarnation)
            cursor.execute(FUNCTION_CALLS)
            return int(cursor.fetchone()[0] - before)

    assert 0 < count_calls(100) <= count_calls(20) + 10
