"""Spread messages without a key over the active segments."""

from collections.abc import Sequence
from heapq import heapreplace

from scalable.client.producer.batches import BatchLimits


class KeylessRouter:
    """Gives each run of messages to the segment that has received the fewest keyless bytes.

    A run is at most one batch long. The segments therefore differ by at most one batch, whatever the timing.
    """

    def __init__(self, segment_starts: Sequence[int]) -> None:
        self._heap = [(0, start) for start in sorted(segment_starts)]
        self._run_messages = self._run_bytes = 0

    def choose_hash(self, size_bytes: int, limits: BatchLimits) -> int:
        """Count a message and return its routing hash."""
        if self._run_messages >= limits.max_records or self._run_bytes + size_bytes > limits.max_bytes:
            self.end_run()
        self._run_messages += 1
        self._run_bytes += size_bytes
        return self._heap[0][1]

    def end_run(self) -> None:
        total_bytes, start = self._heap[0]
        heapreplace(self._heap, (total_bytes + self._run_bytes, start))
        self._run_messages = self._run_bytes = 0
