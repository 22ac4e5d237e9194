"""Create, consume and inspect the replicated subscription `s` on the sites of a test."""

from typing import Any

from scalable.client import Admin
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services.access.authorization import mint_token
from scalable.services.replication.progress import DeliveryFilter
from scalable.storage.registry import get_storage
from scalable.storage.types import ReadRequest, SegmentKey
from scalable.wire.records.batch import decode_batch
from tests.support.replication import TOPIC, Link, Message, Site, by_key
from tests.support.services.aged_topics import acknowledge


def admin(site: Site) -> Admin:
    return Admin(site.url, mint_token(role="admin"))


def subscribe(site: Site, **options: Any) -> None:
    admin(site).create_subscription(TOPIC, "s", replicated=True, **options)


def run(*links: Link, steps: int = 3) -> None:
    for link in links * steps:
        link.step_after_poll()
        assert not link.row.reason


def record(site: Site) -> SubscriptionRecord:
    with site:
        found = subscription_metadata.find(site.topic.incarnation, "s")
    assert found is not None
    return found


def positions(site: Site) -> dict[int, int]:
    with site:
        rows = get_storage().backlogs(incarnation=site.topic.incarnation, subscription="s")
    return {row.segment_id: row.next_offset for row in sorted(rows, key=lambda row: -row.next_offset)}


def backlog(site: Site) -> int:
    return admin(site).get_subscription(TOPIC, "s")["msgBacklog"]


def unacknowledged(site: Site) -> list[Message]:
    """Return the messages after the cursors that the exchanged progress does not cover."""
    requests = [ReadRequest(*each) for each in sorted(positions(site).items())]
    subscription, messages = record(site), []
    with site:
        for request in requests:
            key = SegmentKey(subscription.incarnation, request.segment_id)
            stored = get_storage().read(
                key, offset=request.offset, max_bytes=2**30, max_batches=1_000, kept=True
            )
            replicas = DeliveryFilter(subscription, [(key.segment_id, each) for each in stored.batches])
            for batch in stored.batches:
                done = [(0, request.offset), *replicas.find_covered(key.segment_id, batch)]
                messages += [
                    Message(each.key, each.value)
                    for offset, each in enumerate(decode_batch(batch.payload), start=batch.base_offset)
                    if not any(first <= offset < end for first, end in done)
                ]
    return by_key(messages)


def consume(site: Site, targets: dict[int, int] | None = None) -> None:
    """Acknowledge up to an offset in some segments, or else everything."""
    topic = site.topic
    with site:
        for row in get_storage().backlogs(incarnation=topic.incarnation, subscription="s"):
            position = row.stable_offset if targets is None else targets.get(row.segment_id, 0)
            acknowledge(topic, position, segment_id=row.segment_id)
