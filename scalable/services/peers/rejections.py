"""Let an operator skip the messages that a peer has rejected."""

from django.db import transaction

from scalable.domain.errors import ReplicationRejected
from scalable.domain.peers import GapCause, subscription_name
from scalable.metadata.peers.gaps import record_gap
from scalable.metadata.replication import leases
from scalable.metadata.topics import topics
from scalable.storage.base import SegmentKey
from scalable.storage.registry import get_storage


def skip_rejected(link_id: int) -> None:
    """Move a link past the messages at which its streams have stopped, and record a gap."""
    link = leases.find_link(link_id)
    if link is None or not link.rejected:
        return
    storage, name = get_storage(), subscription_name(link.peer.name)
    rejections = {fields["segment_id"]: ReplicationRejected(**fields) for fields in link.rejected}
    with transaction.atomic():
        topics.lock_row(link.topic_id)
        for cursor in storage.backlogs(incarnation=link.topic_id, subscription=name):
            error = rejections.get(cursor.segment_id)
            if error and cursor.next_offset == error.offset:
                key = SegmentKey(link.topic_id, cursor.segment_id)
                storage.skip_to(key, subscription=name, position=error.offset + error.count)
                record_gap(link_id, GapCause.SKIPPED, messages=error.count, detail=error.reason)
