"""Restart the leases and retry delays of pending ranges after the clock was set back.

A *pending range* is unacknowledged messages of a cursor, with the time at which they are due for delivery.
"""

from datetime import timedelta

from scalable.db import prepared

# This takes no lock, so a queue that only has delayed messages is not held up.
_LIST_CURSORS = """
SELECT cursor_id FROM segment_position AS state
 WHERE due_floor > statement_timestamp() OR ranges > 0 AND EXISTS (
    SELECT FROM segment_list_restarted(state, statement_timestamp(), %s::interval, %s::text::xid))
 ORDER BY ranges
"""
_RESTART = "SELECT segment_restart_waits(%s::bigint, %s::interval, %s::text::xid)"


def restart_pending_ranges(*, step: timedelta, last_xid: str | None) -> None:
    """Move the due times back with the clock. This commits once for each cursor, smallest first.

    `step` is how far the clock went back. `last_xid` is the last database transaction known to precede that.
    """
    for (cursor_id,) in prepared.execute(_LIST_CURSORS, [step, last_xid], prepare=False):
        prepared.execute(_RESTART, [cursor_id, step, last_xid], prepare=False)
