"""Run a stream's messages in the order of each key. See docs/design/ordered-delivery.md#workers.

A stream consumer yields one sequence of messages, but a worker runs many handlers at once. The dispatcher
therefore sorts the messages into a queue per key, and starts the first one of any key that is not running. A
failed message does not wait here for its retry. It is *given back* with the rest of its key's queue: the
messages become pending on the server, where they cost the worker no memory and survive its end.

Terms:

* A *pending* message is an unfinished message that the server tracks individually, because the consumer has
  read past it. The owner of its key *claims* the message to receive it. To *set aside* is to make pending.
* A *handover* moves keys to another consumer. The keys are *revoked* once `on_revoked` has been told so.
* A message is *unfinished* while this consumer still has to acknowledge it. It is *lost* if the consumer can
  no longer do so, for example after a seek. It is *recalled* if it must not start here: it is lost, finished
  or part of a handover.
* The *lease* is the time for which the consumer can be sure that its keys have not moved.
* A *slot* is the right to run one handler. A *lane* is a queue of keys that wait for a slot (lanes.py).

Invariants:

* A key has at most one running handler, which has its oldest unfinished message.
* Each message is acknowledged individually, after its handler has succeeded or its dead letter is stored. If
  the handler has acknowledged it in a transaction, that is left to the commit.
* A seek, a skip or a handover can take a queued message away at any time, and the lease can end.
  `_may_start` therefore checks again just before the handler is called.

Example: the key "alice" has offsets 0 and 3, and "bob" has 1 and 4.

1. 0 and 1 start. 3 and 4 are queued behind them.
2. 0 fails. `_retry_later` records the attempt and gives back 0 and 3. The dispatcher forgets alice, and the
   consumer sets her later messages aside. 1 and 4 are not affected.
3. A second later, alice's owner claims 0 alone. `_schedule` finds the attempt, and uses the lane for retries.
4. 0 succeeds. 3 is claimed next, and runs in the lane of the keys that catch up.

A *suspect* is a message that a crashed process may have been running. If the worker has `max_deliveries`, it
stores a suspect's start before it calls the handler. One that has a start but no outcome then runs alone, so
that another crash can be counted against it.
"""

import asyncio
from collections.abc import Collection, Hashable
from dataclasses import dataclass
from enum import Enum, auto
from time import monotonic
from typing import Any

from scalable.client.cancellation import run_all
from scalable.client.connection import logger, race, requested_delay_seconds
from scalable.client.consumer.base import LastAttempt
from scalable.client.consumer.message import Message
from scalable.client.consumer.queue.consumer import NegativeAckBackoff
from scalable.client.consumer.stream.receive_queue import StreamReceiveQueue
from scalable.client.errors import DeserializationError
from scalable.client.serializers import deserialize
from scalable.client.worker.dead_letters import DeadLetters
from scalable.client.worker.dispatch import BaseDispatcher, StreamConsumers, needs_operator
from scalable.client.worker.handler import Failure, Handler, describe, identify, report_failure
from scalable.client.worker.lanes import Lane, Lanes
from scalable.client.worker.running_keys import RunningKeys
from scalable.client.worker.waiting import Budget, Entry, KeyQueue
from scalable.domain.errors import DeadLetterFailed
from scalable.domain.keyspace import key_hash

REVIEW_SECONDS = 0.2
"""How often the queued messages are checked for a seek or a handover."""
REVIEWED_KEYS_PER_SECOND = 20_000
"""With very many keys, the checks become less frequent, so that they keep to this rate."""
SLOW_KEY_SECONDS = 1.0
"""A key whose messages start within this time is never paused. Waiting is cheaper than setting more aside."""
SATURATED_SECONDS = 5.0
"""When every handler has run this long, idle workers take over the other keys."""
CRASHED = Failure("The worker's process ended while the handler ran")
_NO_ATTEMPT = LastAttempt()


