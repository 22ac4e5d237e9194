"""Tell an application's deliberate repeats from the messages of another producer with the same name.

The server compares only sequence ids, so it reports both as duplicates. A *namesake* is another producer with
the same name and role. A repeat is confirmed only if its id was stored before this producer started, and no
namesake from that time is still connected. See docs/design/storage.md#deduplication-by-hash-range.
"""

from collections.abc import Iterable
from time import monotonic

from scalable.client.nodes import ConnectionLost
from scalable.client.producer.batches import Entry
from scalable.domain.errors import StreamBroken
from scalable.wire.records.batch import NO_SEQUENCE

NAMESAKE_WAIT_SECONDS = 30.0
"""How long a predecessor has to finish, or the server to notice that it has died."""


class NameGuard:
    """Checks the messages that have explicit sequence ids. Transactions have checks of their own."""

    def __init__(self, producer: str, *, is_enabled: bool) -> None:
        self._producer = producer
        self._is_enabled = is_enabled

        self._inherited_sequence: int | None = None
        """The highest id that was stored when this producer started."""
        self._highest_sequence = NO_SEQUENCE
        """The highest id that was stored then, or that this producer has sent since."""
        self._resendable_sequence = NO_SEQUENCE
        """The highest id that the application may send a second time through this producer."""

        self._has_namesake = False
        """Whether the server has reported a namesake whenever this producer has connected."""
        self._wait_ends_at: float | None = None

    def on_opened(self, last_sequence: int, *, has_namesake: bool) -> None:
        if self._inherited_sequence is None:
            self._inherited_sequence = self._highest_sequence = last_sequence
            self._has_namesake = has_namesake
        elif not has_namesake:
            self._has_namesake = False

    def on_sent(self, last_entry: Entry) -> None:
        if last_entry.explicit_sequence:
            self._highest_sequence = max(self._highest_sequence, last_entry.sequence)

    def on_rejected(self) -> None:
        """The application resends from the rejected message on, also what other segments have stored."""
        self._resendable_sequence = self._highest_sequence

    def check_duplicates(self, entries: Iterable[Entry], segment_id: int) -> None:
        """Raise StreamBroken if a namesake has used one of these ids, or ConnectionLost to ask again."""
        if not self._is_enabled or self._inherited_sequence is None:
            return

        for entry in filter(_is_guarded, entries):
            if entry.sequence <= self._inherited_sequence:
                if self._has_namesake:
                    raise self._wait_for_namesake(segment_id)
            elif not entry.maybe_stored and entry.sequence > self._resendable_sequence:
                raise self._conflict(segment_id, f"sent sequence {entry.sequence} or a higher one")

    def check_retries(self, entries: Iterable[Entry], segment_id: int, last_sequence: int) -> None:
        """Raise as `check_duplicates` does, unless it is safe to send these again in a new session."""
        if not self._is_enabled or not any(entry.maybe_stored for entry in filter(_is_guarded, entries)):
            return

        if last_sequence > self._highest_sequence:
            raise self._conflict(segment_id, f"sent sequence {last_sequence}")
        if self._has_namesake and self._wait_ends_at is not None:
            raise self._wait_for_namesake(segment_id)

    def _wait_for_namesake(self, segment_id: int) -> Exception:
        """Return the error that makes the producer reconnect, and so ask whether the namesake has left."""
        if self._wait_ends_at is None:
            self._wait_ends_at = monotonic() + NAMESAKE_WAIT_SECONDS

        if monotonic() >= self._wait_ends_at:
            return self._conflict(segment_id, "is still connected")
        return ConnectionLost(1000, "another producer with this name is still connected")

    def _conflict(self, segment_id: int, finding: str) -> StreamBroken:
        problem = f"another producer with this name {finding}, so give each process its own name"
        return StreamBroken(producer=self._producer, segment_id=segment_id, problem=problem)


def _is_guarded(entry: Entry) -> bool:
    return entry.explicit_sequence and entry.transaction is None
