"""Record and acknowledge gaps. A link has at most one row per cause."""

from collections.abc import Collection

from scalable.domain.peers import GapCause
from scalable.models import ReplicationGap
from scalable.utils import prepared

_RECORD = """
INSERT INTO scalable_replicationgap AS gap (link_id, cause, messages, detail, first_at, last_at)
SELECT id, %s, %s, %s, clock_timestamp(), clock_timestamp() FROM scalable_replicationlink
 WHERE id = %s FOR NO KEY UPDATE
ON CONFLICT (link_id, cause) DO UPDATE
   SET messages = gap.messages + excluded.messages, detail = excluded.detail, last_at = excluded.last_at
"""


def record_gap(link_id: int, cause: GapCause, *, messages: int = 0, detail: str) -> None:
    """Lock a link and add to its gap, unless the link was deleted. `messages` is 0 if it is unknown."""
    prepared.execute(_RECORD, [cause.value, messages, detail, link_id])


def delete(link_ids: Collection[int]) -> dict[str, int]:
    """Delete the gaps of locked links. Return their message counts by cause."""
    rows = ReplicationGap.objects.filter(link_id__in=link_ids)
    counts: dict[str, int] = {}
    for cause, messages in rows.values_list("cause", "messages"):
        counts[cause] = counts.get(cause, 0) + messages
    rows.delete()
    return counts
