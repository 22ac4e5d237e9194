"""Keep a key in one consumer at a time, although two own ranges with its messages. Performs no I/O."""

from collections.abc import Callable
from dataclasses import dataclass, field

from scalable.api.binary.consumers.delivery import DeliveredEntry

Resume = Callable[[list[DeliveredEntry]], None]
"""Stands for a consumer, and gets its waiting entries when their turn has come."""


@dataclass(slots=True)
class _Turn:
    """`admitted` has the holder's unacknowledged entries, with their redeliveries before this turn."""

    holder: Resume
    admitted: dict[DeliveredEntry, int] = field(default_factory=dict)
    waiting: dict[Resume, set[DeliveredEntry]] = field(default_factory=dict)


class KeyTurns:
    """The keys that a subscription's consumers are working on."""

    def __init__(self) -> None:
        self._turns: dict[int, _Turn] = {}

    def admit(self, entry: DeliveredEntry, consumer: Resume) -> bool:
        """Return whether an entry may be sent now.

        While others wait, the holder gets neither new nor repeated messages, or its turn might never end.
        """
        if entry.hash32 is None:
            return True
        if (turn := self._turns.get(entry.hash32)) is None:
            turn = self._turns[entry.hash32] = _Turn(consumer)
        if (turn.holder == consumer and not turn.waiting) or turn.admitted.get(entry) == entry.redeliveries:
            turn.admitted[entry] = entry.redeliveries
            return True
        turn.admitted.pop(entry, None)
        turn.waiting.setdefault(consumer, set()).add(entry)
        self._pass_on(entry.hash32, turn)
        return False

    def is_awaited(self, entry: DeliveredEntry) -> bool:
        """Return whether another consumer waits for the entry's key."""
        turn = None if entry.hash32 is None else self._turns.get(entry.hash32)
        return turn is not None and entry in turn.admitted and bool(turn.waiting)

    def remove(self, entry: DeliveredEntry, consumer: Resume) -> None:
        if entry.hash32 is None or (turn := self._turns.get(entry.hash32)) is None:
            return
        turn.admitted.pop(entry, None)
        if waiting := turn.waiting.get(consumer):
            waiting.discard(entry)
            if not waiting:
                del turn.waiting[consumer]
        self._pass_on(entry.hash32, turn)

    def _pass_on(self, hash32: int, turn: _Turn) -> None:
        if turn.admitted:
            return
        if not turn.waiting:
            del self._turns[hash32]
            return
        turn.holder = next(iter(turn.waiting))
        entries = sorted(turn.waiting.pop(turn.holder), key=lambda each: (each.key, each.offsets[0]))
        turn.admitted = {each: each.redeliveries for each in entries}
        turn.holder(entries)
