"""A Key_Shared consumer reads a range as soon as it knows that range's blocked keys."""

from unittest.mock import Mock

from scalable.api.binary.consumers.cursor import Cursor
from scalable.api.binary.consumers.delivery import DeliveredEntry
from scalable.api.binary.consumers.pending import PendingEntries
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.pending import BlockedKeys, SyncResponse
from scalable.domain.subscriptions.pending_messages import Verdict


def test_new_range_and_its_parts_wait_without_holding_up_the_others() -> None:
    """In a backlog of many small segments, new ranges can arrive faster than their keys are loaded."""
    pending, old, new = PendingEntries(Mock(), Mock(), "a"), Cursor(KeyRange(0), 1), Cursor(KeyRange(1), 1)
    old.keys_sync_id = pending.rule.load_keys()
    request = pending.rule.start_request([], max_messages=0, now=0)
    new.keys_sync_id = pending.rule.load_keys()
    pending.rule.on_response(SyncResponse(request_id=request.request_id, keys=BlockedKeys()), now=0)
    cursors = {each.key: each for each in (old, new, *new.divide(new.key.divide([0x8000])))}

    entries = [DeliveredEntry((0, 0), key, 1, [0], 1, b"", 1, hash16=0) for key in cursors]
    assert [pending.admit(each, cursors[each.key]) for each in entries] == [
        Verdict.DELIVER,
        *[Verdict.WAIT] * 3,
    ]
