"""Write the state and the rates of a link to its row."""

import logging
import time
from collections.abc import Sequence
from typing import Any

from scalable.domain.errors import ReplicationRejected
from scalable.domain.peers import LinkState
from scalable.metadata.replication import leases
from scalable.metadata.replication.leases import Lease

logger = logging.getLogger(__name__)

RATE_WINDOW_SECONDS = 2.0
MAX_REASON_LENGTH = 2_000


class LinkStatus:
    """Writes only changes, so an idle link updates nothing."""

    def __init__(self, lease: Lease) -> None:
        self._lease = lease
        self._written: dict[str, Any] = {}
        self._window_started_at = time.monotonic()
        self._messages = self._size_bytes = 0
        self._rates = {"msg_rate": 0.0, "byte_rate": 0.0}

    @property
    def has_traffic(self) -> bool:
        """Whether further reports are needed to bring the rates back to zero."""
        return bool(self._messages or self._rates["msg_rate"])

    def count(self, *, messages: int, size_bytes: int) -> None:
        if not self.has_traffic:
            self._window_started_at = time.monotonic()
        self._messages += messages
        self._size_bytes += size_bytes

    def report(
        self, state: LinkState, reason: str = "", rejected: Sequence[ReplicationRejected] = ()
    ) -> None:
        """Store the status if it has changed. Raises LeaseLost."""
        if (seconds := time.monotonic() - self._window_started_at) >= RATE_WINDOW_SECONDS:
            self._rates = {"msg_rate": self._messages / seconds, "byte_rate": self._size_bytes / seconds}
            self._window_started_at += seconds
            self._messages = self._size_bytes = 0
        reason = reason[:MAX_REASON_LENGTH]
        status = {
            "state": state,
            "reason": reason,
            "rejected": [each.fields for each in rejected],
            **self._rates,
        }
        if status == self._written:
            return
        lease = self._lease
        leases.write(lease, **status)
        if state != self._written.get("state"):
            level = logging.WARNING if reason else logging.INFO
            logger.log(
                level, "Link of topic #%d to peer %s: %s. %s", lease.incarnation, lease.peer, state, reason
            )
        self._written = status
