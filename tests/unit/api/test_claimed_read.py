"""Reading claimed messages keeps each key's order when only some of their batches can be read."""

from scalable.api.sessions.pending import _ClaimedRead
from scalable.domain.errors import SegmentNotFound
from scalable.domain.subscriptions.pending import Claim
from scalable.storage.types import ReadResult, StoredBatch
from scalable.wire.records.batch import Record, encode_batch


def test_key_gets_no_message_after_one_that_could_not_be_read() -> None:
    alice = Claim(1, [(0, 0), (1, 0)], is_complete=True)
    bob = Claim(2, [(1, 1)], is_complete=True)
    read = _ClaimedRead([alice, bob], base_offsets={(0, 0): 0, (1, 0): 0, (1, 1): 0})
    payload = encode_batch([Record("alice", b""), Record("bob", b"")], published_at_ms=0)
    child_page = ReadResult(
        (StoredBatch(0, 2, payload),),
        next_offset=2,
        end_offset=2,
        terminated=False,
        start_offset=0,
        stable_offset=2,
    )

    read.add([SegmentNotFound(segment_id=0), child_page])

    assert [list(delivery.positions) for delivery in read.deliveries] == [[1]]
    assert read.list_claims() == [bob]
