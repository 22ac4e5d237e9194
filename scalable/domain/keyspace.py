"""Key hashing and ranges in a topic's 16-bit hash space."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise

import mmh3

from scalable.domain.errors import InvalidBoundaries, InvalidRange

KEYSPACE_SIZE = 65536
MAX_HASH = KEYSPACE_SIZE - 1
MAX_PARTS = 256
"""The maximum number of children or parents in one operation. Writes pause while an operation commits."""
_HEX_RANGE = re.compile(r"([0-9a-f]{4})-([0-9a-f]{4})")


@dataclass(frozen=True, slots=True, order=True)
class HashRange:
    """An inclusive range of hashes, ordered by (start, end). Raises InvalidRange outside 0..65535."""

    start: int
    end: int

    def __post_init__(self) -> None:
        if not 0 <= self.start <= MAX_HASH or not 0 <= self.end <= MAX_HASH:
            raise InvalidRange(start=self.start, end=self.end, problem="it is outside the hash space")
        if self.end < self.start:
            raise InvalidRange(start=self.start, end=self.end, problem="it ends before it starts")

    def __str__(self) -> str:
        return f"[{self.start:04x}, {self.end:04x}]"

    @property
    def size(self) -> int:
        """The number of hashes in the range."""
        return self.end - self.start + 1

    @property
    def hex(self) -> str:
        """The form used in segment names, such as `0000-7fff`."""
        return f"{self.start:04x}-{self.end:04x}"

    @classmethod
    def parse_hex(cls, text: str) -> HashRange:
        """Parse a string such as `0000-7fff`, or raise InvalidRange."""
        match = _HEX_RANGE.fullmatch(text)
        if match is None:
            raise InvalidRange(start=-1, end=-1, problem=f"{text!r} is not of the form 0000-ffff")
        return cls(int(match[1], 16), int(match[2], 16))

    def contains(self, hash16: int) -> bool:
        return self.start <= hash16 <= self.end

    def overlaps(self, other: HashRange) -> bool:
        return self.start <= other.end and other.start <= self.end

    def adjacent_to(self, other: HashRange) -> bool:
        """Return whether one range starts directly after the other. The hash space does not wrap around."""
        return self.end + 1 == other.start or other.end + 1 == self.start

    def union(self, other: HashRange) -> HashRange:
        """Join two ranges, or raise InvalidRange if they are not adjacent."""
        if not self.adjacent_to(other):
            raise InvalidRange(start=other.start, end=other.end, problem=f"it is not adjacent to {self}")
        return HashRange(min(self.start, other.start), max(self.end, other.end))

    def intersection(self, other: HashRange) -> HashRange | None:
        """Return the overlap of two ranges, or None if they are disjoint."""
        if not self.overlaps(other):
            return None
        return HashRange(max(self.start, other.start), min(self.end, other.end))

    def midpoint_split(self) -> tuple[HashRange, HashRange]:
        """Halve the range, or raise InvalidBoundaries for a single hash. The lower half gets an odd hash."""
        middle = self.start + (self.end - self.start) // 2
        low, high = self.split_at([middle + 1])
        return low, high

    def split_at(self, boundaries: Sequence[int]) -> tuple[HashRange, ...]:
        """Split the range so that each boundary starts a new part, or raise InvalidBoundaries."""
        problem = self._find_boundary_problem(boundaries)
        if problem:
            raise InvalidBoundaries(boundaries=list(boundaries), hash_range=self.hex, problem=problem)

        starts = [self.start, *boundaries]
        ends = [*(start - 1 for start in boundaries), self.end]
        return tuple(HashRange(start, end) for start, end in zip(starts, ends, strict=True))

    def _find_boundary_problem(self, boundaries: Sequence[int]) -> str | None:
        if not boundaries:
            return "at least one is needed"
        if any(after <= before for before, after in pairwise(boundaries)):
            return "they must be strictly ascending"
        if boundaries[0] <= self.start or boundaries[-1] > self.end:
            return f"each must lie within {self.start + 1}..{self.end}"
        return None

    def parts(self, count: int) -> tuple[HashRange, ...]:
        """Split the range into `count` equal parts. The last part takes the remainder."""
        width = self.size // count
        if width < 1:
            raise InvalidRange(start=self.start, end=self.end, problem=f"it is too small for {count} parts")
        if count == 1:
            return (self,)
        return self.split_at([self.start + part * width for part in range(1, count)])

    def part_index(self, hash16: int, count: int) -> int:
        """Return the bin of `hash16` in a histogram of this range with `count` equal bins."""
        return (hash16 - self.start) * count // self.size


FULL_RANGE = HashRange(0, MAX_HASH)


def covers_keyspace(ranges: Iterable[HashRange]) -> bool:
    """Return whether the sorted ranges cover the hash space without gaps or overlaps."""
    expected = 0
    for hash_range in ranges:
        if hash_range.start != expected:
            return False
        expected = hash_range.end + 1
    return expected == KEYSPACE_SIZE


def key_hash(key: str) -> int:
    """Return the unsigned Murmur3_32 hash (seed 0) of the key's UTF-8 encoding."""
    return encoded_key_hash(key.encode())


encoded_key_hash = mmh3.mmh3_32_uintdigest
"""Hash a key that is already UTF-8 encoded. A wrapper function would cost more than the hash."""


def segment_hash(hash32: int) -> int:
    """Return the high 16 bits of a key hash, which select the segment."""
    return hash32 >> 16


def bucket_hash(hash32: int) -> int:
    """Return the low 16 bits of a key hash, which select the entry bucket within the segment."""
    return hash32 & 0xFFFF
