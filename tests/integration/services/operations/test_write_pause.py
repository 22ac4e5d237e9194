"""The cost of a layout change does not depend on the number of producers."""

import pytest
from django.db import connections

from scalable.domain.operations import Outcome
from scalable.services.operations.requests import request_split
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.storage import LOW, append_batches, batch
from tests.support.topology import ACTOR, drive, make_topic


@pytest.mark.django_db(transaction=True)
def test_split_neither_reads_nor_writes_deduplication_state() -> None:
    topic, storage, batches = make_topic(segments=1), get_storage(), [batch(0, 3, within=LOW)]
    append_batches(storage, SegmentKey(topic.incarnation, 0), batches, producer="p")
    other = connections.create_connection("default")
    try:
        other.cursor().execute("BEGIN; LOCK TABLE segment_producer, segment_sequence")
        assert drive(request_split(name=topic.name, segment_id=0, actor=ACTOR)).outcome is Outcome.SUCCEEDED
    finally:
        other.close()
    assert append_batches(storage, SegmentKey(topic.incarnation, 1), batches, producer="p")[0].duplicate