class _State(Enum):
    WAITING = auto()
    """The key waits in a lane, in `_postponed` or as `_next_alone`."""
    RUNNING = auto()
    """A handler has a message, which has left the queue."""
    DEAD_LETTERING = auto()
    """The queue's first message is being published. That takes no handler, so the budget must bound it."""


@dataclass(eq=False, slots=True)
class _Key:
    """A message key of which the worker has a queued or running message."""

    name: Hashable
    """The topic's name and the key's hash. A message without a key uses its id, and so runs unordered."""
    queue: KeyQueue
    lane: Lane[_Key]
    state: _State = _State.WAITING
    retry: LastAttempt | None = None
    """The last attempt at the key's oldest message, or None if it has had none."""
    is_suspect: bool = False
    """Whether the key's oldest message is a suspect, whose start must be stored before its handler runs."""


class OrderedDispatcher(BaseDispatcher[StreamConsumers]):
    """Handles each key's messages one at a time, and gives a failed one back to the server until it is due.

    Only `run` starts handlers, and a queued message has no task. It can thus be left to another worker at
    any time.
    """

    def __init__(
        self, consumer: StreamConsumers, handler: Handler, concurrency: int, dead_letters: DeadLetters | None
    ) -> None:
        super().__init__(consumer, handler, concurrency)
        self._dead_letters = dead_letters
        self._control.poll_timer.watch_handlers = handler.watch_calls

        self._budget = Budget()
        self._keys: dict[Hashable, _Key] = {}
        self._last_received: _Key | None = None
        """The key whose queue got the last received message."""

        self._lanes = Lanes[_Key](concurrency)
        self._paused_claims: set[StreamReceiveQueue] = set()
        """The receive queues that claim no more pending messages, because claimed ones wait for a handler."""
        self._postponed: dict[_Key, None] = {}
        """The keys that wait until their stream's lease is renewed, or its callback or pause ends."""

        self._is_calling_back = False
        """Whether a task is running `on_assigned` or `on_revoked`."""
        callbacks = self._control.callbacks
        self._running_keys = RunningKeys(callbacks, handler) if callbacks else None

        self._used_slots = 0
        """How many slots are in use."""
        self._running_entries: dict[_Key, Entry] = {}
        """The message that each running key has taken from its queue."""
        self._next_alone: _Key | None = None
        """The key of a suspect that must run alone, while it waits for the running handlers to end."""
        self._runs_alone = False
        """Whether such a suspect is running now."""
        self._last_started_at = 0.0

    async def run(self) -> None:
        await race(self._dispatch(), self._follow_consumer(), self._review())

    async def hand_over(self, stuck: Collection[Hashable], delay_seconds: float) -> None:
        """Store an attempt for each message that the stopping worker had started, due in `delay_seconds`.

        No worker starts the message's key before then. The attempt counts as a failure only if the message's
        identity is in `stuck`.
        """
        due_at = monotonic() + delay_seconds

        writes = []
        for key, entry in self._running_entries.items():
            attempt = key.retry or _NO_ATTEMPT
            if identify(entry.message) in stuck:
                attempt = LastAttempt("stuck", attempt.failures + 1, self._handler.overdue.reason, due_at)
            else:
                attempt = attempt._replace(state="waiting", due_at=due_at)
            writes.append(_store_attempt(entry, attempt))
        await run_all(writes)

    async def close(self) -> None:
        if self._dead_letters is not None:
            await self._dead_letters.close()

    async def _dispatch(self) -> None:
        """Receive and start messages while a handler is free. The rest stay in the consumer's buffer."""
        while self._error is None:
            self._changed.clear()
            while self._has_free_slot and self._control.failure is None:
                # Each round receives at most one message and starts at most one. The loop ends if neither is
                # possible.
                has_received = self._receive()
                if has_received and self._should_look_further():
                    continue

                key = self._choose()
                if key is not None:
                    self._start(key)
                elif not has_received:
                    break

            # Claim more pending messages only when none of the claimed ones waits for a handler.
            while self._paused_claims and not self._lanes.catching_up.ready:
                self._paused_claims.pop().set_claims_paused(False)

            if self._control.has_due_callbacks() and not self._is_calling_back:
                self._is_calling_back = True
                self._spawn(self._call_back)

            await self._wait_for_change()
        raise self._error

    async def _call_back(self) -> None:
        """Run `on_assigned` or `on_revoked`, and then let the keys start that waited for it."""
        assert self._control.callbacks is not None
        await self._control.callbacks.run()
        self._is_calling_back = False
        self._resume_postponed()
        self._changed.set()

    def _resume_postponed(self) -> None:
        """Put the postponed keys back in their lanes, if their consumer may start messages again."""
        startable_keys = [key for key in self._postponed if key.queue.entries[0].stream.may_start()]
        for key in startable_keys:
            del self._postponed[key]
            key.lane.ready[key] = None

    @property
    def _has_free_slot(self) -> bool:
        # A suspect that must run alone leaves only one slot, already while it waits for the others to end.
        is_exclusive = self._runs_alone or self._next_alone is not None
        slots = 1 if is_exclusive else self._concurrency
        return self._used_slots < slots

    async def _follow_consumer(self) -> None:
        """Wake `_dispatch` whenever the consumer changes, for example because messages have arrived."""
        while True:
            await self._control.wait_for_change()
            self._changed.set()

    async def _review(self) -> None:
        """Check regularly for what no event announces, such as queued messages that were recalled.

        If all slots are in use and no handler has started for a while, report the worker as saturated. The
        topic's leader then moves keys to idle workers.
        """
        while True:
            interval_seconds = max(REVIEW_SECONDS, len(self._keys) / REVIEWED_KEYS_PER_SECOND)
            await asyncio.sleep(interval_seconds)

            for key in list(self._keys.values()):
                self._drop_recalled(key)
            self._resume_postponed()
            self._budget.resume_segments()

            has_no_recent_start = monotonic() >= self._last_started_at + SATURATED_SECONDS
            self._control.poll_timer.set_saturated(has_no_recent_start and not self._has_free_slot)
            self._changed.set()
            if self._dead_letters is not None:
                await self._dead_letters.close_idle()

    # Queued messages

    def _receive(self) -> bool:
        """Move one prefetched message to its key's queue. Return whether that was possible."""
        if not self._make_room():
            return False
        messages = self._control.peek(1)
        if not messages:
            return False

        self._control.take(messages, 1)
        message = messages[0]
        entry = Entry.of(message, self._control.find_stream(message))

        # Keys with the same hash share a queue, because the server cannot tell them apart.
        key_id = message.message_id if message.key is None else key_hash(message.key)
        name = message.topic.name, key_id
        key = self._keys.get(name)
        if key is not None:
            key.queue.add(entry)
        else:
            key = self._keys[name] = _Key(name, KeyQueue(self._budget), self._lanes.new)
            key.queue.add(entry)
            self._schedule(key)
        self._last_received = key
        return True

    def _should_look_further(self) -> bool:
        """Return whether to receive another message before choosing a key to start.

        The consumer yields claimed messages before new ones. If each claimed message started at once, the
        lane of new messages would stay empty and never get its share. So the search goes on until that lane
        has a key.
        """
        key = self._last_received
        if self._lanes.new.ready or key is None or not key.queue.entries:
            return False

        # Stop at a new message of a key that catches up, or that key's whole backlog would be read.
        last_entry = key.queue.entries[-1]
        return key.lane is not self._lanes.catching_up or last_entry.is_claimed

    def _make_room(self) -> bool:
        """Return whether another message may be received, after pausing the last received key if necessary.

        A key is paused when its queue crowds out the other keys. But while the key's messages start quickly,
        the dispatcher stops receiving and waits for them instead.
        """
        key = self._last_received
        if key is None or not key.queue.needs_pause:
            return True

        if self._drop_recalled(key):
            # The key's queue has become shorter, so check again whether it needs a pause.
            return self._make_room()

        # A key whose oldest message has been attempted before counts as slow at once.
        slow_at = key.queue.entries[0].received_at + SLOW_KEY_SECONDS
        if key.retry is None and monotonic() < slow_at:
            return False

        key.queue.pause(self._list_running_messages(key))
        return True

    def _list_running_messages(self, key: _Key) -> list[Message]:
        """Return the message that the key's handler has, as a list of at most one."""
        return [self._running_entries[key].message] if key in self._running_entries else []

    def _drop_recalled(self, key: _Key) -> bool:
        """If a key's first queued message is recalled, remove the recalled messages and return True.

        The caller must then not start the key: it is running, has been scheduled again or is forgotten.
        """
        entries = key.queue.entries
        if key.state is _State.DEAD_LETTERING or not entries or not _is_recalled(entries[0]):
            return False

        # Lost and finished messages are just dropped. If the next one is recalled too, the reason is a
        # handover, and the key's next owner must get the rest of the queue.
        while entries and not _is_unfinished(entries[0]):
            key.queue.pop()
        if entries and _is_recalled(entries[0]):
            self._give_back(key)

        if key.state is _State.WAITING:
            self._unschedule(key)
            self._schedule(key)
        return True

    def _give_back(self, key: _Key) -> None:
        """Make a key's queued messages pending on the server, for whoever claims the key next.

        If the key has a running message, this worker keeps that message and holds the key until it ends.
        """
        stream = key.queue.entries[0].stream
        running_messages = self._list_running_messages(key)
        queued_messages = [key.queue.pop().message for _ in range(len(key.queue.entries))]
        stream.queue.give_back([*running_messages, *queued_messages], keep=len(running_messages))

    # Scheduling

    def _schedule(self, key: _Key) -> None:
        """Put a key in the lane that fits its oldest message, or forget the key if it has none."""
        key.state = _State.WAITING
        key.retry = None
        if not key.queue.entries:
            del self._keys[key.name]
            return

        entry = key.queue.entries[0]
        is_suspect, last_attempt = entry.stream.queue.take_history(entry.message)
        # Crashes count only towards `max_deliveries`, so without dead letters nothing is a suspect.
        key.is_suspect = is_suspect and self._dead_letters is not None

        if last_attempt is not None:
            # An attempt that is still recorded as running ended with its process.
            error = CRASHED.reason if last_attempt.state == "running" else last_attempt.error
            key.retry = LastAttempt(last_attempt.state, last_attempt.failures, error)
            key.lane = self._lanes.retries
        elif entry.is_claimed:
            key.lane = self._lanes.catching_up
            # Claim no more until this message has a handler. `_dispatch` resumes the claims.
            if entry.stream.queue not in self._paused_claims:
                self._paused_claims.add(entry.stream.queue)
                entry.stream.queue.set_claims_paused(True)
        else:
            key.lane = self._lanes.new
        key.lane.ready[key] = None

    def _unschedule(self, key: _Key) -> None:
        """Remove a waiting key from whichever place it waits in."""
        if self._next_alone is key:
            self._next_alone = None
        self._postponed.pop(key, None)
        key.lane.ready.pop(key, None)

    def _choose(self) -> _Key | None:
        """Return the next key to start. A suspect that has waited to run alone comes first."""
        self._lanes.charge(monotonic())
        if key := self._next_alone:
            self._next_alone = None
            return key
        return self._lanes.pop()

    def _start(self, key: _Key) -> None:
        """Take a slot for a key's oldest message, and start the task that calls the handler.

        Nothing starts if the message is recalled, has no attempts left, or must first wait for the end of
        its subscription's pause or to run alone.
        """
        if self._drop_recalled(key):
            return
        if key.queue.entries[0].stream.queue.is_subscription_paused:
            self._postponed[key] = None
            return
        if self._give_up_if_exhausted(key):
            return

        # A process ended while this message ran, perhaps among others. Running the message alone shows
        # whether it was the cause.
        has_crashed = key.retry is not None and key.retry.state == "running"
        if key.is_suspect and has_crashed:
            if self._used_slots:
                self._next_alone = key
                return
            self._runs_alone = True

        key.state = _State.RUNNING
        self._last_started_at = monotonic()
        self._used_slots += 1
        key.lane.running += 1

        entry = key.queue.pop()
        self._running_entries[key] = entry
        self._spawn(self._attempt, key, entry)

    # Attempts

    async def _attempt(self, key: _Key, entry: Entry) -> None:
        """Run a message in the slot that `_start` has taken, or put it back if it may not start now."""
        lane = key.lane  # The key may have moved to another lane by the end.
        last_attempt = key.retry or _NO_ATTEMPT

        is_start_stored = True
        if key.is_suspect:
            # Count a crash in advance, but only if no other message can be its cause.
            failures = last_attempt.failures + 1 if self._runs_alone else last_attempt.failures
            start = LastAttempt("running", failures, last_attempt.error)
            is_start_stored = await _store_attempt(entry, start)

        # Check `_may_start` only now, because the lease can end or the key can move after `_start`: during
        # the write above, or while another handler blocks the event loop.
        if not is_start_stored:
            self._put_back(key, entry)
            self._retry_later(key, last_attempt)
        elif not _may_start(entry):
            self._put_back(key, entry)
            key.state = _State.WAITING
            self._postponed[key] = None
            if key.is_suspect:  # Undo the stored start, so that the next owner does not count a crash.
                entry.stream.queue.record_attempt(entry.message, last_attempt)
        else:
            await self._handle(key, entry)

        # If a suspect ran alone, it was this message, because no other slot was in use.
        self._runs_alone = False
        self._used_slots -= 1
        self._lanes.charge(monotonic())
        lane.running -= 1
        self._changed.set()

    def _put_back(self, key: _Key, entry: Entry) -> None:
        """Return a message whose handler has not started to the front of its key's queue."""
        del self._running_entries[key]
        key.queue.add(entry, first=True)

    async def _handle(self, key: _Key, entry: Entry) -> None:
        """Call the handler, and then acknowledge the message, give it back or dead-letter it."""
        if self._running_keys:
            self._running_keys.add(entry.message)

        try:
            failure = await self._call(entry.message)
        except asyncio.CancelledError:
            raise
        except BaseException:
            # An error such as a panic in an extension ends the worker. `hand_over` then stores this attempt.
            key.retry = _plan_retry(key.retry, CRASHED)
            raise

        if self._running_keys:
            await self._running_keys.remove(entry.message)
        if key.lane is self._lanes.retries:
            self._lanes.on_retry_ended(has_failed=failure is not None)

        # This is set if the handler acknowledged the message in a transaction, and the message is still
        # unfinished: the transaction has aborted, is open, or has an unknown outcome.
        transaction = await entry.stream.end_handler(entry.message)
        del self._running_entries[key]

        if failure is None:
            if transaction is None:
                self._finish(key, entry.message)
                return
            if transaction.failure is None:
                self._leave_to_transaction(key, entry)
                return
            # The handler has returned, but its transaction has failed. That fails the attempt too.
            failure = report_failure(entry.message, transaction.failure)

        is_in_doubt = transaction is not None and transaction.state != "ABORTED"
        self._on_failure(key, entry, failure, is_in_doubt=is_in_doubt)

    def _on_failure(self, key: _Key, entry: Entry, failure: Failure, *, is_in_doubt: bool) -> None:
        """Count a failed attempt, and then give the message back or dead-letter it.

        `is_in_doubt` means that the handler's transaction may have committed, or still can. Only the next
        delivery then proves the failure, so the message is not dead-lettered yet.
        """
        retry = _plan_retry(key.retry, failure)
        key.retry = retry
        key.queue.add(entry, first=True)

        if not is_in_doubt and self._give_up_if_exhausted(key):
            return
        self._retry_later(key, retry)

    async def _call(self, message: Message) -> Failure | None:
        """Decode the message and call the handler. Return why either failed, or None after a success."""
        try:
            decoded = deserialize(message, self._control.serializer)
        except DeserializationError as error:
            return report_failure(message, error.__cause__ or error)
        return await self._handler.call(decoded)

    def _leave_to_transaction(self, key: _Key, entry: Entry) -> None:
        """Give back a message whose handler acknowledged it in a transaction that is still undecided.

        The key waits on the server for the outcome. After an abort, the key continues with this message.
        """
        key.queue.add(entry, first=True)
        last_attempt = key.retry or _NO_ATTEMPT
        self._retry_later(key, last_attempt._replace(state="waiting"))

    def _retry_later(self, key: _Key, retry: LastAttempt) -> None:
        """Store `retry` as the attempt at the first queued message, and give the key's whole queue back.

        The key's owner claims the message again when `retry` is due. If the message is no longer unfinished,
        only drop it, and continue with the key's next message.
        """
        entry = key.queue.entries[0]
        if _is_unfinished(entry):
            entry.stream.queue.record_attempt(entry.message, retry)
            self._give_back(key)
        else:
            key.queue.pop()
        self._schedule(key)

    def _finish(self, key: _Key, message: Any) -> None:
        """Acknowledge a message that has left the queue, and schedule the key's next one."""
        self._consumer.acknowledge_individually(message)
        self._schedule(key)

    def _give_up_if_exhausted(self, key: _Key) -> bool:
        """Start to dead-letter the first queued message if it has no attempts left. Return whether it did."""
        dead_letters = self._dead_letters
        retry = key.retry
        if dead_letters is None or retry is None or retry.failures < dead_letters.max_deliveries:
            return False

        if not _is_unfinished(key.queue.entries[0]):
            return False

        key.state = _State.DEAD_LETTERING
        self._spawn(self._dead_letter, key, dead_letters, retry)
        return True

    async def _dead_letter(self, key: _Key, dead_letters: DeadLetters, retry: LastAttempt) -> None:
        """Publish the key's first queued message as a dead letter. If that fails, the key tries later."""
        message = key.queue.entries[0].message
        try:
            await dead_letters.publish(message, retry.error)
        except DeadLetterFailed as error:
            if dead_letters.refusal_filter.admit((message.topic, type(error.__cause__))):
                logger.error("Could not dead-letter %s: %s", describe(message), error)
            if needs_operator(error):
                self._error = error

            # The message keeps its error, and has no attempts left when it comes back, so `_start` only
            # repeats the publication. A requested delay of 0 means that the server asked for none: use the
            # backoff.
            cause = error.__cause__
            delay_seconds = requested_delay_seconds(cause) if isinstance(cause, Exception) else None
            self._retry_later(key, _plan_retry(retry, Failure(retry.error, delay_seconds or None)))
        else:  # Acknowledge last, so that a crash can duplicate the message but never lose it.
            self._finish(key, key.queue.pop().message)
        self._changed.set()


