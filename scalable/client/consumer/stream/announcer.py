"""Decide what a stream consumer's callbacks are told about one topic. Performs no I/O.

The application can register `on_assigned` and `on_revoked` to load and save state per message key.
`Announcer` derives those calls from the changes to the consumer's key ranges, and `KeyCallbacks` makes the
calls. See docs/design/ordered-delivery.md#callbacks.

* An *area* (`KeyArea`) describes the message keys of one key range by their hashes.
* A *notice* is a call that is due. It stays due until the callback returns and the notice is confirmed.
* A message is *unfinished* if the application has received it, but has not acknowledged it.
* Keys are *lost* if their unfinished messages will be delivered again, so the application must discard its
  results. Keys that are only *leaving* give the application the chance to save its results first.
* A *held* message is with this consumer, although its key range has passed it and may be gone. A *claimed*
  message is a held one that came from the leader instead of a range. To *give back* a held message leaves it
  on the server for the key's owner.
* `is_member` tells whether the consumer has a *lease*, the leader's promise that it has not been evicted.

Example: a range is assigned, divided into two parts, and one part is handed over. The application gets
`on_assigned` for the whole range, nothing for the division, and `on_revoked` for that one part.
"""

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
        """The ranges that are not announced: new ones, and those whose keys were revoked or lost."""
        self._ended: list[KeyArea] = []
        """Keys that have left with all their messages finished. `on_revoked` is due for them."""
        self._lost: list[KeyArea] = []
        """Keys that have left with unfinished messages, which will be delivered again."""
        self._assigned_notice: Notice | None = None
        """The call of `on_assigned` that has not returned yet."""

        queue.observer = self
        callbacks.sources.add(self)

    def close(self) -> None:
        self.revoke_all(is_lost=True)
        self._callbacks.sources.discard(self)

    # The queue's ranges

    def on_replaced(self, old: OwnedRange | None, new: Sequence[OwnedRange]) -> None:
        """Follow a range that was added (no `old`), removed (no `new`) or divided into the `new` parts.

        The parts of an announced range stay announced, without a callback. Keys of `old` that no part has
        must be revoked. They count as lost if any of them may have an unfinished message.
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
            unfinished_key_ids = (key_id for _, key_id in old.ledger.unfinished(old.consumed))
            # A message whose key id is unknown (None) could belong to this area.
            if any(key_id is None or first <= bucket_hash(key_id) < end for key_id in unfinished_key_ids):
                self._lost.append(area)
            else:
                self._ended.append(area)

    def on_lost(self, owned: OwnedRange) -> None:
        if owned in self._announced:
            self._lost.append(self._announced.pop(owned))
            self._unannounced.add(owned)

    def on_all_lost(self) -> None:
        """Count all announced keys as lost, and also the ended ones, whose held messages are lost too."""
        self._lost = self._lost + self._ended
        self._ended = []
        for owned in list(self._announced):
            self.on_lost(owned)

    def may_release(self, owned: OwnedRange) -> bool:
        """Delay a range's handover until `on_revoked` has returned for its keys."""
        return self._callbacks.on_revoked is None or owned not in self._announced

    def may_claim(self) -> bool:
        # `peek` would give back the claimed messages of a range that has ended and is no longer announced.
        return not any(map(self._has_ended, self._unannounced))

    def _has_ended(self, owned: OwnedRange) -> bool:
        """Return whether a range is leaving because the application has received its last message.

        A range of a sealed segment ends that way, and `on_revoked` then reminds the application to
        acknowledge. Under a worker, the result is always False. A worker takes messages long before it starts
        them, and acknowledges them without a reminder.
        """
        return owned.is_exhausted and self._callbacks.call_in_worker is None

    def _is_leaving(self, owned: OwnedRange) -> bool:
        return owned.is_releasing or owned.rewound or self._has_ended(owned) or self._callbacks.is_closing

    def _find_leaving(self) -> Iterator[KeyArea]:
        """Yield the areas of the announced ranges for which `on_revoked` is due."""
        # `queue.waits` has every range that is being handed over or has ended, which saves scanning all
        # ranges for each message. A rewound range is no longer announced, because of `on_lost`.
        ranges = self._announced if self._callbacks.is_closing else self._queue.waits
        return (_area_of(owned) for owned in ranges if owned in self._announced and self._is_leaving(owned))

    def _find_arriving(self) -> Iterator[OwnedRange]:
        return (owned for owned in self._unannounced if not self._is_leaving(owned))

    # Messages

    def check(self) -> bool:
        """Return whether the application may start a message: no callback is due, and it is not closing.

        If a callback is due, also add this announcer to `KeyCallbacks.due`, so that the consumer makes the
        call before it delivers again.
        """
        is_due = (
            self._lost
            or self._ended
            or self._assigned_notice
            or (self._queue.waits and any(self._find_leaving()))
            or (self._unannounced and any(self._find_arriving()))
        )

        # Without a lease, `next_notice` reports only lost keys. The other calls wait for the next lease.
        if is_due and (self._lost or self._is_member()):
            self._callbacks.due[self] = None
        return not (is_due or self._callbacks.is_closing)

    def is_assigned(self, message: Message) -> bool:
        """Return whether a message has no key, or a key that is announced."""
        if message.key is None or self._queue.find(message) in self._announced:
            return True

        # A held message is not in an owned range. Its key can still belong to an announced range, such as a
        # range of a child segment.
        hash32 = key_hash(message.key)
        return any(area.has(hash32) for area in self._announced.values())

    def peek(self, limit: int) -> list[Message]:
        """Return up to `limit` messages that the application may receive next, and leave them in the queue.

        The result is empty while a callback is due, because the callback must run first. `check` schedules
        it.

        The application must not get a message of a key that it was told has left. Only claimed messages can
        have such keys, so this method gives those messages back to the server before it returns others.
        """
        if not self.check():
            return []

        held = self._queue.held
        messages = self._queue.peek(limit)
        # `held.buffer` has the claimed messages. While there are any, the queue offers no others.
        if not held.buffer or all(map(self.is_assigned, messages)):
            return messages

        revoked = [location for location, message in held.buffer.items() if not self.is_assigned(message)]
        held.give_back(revoked)
        return self._queue.peek(limit)

    # Notices

    def revoke_all(self, *, is_lost: bool) -> None:
        """Ask for the last `on_revoked` of a closing consumer. Without a lease, its keys count as lost."""
        self._assigned_notice = None
        if is_lost or not self._is_member():
            self.on_all_lost()
        if self._lost or self._ended or self._announced:
            self._callbacks.due[self] = None

    def next_notice(self) -> Notice | None:
        """Return the next call to make, or None if no call is due.

        A call of `on_assigned` that has not returned is repeated first. Then come `on_revoked` for lost keys,
        `on_revoked` for leaving keys, and `on_assigned` for new ranges.
        """
        if self._assigned_notice:
            return self._assigned_notice

        if self._lost:
            self._give_back_lost()
            return self._revoke(list(self._lost), is_lost=True)

        # Without a lease, the keys may have moved already, so the application must not save its state.
        if not self._is_member():
            return None

        leaving_areas = [*self._ended, *self._find_leaving()]
        if leaving_areas:
            return self._revoke(leaving_areas, is_lost=False)

        arriving = {owned: _area_of(owned) for owned in self._find_arriving()}
        if arriving:
            self._unannounced.difference_update(arriving)
            self._announced |= arriving
            keys = KeySet(self._topic, arriving.values())
            self._assigned_notice = Notice(self._callbacks.on_assigned, keys, self._confirm_assigned)
        return self._assigned_notice

    def _give_back_lost(self) -> None:
        """Give back the held messages of the lost keys.

        The application discards its work on those keys, so it must not acknowledge their messages.
        """
        # A worker may still be running these messages. It gives back the others itself.
        if self._callbacks.call_in_worker is not None:
            return

        locations = []
        for held in self._queue.held:
            for offset, key_id in held.key_ids.items():
                # A message without a key has a larger key id, and belongs to no area.
                has_key = key_id <= MAX_KEY_HASH
                if has_key and any(area.has(key_id) for area in self._lost):
                    locations.append((held.segment_id, offset))
        self._queue.held.give_back(locations)

    def _revoke(self, areas: Sequence[KeyArea], *, is_lost: bool) -> Notice:
        keys = KeySet(self._topic, areas, is_lost=is_lost)
        return Notice(self._callbacks.on_revoked, keys, partial(self._confirm_revoked, areas))

    def _confirm_assigned(self) -> None:
        self._assigned_notice = None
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
            # If its handover is cancelled, the range is announced again.
            self._unannounced.add(owned)
            self._queue.review(owned)

        self._on_change()


def _area_of(owned: OwnedRange) -> KeyArea:
    return KeyArea(owned.key, owned.assigned.start, owned.assigned.end)


def _span_of(owned: OwnedRange) -> tuple[int, int]:
    """Return a range's hashes as [first, end), the form that `subtract_ranges` needs."""
    first_hash, last_hash = owned.key.hashes
    return first_hash, last_hash + 1
