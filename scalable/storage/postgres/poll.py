"""The versions of logs, queues and subscriptions, in the order of their ids. A missing one has None."""

from scalable.db import prepared
from scalable.storage.types import LogBounds

_LOGS = "SELECT * FROM segment_poll_logs(%s::bigint[], %s::bigint[])"
_QUEUES = "SELECT * FROM segment_poll_queues(%s::bigint[], %s::bigint[])"
_SUBSCRIPTIONS = "SELECT * FROM segment_poll_subscriptions(%s::bigint[])"


class PolledVersions:
    """See `sql/poll.sql` for what changes each version."""

    def poll_logs(self, incarnations: list[int], segment_ids: list[int]) -> list[LogBounds | None]:
        rows = prepared.execute(_LOGS, [incarnations, segment_ids])
        return [None if row[0] is None else LogBounds(*row) for row in rows]

    def poll_queues(self, subscription_ids: list[int], segment_ids: list[int]) -> list[str | None]:
        return [version for (version,) in prepared.execute(_QUEUES, [subscription_ids, segment_ids])]

    def poll_subscriptions(self, subscription_ids: list[int]) -> list[str | None]:
        return [version for (version,) in prepared.execute(_SUBSCRIPTIONS, [subscription_ids])]
