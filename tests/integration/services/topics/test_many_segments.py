"""Batched creation and deletion of topics with many segments."""

import logging
from collections.abc import Iterator, Sequence

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from scalable.domain.errors import TopicNotFound
from scalable.services.operations import executor
from scalable.services.topics import lifecycle as topics
from scalable.storage.postgres.lifecycle import CREATE, DELETE
from scalable.storage.registry import SegmentStorage
from scalable.storage.types import STORE_BATCH_SIZE
from tests.support.internals import override_storage
from tests.support.storage import storage_statements
from tests.support.topology import ACTOR, make_topic, store_ids

pytestmark = pytest.mark.django_db

MANY = 2 * STORE_BATCH_SIZE + 1


class FailingStorage(SegmentStorage):
    """Storage that fails after deleting one batch while `fails` is set."""

    fails = True

    def delete(self, *, incarnation: int, segment_ids: Sequence[int]) -> None:
        super().delete(incarnation=incarnation, segment_ids=segment_ids)
        if self.fails:
            raise ConnectionError


@pytest.fixture
def failing() -> Iterator[FailingStorage]:
    with override_storage(FailingStorage()) as storage:
        assert isinstance(storage, FailingStorage)
        yield storage


def log_records(topic: topics.TopicRecord, caplog: pytest.LogCaptureFixture) -> list[logging.LogRecord]:
    return [record for record in caplog.records if record.getMessage().endswith(f"topic {topic.incarnation}")]


def test_stores_are_created_and_deleted_in_batches() -> None:
    with CaptureQueriesContext(connection) as created:
        topic = make_topic("many", segments=MANY)
    assert storage_statements(created) == [CREATE] * 3
    assert store_ids(topic) == set(range(MANY))
    with CaptureQueriesContext(connection) as deleted:
        topics.delete_topic(name=topic.name, actor=ACTOR)
    assert storage_statements(deleted)[1:] == [DELETE] * 3
    assert store_ids(topic) == set()
    assert max(len(created) - 3, len(deleted) - 4) <= 40


def test_created_topic_matches_stored_topic() -> None:
    topic = make_topic("stored", segments=5, owner="me")
    assert topics.get_topic(name=topic.name) == topic


@pytest.mark.slow
@pytest.mark.nightly
def test_topic_supports_one_segment_per_hash() -> None:
    topic = make_topic("whole", segments=65_536)
    with connection.cursor() as cursor:
        cursor.execute("SET CONSTRAINTS ALL IMMEDIATE")  # Run the commit-time checks.
        cursor.execute("SET CONSTRAINTS ALL DEFERRED")
    assert len(store_ids(topic)) == len(topics.get_topic(name=topic.name).layout.active) == 65_536
    topics.delete_topic(name=topic.name, actor=ACTOR)
    assert store_ids(topic) == set()


def test_sweep_finishes_interrupted_deletion_and_logs_once(
    failing: FailingStorage, caplog: pytest.LogCaptureFixture
) -> None:
    failing.fails = False
    executor.sweep_stores()
    topic, kept = make_topic("half", segments=MANY), make_topic("kept", segments=3)
    failing.fails = True
    with pytest.raises(ConnectionError):
        topics.delete_topic(name=topic.name, actor=ACTOR)
    with pytest.raises(TopicNotFound):
        topics.get_topic(name=topic.name)
    assert store_ids(topic) == set(range(STORE_BATCH_SIZE, MANY))
    failing.fails = False
    with caplog.at_level(logging.INFO):
        orphans = executor.sweep_stores()
    assert [key.segment_id for key in orphans] == list(range(STORE_BATCH_SIZE, MANY))
    assert (store_ids(topic), store_ids(kept)) == (set(), {0, 1, 2})
    (line,) = log_records(topic, caplog)
    assert line.levelno == logging.INFO
    assert line.getMessage() == f"Deleted {len(orphans)} orphaned stores of topic {topic.incarnation}"
