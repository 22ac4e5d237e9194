"""Check the sequence ids that the application sets, which are called *explicit*.

The server remembers only a producer's highest id, and confirms every lower one as a duplicate. Suppose that a
pause refuses id 2, and id 3 is stored afterwards. A resend of id 2 would then be confirmed, but never stored.
A refused id therefore stays *open* until the application sends it again or gives it up. Until then, the
producer accepts no higher id.
"""

from array import array
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from operator import index
from typing import Any

from scalable.client.producer.batches import Entry, Run, Submitted
from scalable.domain.errors import BatchInvalid, MessageTooLarge, SequenceSkipped
from scalable.wire.records.batch import NO_SEQUENCE

MAX_SEQUENCE = 2**63 - 1
INVALID_MESSAGE_ERRORS = (BatchInvalid, MessageTooLarge)
"""The producer has found that a message can never be stored."""


class SequenceValidator:
    """Checks that explicit ids increase, skip no open id, and are set on all messages or on none.

    One thread at a time may call `check`. Any thread may call the other methods, which only queue a change.
    """

    def __init__(self) -> None:
        self.state: tuple[bool | None, int] = None, NO_SEQUENCE
        """Whether the ids are explicit (None before the first message), and the last id."""
        self._open = array("q")
        """The open ids, ascending. Those up to the last id have been sent again, and no longer count."""
        self._changes: deque[tuple[int, bool]] = deque()
        """The ids that were refused (True) or given up (False) since the last check."""

    @property
    def is_explicit(self) -> bool:
        is_explicit, _ = self.state
        return bool(is_explicit)

    def check(self, entries: Submitted) -> tuple[bool | None, int]:
        """Return the `state` after all entries, or raise BatchInvalid or SequenceSkipped."""
        if self._changes or self._open:
            self._apply_changes()

        is_explicit, last_sequence = self.state
        if is_explicit is None:
            is_explicit = entries[0].explicit_sequence

        for entry in entries:
            if entry.explicit_sequence is not is_explicit:
                raise BatchInvalid(problem="sequence must be set on all messages of a producer or on none")
            if is_explicit and not last_sequence < entry.sequence <= MAX_SEQUENCE:
                raise BatchInvalid(
                    problem=f"sequence must be greater than {last_sequence} and below 2**63, "
                    f"got {entry.sequence}"
                )
            last_sequence = entry.sequence

        if self._open:
            self._require_no_gap(entries)
        return is_explicit, last_sequence

    def _apply_changes(self) -> None:
        _, last_sequence = self.state
        del self._open[: bisect_right(self._open, last_sequence)]

        while self._changes:
            sequence, is_refused = self._changes[0]
            position = bisect_left(self._open, sequence)
            is_open = position < len(self._open) and self._open[position] == sequence

            if is_refused:
                last_sequence = min(last_sequence, sequence - 1)
                self.state = True, last_sequence
            if is_refused and not is_open:
                self._open.insert(position, sequence)
            elif is_open and not is_refused:
                del self._open[position]
            self._changes.popleft()  # Only now, so that an interrupt cannot lose the change.

    def _require_no_gap(self, entries: Submitted) -> None:
        open_ids = iter(self._open)
        next_open = next(open_ids, None)

        for entry in entries:
            if next_open is None:
                return
            if entry.sequence > next_open:
                raise SequenceSkipped(sequence=entry.sequence, refused=next_open)
            if entry.sequence == next_open:
                next_open = next(open_ids, None)

    def record_refused(self, entries: Iterable[Entry | Run]) -> None:
        """Open the ids of accepted messages that the topic has refused, and allow them to be sent again."""
        if not self.is_explicit:
            return

        for entry in entries:
            self._changes.append((entry.sequence, True))
            if _ends_with_transaction(entry):
                self._changes.append((entry.sequence, False))

    def record_unsent(self, entries: Submitted) -> None:
        """Open the ids of a call that the producer could not accept for now."""
        is_explicit, last_sequence = self.state
        if not is_explicit:
            return

        for entry in entries:
            is_unused = entry.explicit_sequence and last_sequence < entry.sequence <= MAX_SEQUENCE
            if is_unused and not _ends_with_transaction(entry):
                self._changes.append((entry.sequence, True))

    def record_withheld(self, sequences: Iterable[object]) -> None:
        """Open the ids of the messages that were not sent because another one of their call is invalid."""
        is_explicit, last_sequence = self.state
        if is_explicit is False:
            return

        for sequence in sequences:
            if isinstance(sequence, int) and last_sequence < sequence <= MAX_SEQUENCE:
                self._changes.append((sequence, True))

    def record_invalid(self, sequence: Any) -> None:
        """Give up the `sequence` argument of a message that can never be stored, if it has a usable one."""
        with suppress(TypeError):
            self.give_up(sequence)

    def give_up(self, sequence: int) -> None:
        number = index(sequence)
        if self._changes or self._open:
            self._changes.append((number, False))

    def list_open(self) -> list[int]:
        changes = self._changes.copy()  # First, because `check` moves them to `_open`.
        _, last_sequence = self.state
        open_ids = {sequence for sequence in self._open.tolist() if sequence > last_sequence}

        for sequence, is_refused in changes:
            if is_refused:
                open_ids.add(sequence)
            else:
                open_ids.discard(sequence)
        return sorted(open_ids)


def _ends_with_transaction(entry: Entry | Run) -> bool:
    """A refusal aborts the transaction, unless that began elsewhere. Nobody can then miss the message."""
    return entry.transaction is not None and not entry.transaction.is_joined