def _is_unfinished(entry: Entry) -> bool:
    return entry.stream.queue.is_unfinished(entry.message)


def _may_start(entry: Entry) -> bool:
    """Return whether a message's handler may be called now.

    The consumer must have its lease and no due callback, and must not be paused. The message must be
    unfinished, and its key not revoked.
    """
    return entry.stream.may_start() and _is_unfinished(entry) and not entry.stream.is_revoked(entry.message)


def _is_recalled(entry: Entry) -> bool:
    return entry.stream.queue.is_recalled(entry.message) or entry.stream.is_revoked(entry.message)


async def _store_attempt(entry: Entry, attempt: LastAttempt) -> bool:
    """Wait until the server has stored an attempt. Return False if the message is lost first."""
    entry.stream.queue.record_attempt(entry.message, attempt)
    return await entry.stream.flush() and _is_unfinished(entry)


def _plan_retry(previous: LastAttempt | None, failure: Failure) -> LastAttempt:
    """Return the record of one more failure, with the time at which the retry is due."""
    failures = previous.failures + 1 if previous else 1
    delay_seconds = failure.delay_seconds
    if delay_seconds is None:
        delay_seconds = NegativeAckBackoff().delay_seconds(failures)
    return LastAttempt("waiting", failures, failure.reason, monotonic() + delay_seconds)
