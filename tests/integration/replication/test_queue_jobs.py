"""What an operator has done to a queue's jobs still holds after a failover."""

import pytest

from scalable import replicator
from scalable.storage.registry import SegmentStorage
from tests.support.replicated_subscriptions import admin, run, subscribe, unacknowledged
from tests.support.replication import TOPIC, Link, Site, by_key


def test_peer_neither_delivers_nor_copies_a_removed_job(
    east: Site, west: Site, link: Link, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replicator, "EXCHANGE_SECONDS", 0)
    west.create_topic()
    subscribe(east, kind="QUEUE")
    sent = east.produce(4)
    target = f"{TOPIC}-s-DLQ"

    cancelled = admin(east).cancel_queue_jobs(TOPIC, "s", jobs=[{"segmentId": 0, "offset": 1}])
    assert "on its peers" in cancelled["warnings"][-1]
    admin(east).dead_letter_queue_jobs(
        TOPIC, "s", jobs=[{"segmentId": 0, "offset": 2}], dead_letter_topic=target
    )

    # The peer has stored the progress, but a busy cursor keeps it from acknowledging the jobs.
    monkeypatch.setattr(SegmentStorage, "follow_ranges", lambda *_, **__: {})
    run(link)
    assert unacknowledged(west) == by_key([sent[0], sent[3]])

    totals = admin(west).dead_letter_queue_jobs(TOPIC, "s", all=True, dead_letter_topic=target)
    assert (totals["changed"], totals["skipped"]) == (2, 2)
