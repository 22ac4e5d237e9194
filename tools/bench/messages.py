"""Messages that carry a stamp, so that a scenario can verify and time their delivery."""

import os
import random
import struct
from collections.abc import Iterable, Sequence
from functools import cache

KEYS = [f"key-{number}" for number in range(10_007)]
STAMP = struct.Struct(">HHId")
"""The start of each value: producer, index of the key, message number and send time."""

NOISE_BYTES = 16 * 2**20
"""The rest of a value is a slice of this many random bytes. That is cheap, and no batch can be compressed."""

Pair = tuple[str, bytes]


class DeliveryError(Exception):
    """Messages were lost, duplicated or reordered, so the measurement is invalid."""


@cache
def _noise() -> bytes:
    return os.urandom(NOISE_BYTES)


class MessageSource:
    """Creates the consecutively numbered messages of one producer."""

    def __init__(self, *, producer: int = 0, size_bytes: int = 100) -> None:
        self.count = 0
        self._producer = producer
        self._noise = _noise()
        self._padding_bytes = size_bytes - STAMP.size
        self._position = random.randrange(NOISE_BYTES)

    def one(self, key_index: int, sent_at: float = 0) -> Pair:
        self.count += 1
        start = (self._position + self._padding_bytes) % (NOISE_BYTES - self._padding_bytes)
        self._position = start

        stamp = STAMP.pack(self._producer, key_index, self.count - 1, sent_at)
        return KEYS[key_index], stamp + self._noise[start : start + self._padding_bytes]

    def take(self, count: int, sent_at: float = 0) -> list[Pair]:
        """Return the next messages, cycling through the keys."""
        return [self.one(self.count % len(KEYS), sent_at) for _ in range(count)]


def verify(values: Iterable[bytes], sent: Sequence[int], *, ordered: bool = True) -> None:
    """Check that every message arrived exactly once and, if `ordered`, in order per producer and key.

    Args:
        values: The received values, or only their stamps.
        sent: The number of messages that each producer sent.
    """
    received_numbers: list[list[int]] = [[] for _ in sent]
    latest_number_by_key: list[dict[int, int]] = [{} for _ in sent]

    for producer, key, number, _ in map(STAMP.unpack_from, values):
        if ordered and number < latest_number_by_key[producer].get(key, 0):
            raise DeliveryError(f"Message {number} of producer {producer} arrived out of order.")
        latest_number_by_key[producer][key] = number
        received_numbers[producer].append(number)

    for count, numbers in zip(sent, received_numbers, strict=True):
        if sorted(numbers) != list(range(count)):
            unique_count = len(set(numbers))
            lost = count - unique_count
            duplicated = len(numbers) - unique_count
            raise DeliveryError(f"{lost} lost and {duplicated} duplicated of {count} messages.")
