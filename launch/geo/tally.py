"""Count what one subscription has received. Each origin numbers its messages from 0."""

from collections import defaultdict
from collections.abc import Mapping

from scalable.client import MessageId


class Tally:
    """`repeated` counts further deliveries of a message, and `out_of_order` late first deliveries."""

    def __init__(self) -> None:
        self.repeated = self.out_of_order = 0
        self._seen: defaultdict[str, bytearray] = defaultdict(bytearray)
        self._last: dict[tuple[str, str], int] = {}

    def record(self, message_id: MessageId, *, origin: str, key: str | None, number: int) -> None:
        seen = self._seen[origin]
        seen.extend(bytes(max(0, number + 1 - len(seen))))
        if seen[number]:
            self.repeated += 1
            return
        seen[number] = 1
        if key is not None:
            self.out_of_order += number < self._last.get((origin, key), -1)
            self._last[origin, key] = number

    def count_missing(self, produced: Mapping[str, int]) -> int:
        return sum(count - self._seen[origin].count(1, 0, count) for origin, count in produced.items())


class StorageTally(Tally):
    """Counts each offset of one installation once, so that `repeated` means stored twice."""

    def __init__(self) -> None:
        super().__init__()
        self._offsets: dict[int, int] = {}

    def record(self, message_id: MessageId, *, origin: str, key: str | None, number: int) -> None:
        if message_id.offset > self._offsets.get(message_id.segment_id, -1):
            self._offsets[message_id.segment_id] = message_id.offset
            super().record(message_id, origin=origin, key=key, number=number)
