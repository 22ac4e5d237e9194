"""Check that every event is delivered exactly once and in order per key."""


class Audit:
    """Delivery counters for one run. Events are identified by their sequence numbers."""

    def __init__(self, events: int) -> None:
        self._seen = bytearray(events)
        self._last: dict[str, int] = {}
        self._disordered: set[str] = set()
        self.produced = 0
        self.consumed = 0
        self.duplicated = 0
        self.failures: list[str] = []

    def record_produced(self) -> None:
        self.produced += 1

    def record_consumed(self, key: str | None, number: int) -> None:
        self.consumed += 1
        if self._seen[number]:
            self.duplicated += 1
        self._seen[number] = 1
        if key is None:
            return
        if number < self._last.get(key, -1):
            self._disordered.add(key)
        self._last[key] = number

    @property
    def distinct(self) -> int:
        return self.consumed - self.duplicated

    @property
    def lost(self) -> int:
        return len(self._seen) - self.distinct

    @property
    def out_of_order(self) -> int:
        """The number of keys with at least one out-of-order delivery."""
        return len(self._disordered)
