"""Keep a key in one consumer at a time, although two own ranges with its messages. Performs no I/O."""

from collections.abc import Callable, Iterable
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

    def admit(self, entry: DeliveredEntry, consumer: Resume, *, extends: bool = False) -> bool:
        """Return whether an entry may be sent now.

        While others wait, the holder gets neither new nor repeated messages, or its turn might never end.
        `extends` lifts that for a holder that needs more messages before it acknowledges.
        """
        if entry.hash32 is None:
            return True
        if (turn := self._turns.get(entry.hash32)) is None:
            turn = self._turns[entry.hash32] = _Turn(consumer)
        is_open = turn.holder == consumer and (consumer not in turn.waiting if extends else not turn.waiting)
        if is_open or turn.admitted.get(entry) == entry.redeliveries:
            turn.admitted[entry] = entry.redeliveries
            return True
        turn.admitted.pop(entry, None)
        turn.waiting.setdefault(consumer, set()).add(entry)
        self._pass_on(entry.hash32, turn)
        return False

    def recall(self, consumer: Resume) -> None:
        """Give a consumer back the entries that wait for the end of its own turns, to ask for them again."""
        own = (turn for turn in self._turns.values() if turn.holder == consumer)
        consumer(_in_order(entry for turn in own for entry in turn.waiting.pop(consumer, ())))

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
        entries = _in_order(turn.waiting.pop(turn.holder))
        turn.admitted = {each: each.redeliveries for each in entries}
        turn.holder(entries)


def _in_order(entries: Iterable[DeliveredEntry]) -> list[DeliveredEntry]:
    return sorted(entries, key=lambda each: (each.key, each.offsets[0]))
