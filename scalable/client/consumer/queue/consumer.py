"""The queue consumer: unordered, shared delivery with individual acknowledgements.

The consumer ties together the *receive queue*, which holds all messages and acknowledgements, and one
*fetcher* per socket, which exchanges them with the server. See docs/design/queues.md.

* A *claim* is the consumer's exclusive right to a delivered message. It lasts one *lease* unless renewed. To
  *release* a message is to give its claim up, so that any consumer can get it.
* A *reservation* is an acknowledgement in an open transaction.
* A *suspect* is a message that may have crashed a consumer. While one is being *isolated*, other buffered
  messages may have to wait (isolation.py).
* The *watch* is a further socket, which reports the topic's segments and their nodes. The fetchers move
  to one of those nodes (moves.py).
"""

import asyncio
from collections.abc import Iterable
from time import monotonic
from typing import NamedTuple, Unpack

from scalable.client.cancellation import finish, spawn
from scalable.client.connection import logger
from scalable.client.consumer.base import DEFAULT_TIMEOUT_SECONDS, SingleTopicConsumer, State
from scalable.client.consumer.dead_letter import DeadLetterPublisher, validate_max_deliveries
from scalable.client.consumer.demand import Demand
from scalable.client.consumer.options import QueueOptions
from scalable.client.consumer.queue.connector import QueueConnector
from scalable.client.consumer.queue.fetcher import TICK_FRACTION, QueueFetcher
from scalable.client.consumer.queue.isolation import mark_batches
from scalable.client.consumer.queue.moves import choose_node
from scalable.client.consumer.queue.receive_queue import QueueReceiveQueue
from scalable.client.consumer.queue.reservations import QueueReservations
from scalable.client.consumer.queue.segment import Claimed, QueueMessage, QueueSegment
from scalable.client.consumer.reservation_sender import ReservationRequest, ReservationSender
from scalable.client.credentials import Token, mask
from scalable.client.fork import current_process
from scalable.client.nodes import ConnectionLost, ServiceAddress, Urls
from scalable.client.serializers import ReceivedT, Serializer
from scalable.client.transactions.work import BaseTransaction, work_of
from scalable.client.watch import AsyncTopologyWatch, Topology
from scalable.domain.errors import DeadLetterFailed, StoredBatchLost, SubscriptionNotFound
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.dead_letters import shorten_reason

DEFAULT_QUEUE_PREFETCH_MESSAGES = 200
MIN_ACK_TIMEOUT_SECONDS = 0.1
MAX_ACK_TIMEOUT_SECONDS = 12 * 3_600.0
MAX_DELAY_SECONDS = 7 * 24 * 3_600.0
MAX_MULTIPLIER = 1_000.0
POLL_INTERVAL_ACK_TIMEOUTS = 3
"""The default of `max_poll_interval_seconds`, in acknowledgement timeouts."""
MAX_CHECK_INTERVAL_SECONDS = 1.0
DEAD_LETTER_WAIT_SECONDS = 10.0


class NegativeAckBackoff(NamedTuple):
    """The exponential redelivery delay after a negative acknowledgement.

    Attributes:
        min_seconds: The delay after the first delivery.
        max_seconds: The longest delay, at most 7 days.
        multiplier: The factor applied for each further delivery, from 1 to 1,000.
    """

    min_seconds: float = 1.0
    max_seconds: float = 60.0
    multiplier: float = 2.0

    def delay_seconds(self, deliveries: int) -> float:
        """Return the delay for a message that has been delivered `deliveries` times (at least 1)."""
        # The exponent is capped so that the power cannot overflow a float.
        growth = self.multiplier ** min(deliveries - 1, 64)
        return min(self.max_seconds, self.min_seconds * growth)


