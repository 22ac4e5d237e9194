"""Decide what a stream consumer's callbacks are told about one topic. Performs no I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial

from scalable.client.consumer.key_callbacks import KeyArea, KeyCallbacks, KeySet, Notice
from scalable.client.consumer.message import Message
from scalable.client.consumer.stream.owned_range import OwnedRange
from scalable.client.consumer.stream.receive_queue import RangeObserver, StreamReceiveQueue
from scalable.domain.keyspace import bucket_hash, key_hash
from scalable.domain.names import TopicName
from scalable.domain.ranges import merge_ranges, subtract_ranges
from scalable.domain.subscriptions.key_ranges import KeyRange
from scalable.domain.subscriptions.pending import MAX_KEY_HASH


class Announcer(RangeObserver):
    """Follows the receive queue's ranges, and works out which calls of the key callbacks are due.

    A range is *announced* from `on_assigned` until `on_revoked` has returned. The parts of a divided range
    inherit the announcement. Any other range is new, even if it has the same keys, because another consumer
    may have had the keys in between.
    """

    def __init__(
        self,
        topic: TopicName,
        queue: StreamReceiveQueue,
        callbacks: KeyCallbacks,
        *,
        is_member: Callable[[], bool],
        on_change: Callable[[], None],
    ) -> None:
        self._topic = topic
        self._queue = queue
        self._callbacks = callbacks
        self._is_member = is_member
        self._on_change = on_change

        self._announced: dict[OwnedRange, KeyArea] = {}
        self._unannounced: set[OwnedRange] = set()
        self._ended: list[KeyArea] = []
        """Keys that have left with all their messages finished. `on_revoked` is due for them."""
        self._lost: list[KeyArea] = []
        """Keys that have left with unfinished messages, which will be delivered again."""
        self._assignment: Notice | None = None
        """The call of `on_assigned` that has not returned yet."""

        queue.observer = self
        callbacks.sources.add(self)

    def close(self) -> None:
        self.revoke_all(is_lost=True)
        self._callbacks.sources.discard(self)

    # The queue's ranges

    def on_replaced(self, old: OwnedRange | None, new: Sequence[OwnedRange]) -> None:
        """Pass an announcement on to a range's parts, and revoke the keys that no part has.

        Those keys count as lost if any of them may have an unfinished message.
        """
        if old is None or old not in self._announced:
            self._unannounced -= {old}
            self._unannounced.update(new)
            return

        old_area = self._announced.pop(old)
        self._announced |= {part: _area_of(part) for part in new}

        kept_spans = merge_ranges(map(_span_of, new))
        for first, end in subtract_ranges([_span_of(old)], kept_spans):
            area = old_area._replace(key=KeyRange(old.segment_id, (first, end - 1)))
            key_ids = (key_id for _, key_id in old.ledger.unfinished(old.consumed))
            if any(key_id is None or first <= bucket_hash(key_id) < end for key_id in key_ids):
                self._lost.append(area)
            else:
                self._ended.append(area)

    def on_lost(self, owned: OwnedRange) -> None:
        if owned in self._announced:
            self._lost.append(self._announced.pop(owned))
            self._unannounced.add(owned)

    def on_all_lost(self) -> None:
        self._lost = self._lost + self._ended
        self._ended = []
        for owned in list(self._announced):
            self.on_lost(owned)

    def may_release(self, owned: OwnedRange) -> bool:
        return self._callbacks.on_revoked is None or owned not in self._announced

    def may_claim(self) -> bool:
        # `peek` would give back the claimed messages of a range that has ended and is no longer announced.
        return not any(map(self._has_ended, self._unannounced))

    def _has_ended(self, owned: OwnedRange) -> bool:
        """Return whether a range's keys leave because the application has received its last message.

        That does not apply under a worker, which takes messages long before it starts them, and needs no
        reminder to acknowledge them.
        """
        return owned.is_exhausted and self._callbacks.call_in_worker is None

    def _is_leaving(self, owned: OwnedRange) -> bool:
        return owned.is_releasing or owned.rewound or self._has_ended(owned) or self._callbacks.is_closing

    def _find_leaving(self) -> Iterator[KeyArea]:
        ranges = self._announced if self._callbacks.is_closing else self._queue.waits
        return (_area_of(owned) for owned in ranges if owned in self._announced and self._is_leaving(owned))

    def _find_arriving(self) -> Iterator[OwnedRange]:
        return (owned for owned in self._unannounced if not self._is_leaving(owned))

    # Messages

    def check(self) -> bool:
        """Ask for the callbacks that are due. Return whether a message may start."""
        is_due = (
            self._lost
            or self._ended
            or self._assignment
            or (self._queue.waits and any(self._find_leaving()))
            or (self._unannounced and any(self._find_arriving()))
        )

        # Without a lease, `next_notice` reports only lost keys.
        if is_due and (self._lost or self._is_member()):
            self._callbacks.due[self] = None
        return not (is_due or self._callbacks.is_closing)

    def is_assigned(self, message: Message) -> bool:
        """Return whether a message's key is announced. A pending message can outlast its key's range."""
        if message.key is None or self._queue.find(message) in self._announced:
            return True

        hash32 = key_hash(message.key)
        return any(area.has(hash32) for area in self._announced.values())

    def peek(self, limit: int) -> list[Message]:
        """Return nothing while a callback is due, and give back the claimed messages of revoked keys."""
        if not self.check():
            return []

        held = self._queue.held
        messages = self._queue.peek(limit)
        if not held.buffer or all(map(self.is_assigned, messages)):
            return messages

        revoked = [location for location, message in held.buffer.items() if not self.is_assigned(message)]
        held.give_back(revoked)
        return self._queue.peek(limit)

    # Notices

    def revoke_all(self, *, is_lost: bool) -> None:
        """Ask for the last `on_revoked` of a closing consumer. Without a lease, its keys count as lost."""
        self._assignment = None
        if is_lost or not self._is_member():
            self.on_all_lost()
        if self._lost or self._ended or self._announced:
            self._callbacks.due[self] = None

    def next_notice(self) -> Notice | None:
        """Return the next callback to run: an unfinished one, then lost, leaving and arriving keys."""
        if self._assignment:
            return self._assignment

        if self._lost:
            self._give_back_lost()
            return self._revoke(list(self._lost), is_lost=True)

        if not self._is_member():  # Only the leader can tell whether a flush is still safe.
            return None

        leaving_areas = [*self._ended, *self._find_leaving()]
        if leaving_areas:
            return self._revoke(leaving_areas, is_lost=False)

        arriving = {owned: _area_of(owned) for owned in self._find_arriving()}
        if arriving:
            self._unannounced.difference_update(arriving)
            self._announced |= arriving
            keys = KeySet(self._topic, arriving.values())
            self._assignment = Notice(self._callbacks.on_assigned, keys, self._confirm_assigned)
        return self._assignment

    def _give_back_lost(self) -> None:
        """Give back the held messages of the lost keys.

        The application discards its work on those keys, so it must not acknowledge their messages.
        """
        if self._callbacks.call_in_worker is not None:
            return

        locations = []
        for held in self._queue.held:
            for offset, key_id in held.key_ids.items():
                has_key = key_id <= MAX_KEY_HASH
                if has_key and any(area.has(key_id) for area in self._lost):
                    locations.append((held.segment_id, offset))
        self._queue.held.give_back(locations)

    def _revoke(self, areas: Sequence[KeyArea], *, is_lost: bool) -> Notice:
        keys = KeySet(self._topic, areas, is_lost=is_lost)
        return Notice(self._callbacks.on_revoked, keys, partial(self._confirm_revoked, areas))

    def _confirm_assigned(self) -> None:
        self._assignment = None
        self._on_change()

    def _confirm_revoked(self, areas: Sequence[KeyArea]) -> None:
        """Forget the keys for which `on_revoked` has returned, which lets their handovers finish.

        The keys are found by area, because their ranges can be divided, end or be lost during the callback.
        """

        def is_revoked(area: KeyArea) -> bool:
            return any(revoked_area.key.contains(area.key) for revoked_area in areas)

        self._ended = [area for area in self._ended if not is_revoked(area)]
        self._lost = [area for area in self._lost if not is_revoked(area)]

        revoked_ranges = [owned for owned, area in self._announced.items() if is_revoked(area)]
        for owned in revoked_ranges:
            del self._announced[owned]
            self._unannounced.add(owned)
            self._queue.review(owned)

        self._on_change()


def _area_of(owned: OwnedRange) -> KeyArea:
    return KeyArea(owned.key, owned.assigned.start, owned.assigned.end)


def _span_of(owned: OwnedRange) -> tuple[int, int]:
    first_hash, last_hash = owned.key.hashes
    return first_hash, last_hash + 1
