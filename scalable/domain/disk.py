"""Decide how much of the database's disk is available for messages."""

from __future__ import annotations

from dataclasses import dataclass

MIN_MARGIN_BYTES = 64 * 1024 * 1024


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """A measurement of the database's volume.

    Deleting messages leaves reusable space inside PostgreSQL's files. Small batches are stored in the heap
    and large ones in the TOAST table, and neither can use the other's space.
    """

    free_bytes: int
    wal_bytes: int
    max_wal_bytes: int
    reusable_heap_bytes: int = 0
    reusable_toast_bytes: int = 0
    is_vacuuming: bool = False
    """Whether a vacuum is freeing pages. They count as reusable before inserts can find them."""

    @property
    def margin_bytes(self) -> int:
        """The space kept for acknowledgements, metadata, log files and appends in progress."""
        return max(MIN_MARGIN_BYTES, self.max_wal_bytes // 2)

    @property
    def spare_bytes(self) -> int:
        """The free space beyond the reserves. `max_wal_size` is a soft limit, so it counts twice."""
        return self.free_bytes - max(0, 2 * self.max_wal_bytes - self.wal_bytes) - self.margin_bytes

    @property
    def reclaim_bytes(self) -> int:
        """The bytes to delete so that producers can write another `margin_bytes` before they are rejected."""
        available = self.spare_bytes + self.reusable_heap_bytes + self.reusable_toast_bytes
        return max(0, self.margin_bytes - available) if self.available_bytes() else self.margin_bytes

    def available_bytes(self, *, heap: bool = True, toast: bool = True) -> int:
        """Return the space for appends that write to the heap, to the TOAST table or to both."""
        if self.spare_bytes < -self.margin_bytes * 3 // 4:  # Reusable space cannot hold the WAL.
            return 0
        # Inserts extend the table until the vacuum ends. Files do not shrink, so stop well before the limit
        # above, which would otherwise reject writes permanently.
        if self.is_vacuuming and self.spare_bytes < -self.margin_bytes // 4:
            return 0
        # A table may grow into half of the margin while the other has space. Otherwise, deleting large
        # messages would not make space for small ones.
        limits = [self.reusable_heap_bytes + self.reusable_toast_bytes]
        if heap:
            limits.append(self.reusable_heap_bytes + self.margin_bytes // 2)
        if toast:
            limits.append(self.reusable_toast_bytes + self.margin_bytes // 2)
        return max(0, self.spare_bytes + min(limits))