class AsyncQueueConsumer(SingleTopicConsumer[QueueMessage[ReceivedT]]):
    """Consumes a QUEUE subscription, sharing its messages with any number of other consumers.

    This is the asyncio version of `QueueConsumer`, which documents the arguments. Connect with `async with`
    or `start()`.

    Example:
        ```python
        async with AsyncQueueConsumer(topic="emails", subscription="senders") as consumer:
            async for message in consumer:
                print(message.value)
                consumer.acknowledge(message)
        ```
    """

    _declared_options = QueueOptions
    _default_prefetch_messages = DEFAULT_QUEUE_PREFETCH_MESSAGES
    _recreates_topic = True
    """Whether the watch may create a deleted topic again. A multi-topic consumer turns this off."""

    def __init__(
        self,
        url: Urls | None = None,
        topic: TopicName | str = "",
        subscription: str = "",
        token: Token | None = None,
        *,
        serializer: Serializer[ReceivedT] | None = None,
        **options: Unpack[QueueOptions],
    ) -> None:
        token = mask(token)
        super().__init__(ServiceAddress(url, token), topic, subscription, serializer, options)

        self._max_poll_interval_seconds = options.get("max_poll_interval_seconds")
        self._ack_timeout_seconds = options.get("ack_timeout_seconds")
        self._max_deliveries = max_deliveries = options.get("max_deliveries")
        _validate_options(self._ack_timeout_seconds, max_deliveries)
        self._negative_ack_backoff = _validate_backoff(
            options.get("negative_ack_backoff", NegativeAckBackoff())
        )

        self._receive_queue = QueueReceiveQueue(
            self._membership, max_deliveries=max_deliveries, on_buffer_change=self._on_buffer_change
        )
        self._reservation_sender = ReservationSender(
            self._address,
            self._membership,
            on_change=self._on_reserved,
            on_failure=self._fail,
            on_rejected=self._on_reservation_rejected,
            max_deliveries=max_deliveries,
        )
        self._reservations = QueueReservations(
            self._receive_queue, self._reservation_sender, limits_attempts=max_deliveries is not None
        )

        self._dead_letters = self._make_dead_letters(url, token, options.get("dead_letter_topic"))
        self._dead_letter_tasks: dict[tuple[int, int], asyncio.Task[None]] = {}
        """The dead letters that are being published, by segment id and offset."""
        self._dead_letter_error: DeadLetterFailed | None = None
        """Why the last attempt to publish a dead letter failed, until a receive call has raised it."""
        self._lost_batch: StoredBatchLost | None = None
        """The server's report of a batch that it cannot read, until a receive call has raised it."""

        self._watch = AsyncTopologyWatch(
            self._address,
            self.topic,
            client=self.name,
            on_change=self._follow_topology,
            recreate_topic=self._recreates_topic,
        )
        self._connector = QueueConnector(
            self._address,
            self._membership,
            initial_position=self._initial_position,
            replicated=options.get("replicated", False),
        )

        self._preferred_url: str | None = None
        self._fetchers: list[QueueFetcher] = []
        """One per socket. A socket can attach only a limited number of segments."""
        self._fetcher_tasks: list[asyncio.Task[None]] = []
        self._tasks: list[asyncio.Task[None]] = []

    def _make_dead_letters(
        self, url: Urls | None, token: Token | None, topic: TopicName | str | None
    ) -> DeadLetterPublisher | None:
        if self._max_deliveries is None:
            return None
        return DeadLetterPublisher(
            url,
            token,
            topic,
            source=self.topic,
            subscription=self.subscription,
            on_result=self._on_dead_letter_result,
        )

    # Lifecycle

    async def start(self, timeout_seconds: float | None = None) -> None:
        """Create the subscription if necessary and connect.

        Args:
            timeout_seconds: How long to keep trying to connect. By default, retry for 30 seconds, but wait
                up to five minutes in the queue of a busy node.

        Raises:
            TopicNotFound: The topic does not exist.
            SubscriptionTypeMismatch: The subscription exists with a different type.
            Unauthenticated: The token was rejected.
            Forbidden: The token's role lacks the required permission.
            ConnectionLost: No node could be reached in time.
            TimeoutError: The node did not respond in time.
            RuntimeError: The consumer was already started.
        """
        self._mark_started()

        try:
            async with (
                self._connector.socket_ready(),
                self._backoff.within(timeout_seconds, self._address, self._watch.backoff),
            ):
                # The watch may create the topic, so the queue socket's `hello` waits for it.
                await self._watch.start(timeout_seconds)
                self._run()
                async with self._fetchers[0].backoff.within(timeout_seconds, self._address):
                    await self._wait_until_connected()
            self._tasks.append(spawn(self._enforce_deadlines(), name=f"consumer {self.name}"))
        except BaseException:
            await finish(self._stop())
            raise

    def _run(self) -> None:
        """Start the background tasks that connect the sockets and follow the watch."""
        self._reservation_sender.start()
        self._add_fetchers()
        self._tasks.append(spawn(self._propagate_watch_failure(), name=f"consumer {self.name}"))

    def _add_fetchers(self) -> None:
        """Start enough fetchers to attach every segment. Most topics need only one."""
        while len(self._fetchers) < self._receive_queue.sockets:
            fetcher = self._make_fetcher(len(self._fetchers))
            fetcher.preferred_node.set_url(self._preferred_url)
            self._fetchers.append(fetcher)
            self._fetcher_tasks.append(spawn(self._serve(fetcher.run), name=f"consumer {self.name}"))

    def _make_fetcher(self, socket: int) -> QueueFetcher:
        return QueueFetcher(
            self._connector,
            self._membership,
            receive_queue=self._receive_queue,
            prefetch=self._prefetch,
            ack_timeout_seconds=self._ack_timeout_seconds,
            socket=socket,
            on_change=self._on_frame,
            wait_to_rejoin=self._poll_timer.wait_to_rejoin,
            on_new_segments=self._attach_new_segments,
            on_lost_batch=self._on_lost_batch,
            list_reserving=self._reservation_sender.list_reserving,
        )

    async def _wait_until_connected(self) -> None:
        while not all(fetcher.has_connected for fetcher in self._fetchers):
            self._raise_failure()
            await self._changed.wait()

    async def close(self, timeout_seconds: float = 10.0) -> None:
        """Flush acknowledgements for up to `timeout_seconds`, release all other messages and disconnect."""
        if self._process != current_process():
            return  # The session belongs to the parent process.
        self._home_loop.require()

        self._advance(State.FLUSHING)
        await finish(self._flush_and_leave(timeout_seconds))

    async def _flush_and_leave(self, timeout_seconds: float) -> None:
        try:
            if self._failure is None and self._fetcher_tasks:
                async with asyncio.timeout(timeout_seconds):
                    # Publishing a dead letter acknowledges its original, so the dead letters come first.
                    await self._flush_dead_letters()
                    await self._wait_for_acks()
                    self._advance(State.LEAVING)
                    for fetcher in self._fetchers:
                        fetcher.leave()
                    await asyncio.wait(self._fetcher_tasks)
        except (TimeoutError, ConnectionLost, SubscriptionNotFound) as error:
            logger.info("Consumer %s did not close cleanly: %s", self.name, error)
        finally:
            await self._stop()

    async def _flush_dead_letters(self) -> None:
        """Give each remaining dead letter one attempt, and wait for the results.

        A message that was released during its publication would be stored as a dead letter twice.
        """
        if self._dead_letters is not None:
            self._receive_queue.isolation.release_rejected()
            self._wake_fetchers()
            while self._receive_queue.has_dead_in_doubt and self._failure is None:
                await self._changed.wait()

            self._schedule_dead_letters(self._dead_letters)
            await asyncio.sleep(0)  # Let the new tasks begin their first attempt.
            self._dead_letters.stop_retrying()
            await asyncio.gather(*self._dead_letter_tasks.values())

    async def _stop(self) -> None:
        """End all tasks and close all sockets, without sending anything more."""
        self._mark_closed()

        tasks = [*self._fetcher_tasks, *self._tasks, *self._dead_letter_tasks.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

        if self._dead_letters is not None:
            await self._dead_letters.close()
        await self._watch.close()
        await self._reservation_sender.wait_stopped()

    def _fail(self, error: BaseException) -> None:
        self._reservation_sender.stop(error)
        super()._fail(error)

    # Messages

    def _next_message(self) -> QueueMessage | None:
        return self._receive_queue.take_ordinary(monotonic())

    def _peek(self, limit: int) -> list[QueueMessage]:
        """Return the next messages as one batch. A message that has failed before comes alone."""
        self._receive_queue.isolation.start_batch()
        return self._receive_queue.peek(monotonic(), limit)

    def _take(self, messages: list[QueueMessage], batch_size: int) -> None:
        """Mark the messages as received, and remember which of them shared a batch."""
        mark_batches(self._receive_queue.take(messages, monotonic()), batch_size)

    def _raise_before_waiting(self) -> None:
        """Raise the consumer's failure, or else a problem that the consumer survives.

        Such a problem is a failed dead letter or a lost batch. It is raised once per report, and only when no
        message can be received. The reports repeat while the problem lasts.
        """
        self._raise_failure()
        self._raise_dead_letter_error()
        if self._lost_batch is not None and not any(self._receive_queue.prefetched()):
            error, self._lost_batch = self._lost_batch, None
            raise error

    def _raise_dead_letter_error(self) -> None:
        error, self._dead_letter_error = self._dead_letter_error, None
        if error is not None and self._state < State.LEAVING:
            raise error

    def _on_dead_letter_result(self, error: DeadLetterFailed | None) -> None:
        self._dead_letter_error = error
        if error is not None:
            self._notify()

    def _on_lost_batch(self, error: StoredBatchLost) -> None:
        logger.warning("Consumer %s of %s: %s", self.name, self.topic, error)
        self._lost_batch = error

    def _on_buffer_change(self, segment: QueueSegment) -> None:
        self._fetchers[segment.socket].on_buffer_change(segment)

    def _follow_demand(self, demand: Demand) -> None:
        self._receive_queue.demand = self._receive_queue.isolation.demand = demand

    def _return_unhandled(self, message: QueueMessage, delay_seconds: float) -> None:
        """Release a delivery that a worker did not pass to its handler, without counting an attempt."""
        self._receive_queue.return_unhandled(message, delay_ms=round(delay_seconds * 1_000))
        self._wake_fetchers()
        self._notify_if_isolating()

    def _owns(self, message: QueueMessage) -> bool:
        return self._receive_queue.find_segment(message) is not None

    def acknowledge(self, message: QueueMessage, *, transaction: BaseTransaction | None = None) -> None:
        """Acknowledge a single message. See `QueueConsumer.acknowledge`."""
        self.acknowledge_batch((message,), transaction=transaction)

    def acknowledge_batch(
        self, messages: Iterable[QueueMessage], *, transaction: BaseTransaction | None = None
    ) -> None:
        """Acknowledge each of the messages. See `QueueConsumer.acknowledge_batch`."""
        if self._worker is None:
            self._acknowledge(messages, transaction)
        else:
            # A blocking handler calls this in its own thread, but only the event loop may change the
            # consumer.
            self._worker.call(self._acknowledge, list(messages), transaction)

    def _acknowledge(self, messages: Iterable[QueueMessage], transaction: BaseTransaction | None) -> None:
        """Queue the acknowledgements, or with a transaction, their reservation. Runs in the event loop."""
        self._record_activity()
        # This only wakes the send loops. They run after this method has queued the acknowledgements.
        for fetcher in self._fetchers:
            fetcher.on_acknowledged()

        if transaction is not None:
            reserved_messages = list(messages)
            work = work_of(transaction)
            if self._worker is not None:
                self._worker.on_reserving(reserved_messages, work)
            self._reservations.acknowledge(reserved_messages, work)
            return

        for message in messages:
            self._receive_queue.acknowledge(message)

    def negative_acknowledge(
        self, message: QueueMessage, *, delay_seconds: float | None = None, reason: str | None = None
    ) -> None:
        """Request redelivery of a message after a delay. See `QueueConsumer.negative_acknowledge`."""
        validate_rejection(delay_seconds, reason)
        self._record_activity()

        if self._max_deliveries is not None and message.deliveries >= self._max_deliveries:
            # The message becomes a dead letter at its next delivery, which needs no delay.
            delay_seconds = 0.0
        elif delay_seconds is None:
            delay_seconds = self._negative_ack_backoff.delay_seconds(message.deliveries)

        short_reason = shorten_reason(reason) if reason else reason
        self._receive_queue.return_message(
            message, delay_ms=round(delay_seconds * 1_000), reason=short_reason
        )
        self._wake_fetchers()
        self._notify_if_isolating()

    def extend_deadline(self, message: QueueMessage, seconds: float) -> bool:
        """Ask for more time to process a message. See `QueueConsumer.extend_deadline`."""
        # Only a worker sets `demand`.
        if self._receive_queue.demand is not None:
            raise RuntimeError(
                "A worker's time limit replaces its consumer's deadlines. "
                "Call scalable.client.extend_deadline(seconds) in the handler instead."
            )

        validate_extension(seconds)
        self._record_activity()
        is_extended = self._receive_queue.extend_deadline(message, monotonic(), seconds)
        self._wake_fetchers()
        return is_extended

    def _on_reserved(self) -> None:
        for fetcher in self._fetchers:
            fetcher.on_reserved()
        self._notify()

    def _on_reservation_rejected(self, rejected: ReservationRequest) -> None:
        self._reservations.return_rejected(rejected)
        self._wake_fetchers()

    def _notify_if_isolating(self) -> None:
        """Wake a waiting `receive` if a suspect is being isolated, because the next message may now start."""
        if self._receive_queue.isolation.is_active:
            self._notify()

    async def flush(self, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> None:
        """Wait until all acknowledgements are stored durably. See `QueueConsumer.flush`."""
        self._require_home()
        async with asyncio.timeout(timeout_seconds):
            await self._wait_for_acks()

    async def _wait_for_acks(self) -> None:
        """Send the queued acknowledgements, and wait until they and all reservations are confirmed."""
        self._send_acks()
        while self._receive_queue.has_unconfirmed_acks or self._reservation_sender.is_busy:
            self._raise_failure()
            # The application is waiting for the consumer, so this time does not count as a stall.
            with self._poll_timer:
                await self._changed.wait()

    @property
    def interruptions(self) -> int:
        """How many times a disconnect or server error released this consumer's messages for redelivery."""
        return sum(fetcher.interruptions for fetcher in self._fetchers)

    @property
    def dead_letter_topic(self) -> TopicName | None:
        """The dead-letter topic, or `None` if `max_deliveries` is not set."""
        return None if self._dead_letters is None else self._dead_letters.topic

    @property
    def segment_count(self) -> int:
        """The number of segments that may still have messages for this subscription."""
        return len(self._receive_queue.segments)

    @property
    def segments(self) -> tuple[int, ...]:
        """The ids of the segments that may still have messages for this subscription."""
        return tuple(sorted(self._receive_queue.segments))

    # Background tasks

    async def _enforce_deadlines(self) -> None:
        """Report attempts that time out, and give up the prefetched messages if the application stalls."""
        connected_at = monotonic()
        while True:
            # Check several times per lease and per poll interval, so that neither is overrun by much.
            tick_seconds = self._receive_queue.lease_seconds * TICK_FRACTION
            await asyncio.sleep(
                min(tick_seconds, self._poll_interval_seconds / 4, MAX_CHECK_INTERVAL_SECONDS)
            )

            if self._receive_queue.expire_attempts(monotonic()):
                self._wake_fetchers()
            self._notify_if_isolating()

            # An application that has asked for more time is not stalled.
            if self._receive_queue.is_extended(monotonic()):
                self._poll_timer.reset()
            if self._dead_letter_tasks and self._is_stalled(connected_at):
                # Releasing a dead letter that is being published would store it twice.
                await asyncio.wait(self._dead_letter_tasks.values(), timeout=DEAD_LETTER_WAIT_SECONDS)
            # Check again, because the application may have made progress during that wait.
            if self._is_stalled(connected_at):
                await self._suspend_until_activity()

    @property
    def _poll_interval_seconds(self) -> float:
        default_seconds = POLL_INTERVAL_ACK_TIMEOUTS * self._receive_queue.ack_timeout_seconds
        return self._max_poll_interval_seconds or default_seconds

    def _is_stalled(self, connected_at: float) -> bool:
        """Return whether the application has been idle for too long while prefetched messages wait for it.

        The limit is the poll interval, or just the acknowledgement timeout if a waiting message has been
        delivered before. The time before `connected_at` does not count.
        """
        idle_seconds = min(self._poll_timer.idle_seconds, monotonic() - connected_at)
        prefetched = self._receive_queue.prefetched()

        if idle_seconds >= self._poll_interval_seconds:
            return any(prefetched)

        # A message that timed out can come back to the consumer that hangs. It must not wait there again.
        if idle_seconds < self._receive_queue.ack_timeout_seconds:
            return False
        return any(claimed.suspect or claimed.message.deliveries > 1 for claimed in prefetched)

    async def _suspend_until_activity(self) -> None:
        """Release all messages and disconnect, until the application calls the consumer again."""
        logger.warning(
            "Consumer %s of %s has made no progress for %.1f s and releases its messages. If handlers need "
            "more time, extend their deadline or raise ack_timeout_seconds and max_poll_interval_seconds.",
            self.name,
            self.topic,
            self._poll_timer.idle_seconds,
        )

        for fetcher in self._fetchers:
            fetcher.set_suspended(True)
        await self._poll_timer.wait_for_activity()
        for fetcher in self._fetchers:
            fetcher.set_suspended(False)

    async def _propagate_watch_failure(self) -> None:
        try:
            # The condition is never true, so this ends only with the watch's error.
            await self._watch.wait_for(lambda _: False, None)
        except Exception as error:
            self._fail(error)

    def _follow_topology(self, topology: Topology) -> None:
        node_urls = {segment.nodeUrl for segment in topology.active if segment.nodeUrl}
        self._preferred_url = choose_node(node_urls, topic=self.topic, consumer=self.name)
        for fetcher in self._fetchers:
            fetcher.preferred_node.set_url(self._preferred_url)

        self._receive_queue.set_segments(topology.segments.keys())
        self._attach_new_segments()
        self._notify()

    def _attach_new_segments(self) -> None:
        """Have the fetchers attach new segments, and add sockets if those of a running consumer are full."""
        if self._fetchers and self._state < State.LEAVING:
            self._add_fetchers()
        self._wake_fetchers()

    def _wake_fetchers(self) -> None:
        for fetcher in self._fetchers:
            fetcher.wake()

    def _send_acks(self) -> None:
        for fetcher in self._fetchers:
            fetcher.flush()

    def _on_frame(self) -> None:
        if self._dead_letters is not None:
            self._schedule_dead_letters(self._dead_letters)
        self._notify()

    def _schedule_dead_letters(self, dead_letters: DeadLetterPublisher) -> None:
        """Start a task for each message that has exceeded `max_deliveries` and has no task yet."""
        for claimed in self._receive_queue.dead_messages():
            location = claimed.message.message_id.segment_id, claimed.offset
            if location not in self._dead_letter_tasks:
                self._dead_letter_tasks[location] = spawn(
                    self._publish_dead_letter(dead_letters, claimed, location)
                )

    async def _publish_dead_letter(
        self, dead_letters: DeadLetterPublisher, claimed: Claimed, location: tuple[int, int]
    ) -> None:
        """Store a dead letter and acknowledge its original. `location` is its key in `_dead_letter_tasks`."""
        try:
            attempts = claimed.message.deliveries - 1  # The application does not get this delivery.
            if await dead_letters.publish(claimed.message, attempts, claimed.reason):
                # Acknowledge last, so that a crash can duplicate the message but never lose it.
                self._receive_queue.acknowledge(claimed.message)
                self._send_acks()
        finally:
            del self._dead_letter_tasks[location]


def validate_rejection(delay_seconds: float | None, reason: object) -> None:
    if delay_seconds is not None and not 0 <= delay_seconds <= MAX_DELAY_SECONDS:
        raise ValueError(f"delay_seconds must be between 0 and 7 days, got {delay_seconds}.")
    if not isinstance(reason, str | None):
        raise ValueError(f"reason must be a string, got {type(reason).__name__}.")


def validate_extension(seconds: float) -> None:
    if not 0 < seconds <= MAX_ACK_TIMEOUT_SECONDS:
        raise ValueError(f"seconds must be positive and at most 12 hours, got {seconds}.")


def _validate_options(ack_timeout_seconds: float | None, max_deliveries: int | None) -> None:
    if ack_timeout_seconds is not None and not (
        MIN_ACK_TIMEOUT_SECONDS <= ack_timeout_seconds <= MAX_ACK_TIMEOUT_SECONDS
    ):
        raise ValueError(
            f"ack_timeout_seconds must be between {MIN_ACK_TIMEOUT_SECONDS} and {MAX_ACK_TIMEOUT_SECONDS}."
        )
    validate_max_deliveries(max_deliveries)


def _validate_backoff(backoff: tuple[float, float, float]) -> NegativeAckBackoff:
    parsed = NegativeAckBackoff(*backoff)
    in_order = 0 <= parsed.min_seconds <= parsed.max_seconds <= MAX_DELAY_SECONDS
    if not in_order or not 1 <= parsed.multiplier <= MAX_MULTIPLIER:
        raise ValueError(
            "negative_ack_backoff requires 0 <= min_seconds <= max_seconds <= 7 days "
            "and a multiplier between 1 and 1,000."
        )
    return parsed
