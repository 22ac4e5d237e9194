"""Keep one consumer running for each matching topic in a namespace."""

import asyncio
import secrets
from abc import abstractmethod
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from itertools import count, groupby
from operator import attrgetter
from types import MappingProxyType
from typing import Any, Generic, TypeVar

from scalable.client.cancellation import finish, run_all, spawn
from scalable.client.connection import Backoff, logger, requested_delay_seconds
from scalable.client.consumer.base import (
    DEFAULT_TIMEOUT_SECONDS,
    BaseConsumer,
    ConsumerControl,
    JoinedIds,
    MessageT,
    PollTimer,
    SharedPrefetch,
    SingleTopicConsumer,
    State,
    registration,
)
from scalable.client.consumer.options import SubscriptionOptions
from scalable.client.consumer.worker_loop import WorkerLoop
from scalable.client.credentials import Token
from scalable.client.fork import current_process
from scalable.client.nodes import ServiceAddress, Urls
from scalable.client.serializers import Serializer
from scalable.client.watch import AsyncNamespaceWatch, TopicsChange
from scalable.domain.errors import (
    DatabaseRolledBack,
    InvalidParameter,
    SessionSuperseded,
    SubscriptionNotFound,
    TopicDeleted,
    TopicNotFound,
)
from scalable.domain.names import NamespaceName, TopicName
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.domain.subscriptions.dead_letters import TOPIC_SUFFIX, are_selected

MIN_RETRY_SECONDS = 0.1
MAX_RETRY_SECONDS = 30 * 60.0
STABLE_SECONDS = 10.0
"""The retry backoff is reset once a consumer has run for this long."""
CANCEL_INTERVAL_SECONDS = 5.0
"""How long a cancelled consumer may take to close its sockets before it is cancelled again."""
MAX_CONCURRENT_STARTS = 16
LEAVE_SECONDS = 10.0
NUMBER_BITS = 64
"""A consumer number is a random per-instance prefix followed by a counter, each of this many bits."""


class TopicMember(SingleTopicConsumer[Any]):
    """The part of a multi-topic consumer that reads one topic."""

    control: ConsumerControl[Any]
    _closes_with_loop = False

    def share(self, prefetch: SharedPrefetch, poll_timer: PollTimer, worker: WorkerLoop | None) -> None:
        """Use the limits of the whole consumer. Progress on any topic shows that the application is alive."""
        self._prefetch = prefetch
        self._poll_timer = poll_timer
        self._worker = worker
        self.control = ConsumerControl(self)

    async def join(self, inherited_ids: JoinedIds | None) -> JoinedIds:
        """Start on the subscription that the previous member joined, if there was one."""
        self._membership.inherited_ids = inherited_ids
        await self.start()
        return self._membership.incarnation, self._membership.subscription_id

    @property
    @abstractmethod
    def segment_count(self) -> int: ...

    @abstractmethod
    async def flush(self, timeout_seconds: float) -> None: ...


ConsumerT = TypeVar("ConsumerT", bound=TopicMember)


class TopicSupervisor(Generic[ConsumerT]):
    """Keeps a consumer running for one topic, restarting it with backoff when it fails.

    `on_open` and `on_close` are called for each consumer. Retries stop when the subscription is deleted,
    or after a takeover of the name or a database rollback, both of which call `on_fatal`.
    """

    def __init__(
        self,
        topic: TopicName,
        make: Callable[[], ConsumerT],
        *,
        semaphore: asyncio.Semaphore,
        on_open: Callable[[TopicSupervisor[ConsumerT], ConsumerT], None],
        on_close: Callable[[ConsumerT], None],
        on_fatal: Callable[[Exception], None],
        previous: TopicSupervisor[ConsumerT] | None = None,
    ) -> None:
        """Start in the background, after the `previous` supervisor of the same topic has stopped."""
        self.topic = topic
        self.last_error: Exception | None = None
        self.attempted = asyncio.Event()
        """Set once the first start has succeeded or failed."""

        self._make_consumer = make
        self._semaphore = semaphore
        self._on_open = on_open
        self._on_close = on_close
        self._on_fatal = on_fatal
        self._previous = previous

        self._joined_ids: JoinedIds | None = None
        self._starting_or_closing: ConsumerT | None = None
        """The consumer that needs cleanup if the task is cancelled."""
        self._consumer: ConsumerT | None = None
        self._backoff = Backoff(first_seconds=2 * MIN_RETRY_SECONDS, limit_seconds=MAX_RETRY_SECONDS)

        self._task = spawn(self._run(), name=f"consumer of {topic}")
        self._leave_task: asyncio.Task[None] | None = None

    def leave(self, timeout_seconds: float) -> asyncio.Task[None]:
        """Start a task that flushes acknowledgements and closes the consumer."""
        if self._leave_task is None:
            self._leave_task = spawn(self._leave(timeout_seconds), name=f"leave {self.topic}")
        return self._leave_task

    async def wait_closed(self) -> None:
        """Wait for the task started by `leave`."""
        if self._leave_task is not None:
            await asyncio.wait([self._leave_task])

    async def _run(self) -> None:
        if self._previous is not None:
            await self._previous.wait_closed()
            self._previous = None

        while True:
            try:
                await self._run_consumer()
            except (SessionSuperseded, DatabaseRolledBack) as error:
                self._on_fatal(error)
                self.attempted.set()
                return
            except SubscriptionNotFound as error:
                # A retry would recreate the subscription that was just deleted.
                self.last_error = error
                self.attempted.set()
                logger.warning("%s: %s", self.topic, error)
                return
            except Exception as error:
                if isinstance(error, TopicDeleted | TopicNotFound):
                    self._joined_ids = None  # A recreated topic gets a new subscription.
                self.last_error = error
                self.attempted.set()

                min_seconds = max(MIN_RETRY_SECONDS, requested_delay_seconds(error))
                wait_seconds = max(min_seconds, self._backoff.next_seconds())
                logger.warning("%s: %s; retrying in %.1f s", self.topic, error, wait_seconds)
                await asyncio.sleep(wait_seconds)

    async def _run_consumer(self) -> None:
        """Run one consumer until it fails, and raise its error."""
        async with self._semaphore:
            consumer = self._starting_or_closing = self._make_consumer()
            self._joined_ids = await consumer.join(self._joined_ids)

        self._starting_or_closing = None
        self._consumer = consumer
        self.last_error = None
        opened_at = asyncio.get_running_loop().time()
        self._on_open(self, consumer)
        self.attempted.set()

        error = await consumer.control.wait_for_failure()
        if asyncio.get_running_loop().time() - opened_at > STABLE_SECONDS:
            self._backoff.reset()

        self._starting_or_closing = consumer
        await self._close(0.0)
        raise error

    async def _leave(self, timeout_seconds: float) -> None:
        try:
            # An error during cleanup replaces the CancelledError, and the retry loop would then carry on.
            while self._task.cancel():
                await asyncio.wait([self._task], timeout=CANCEL_INTERVAL_SECONDS)
            if self._starting_or_closing is not None:
                with suppress(Exception):
                    await self._starting_or_closing.close(0.0)
            if self._previous is not None:  # The next supervisor must wait for all earlier ones.
                await self._previous.wait_closed()
        finally:
            self.attempted.set()
            await self._close(timeout_seconds)

    async def _close(self, timeout_seconds: float) -> None:
        consumer, self._consumer = self._consumer, None
        if consumer is None:
            return

        try:
            await consumer.close(timeout_seconds)
        except Exception as error:
            logger.info("Consumer of %s did not close cleanly: %s", self.topic, error)
        finally:
            self._on_close(consumer)


class BaseMultiTopicConsumer(BaseConsumer[MessageT], Generic[MessageT, ConsumerT]):
    """Base class of the multi-topic consumers.

    Each per-topic consumer has a unique number, which its messages carry. Acknowledgements are routed by
    that number, so they never reach a recreated topic or a different multi-topic consumer.
    """

    def __init__(
        self,
        url: Urls | None,
        namespace: NamespaceName | str,
        subscription: str,
        token: Token | None,
        serializer: Serializer | None,
        properties: Mapping[str, str] | None,
        options: SubscriptionOptions,
    ) -> None:
        super().__init__(subscription, serializer, options)
        if isinstance(self._initial_position, Checkpoint):
            raise InvalidParameter(
                parameter="initial_position", value="checkpoint", problem="a checkpoint belongs to one topic"
            )

        self._url = url
        self._token = token
        self._options = options
        self._shared_prefetch = SharedPrefetch(self._prefetch.per_segment, self._prefetch.bytes_per_topic)

        self._address = ServiceAddress(url, token)
        self._excluded: set[TopicName] = set()
        self._watch = AsyncNamespaceWatch(
            self._address,
            namespace,
            properties=properties,
            with_dead_letters=False,
            client=self.name,
            on_change=self._follow_topics,
        )

        self._semaphore = asyncio.Semaphore(MAX_CONCURRENT_STARTS)
        self._supervisors: dict[TopicName, TopicSupervisor[ConsumerT]] = {}
        self._closing_topics: dict[TopicName, TopicSupervisor[ConsumerT]] = {}

        self._first_number = secrets.randbits(NUMBER_BITS) << NUMBER_BITS
        self._numbers = count(self._first_number)
        self._consumer_numbers: dict[ConsumerT, int] = {}
        self._consumers: dict[int, ConsumerT] = {}
        self._failing: dict[int, None] = {}
        """The numbers of the consumers that keep running, but have an error for the application."""
        self._ready: OrderedDict[ConsumerT, None] = OrderedDict()
        """The consumers that may have prefetched messages, next first."""
        self._task: asyncio.Task[None] | None = None

        # Validate the options now. Otherwise each topic would fail and retry in the background.
        registration(self._initial_position)
        self._make_consumer(TopicName(self.namespace.tenant, self.namespace.namespace, "any"), options)

    # Subclass hooks

    @abstractmethod
    def _make_consumer(self, topic: TopicName, options: SubscriptionOptions) -> ConsumerT:
        """Create the consumer for a topic. The constructor already calls this."""

    @abstractmethod
    def _peek_topic(self, consumer: ConsumerT, number: int, limit: int, *, index: int) -> list[MessageT]:
        """Peek at one topic's messages and tag them with `number`. They follow `index` other messages."""

    async def flush(self, timeout_seconds: float = DEFAULT_TIMEOUT_SECONDS) -> None:
        """Wait until all acknowledgements are stored durably.

        Topics whose consumer stops in the meantime are skipped.

        Raises:
            TimeoutError: The server did not confirm them within `timeout_seconds`.
            ScalableError: The consumer has failed, for example with `NamespaceNotFound`.
        """
        self._require_home()
        self._raise_failure()
        await asyncio.gather(*(_flush(consumer, timeout_seconds) for consumer in self._consumers.values()))
        self._raise_unless_closed()

    def _exclude_topic(self, topic: TopicName) -> None:
        self._excluded.add(topic)

    def _should_subscribe(self, topic: TopicName) -> bool:
        """Leave out the subscription's own dead letters, which would fail again.

        A node of version 0.9 also lists those of other subscriptions without being asked.
        """
        wants_dead_letters = are_selected(self._watch.properties)
        unwanted_suffix = f"-{self.subscription}{TOPIC_SUFFIX}" if wants_dead_letters else TOPIC_SUFFIX
        return not topic.name.endswith(unwanted_suffix) and topic not in self._excluded

    def _discard_state(self, number: int) -> None:
        """Discard any state kept for a closed per-topic consumer."""

    # Lifecycle

    @property
    def namespace(self) -> NamespaceName:
        """The namespace whose topics are consumed."""
        return self._watch.namespace

    @property
    def topics(self) -> frozenset[TopicName]:
        """The matching topics, including those in `topic_errors`."""
        return frozenset(self._supervisors)

    @property
    def closing_topics(self) -> frozenset[TopicName]:
        """The topics that no longer match and whose consumers are still closing."""
        return frozenset(self._closing_topics)

    @property
    def topic_errors(self) -> Mapping[TopicName, Exception]:
        """The last error of each topic that cannot currently be consumed."""
        errors = {
            name: supervisor.last_error
            for name, supervisor in self._supervisors.items()
            if supervisor.last_error
        }
        return MappingProxyType(errors)

    async def start(self, timeout_seconds: float | None = None) -> None:
        """Discover the matching topics and wait for the first attempt to subscribe to each.

        Args:
            timeout_seconds: How long to keep trying to connect. By default, retry for 30 seconds, but wait
                up to five minutes in the queue of a busy node.

        Raises:
            NamespaceNotFound: The namespace does not exist.
            Unauthenticated: The token was rejected.
            Forbidden: The token's role lacks the required permission.
            ConnectionLost: No node could be reached in time.
            TimeoutError: The node did not respond in time.
            RuntimeError: The consumer was already started.
        """
        self._mark_started()

        try:
            self._poll_timer.reset()
            async with self._watch.backoff.within(timeout_seconds, self._address):
                await self._watch.start(timeout_seconds)
                for supervisor in tuple(self._supervisors.values()):
                    await supervisor.attempted.wait()

            self._raise_failure()
            self._task = spawn(self._propagate_watch_failure(), name=f"consumer {self.name}")
        except asyncio.CancelledError:
            await finish(self._stop(LEAVE_SECONDS))
            raise
        except BaseException:
            await finish(self._stop(0.0))
            raise

    async def close(self, timeout_seconds: float = 10.0) -> None:
        """Flush acknowledgements for up to `timeout_seconds`, leave all subscriptions and disconnect."""
        if self._process != current_process():
            return  # The session belongs to the parent process.
        self._home_loop.require()

        try:
            await self._revoke_keys()
        finally:
            await finish(self._stop(timeout_seconds))

    async def _stop(self, timeout_seconds: float) -> None:
        self._advance(State.LEAVING)
        self._notify()

        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self._watch.close()

        for topic in tuple(self._supervisors):
            self._leave(topic, timeout_seconds)
        await run_all(supervisor.wait_closed() for supervisor in self._closing_topics.values())
        self._mark_closed()

    async def _propagate_watch_failure(self) -> None:
        try:
            # The condition is never true, so this ends only with the watch's error.
            await self._watch.wait_for(lambda _: False, None)
        except Exception as error:
            self._fail(error)

    # Topics

    def _follow_topics(self, change: TopicsChange) -> None:
        if self._state >= State.LEAVING or self._failure is not None:
            return

        for topic in change.removed:
            self._leave(topic, LEAVE_SECONDS)
        for topic in filter(self._should_subscribe, change.added):
            self._subscribe(topic)

    def _subscribe(self, topic: TopicName) -> None:
        if topic in self._supervisors:
            return

        added_later = self._task is not None
        supervisor = self._supervisors[topic] = TopicSupervisor(
            topic,
            lambda: self._make_member(topic, added_later=added_later),
            semaphore=self._semaphore,
            on_open=self._on_open,
            on_close=self._on_close,
            on_fatal=self._fail,
            previous=self._closing_topics.get(topic),
        )
        self._shared_prefetch.set_segment_count(supervisor, 1)

    def _make_member(self, topic: TopicName, *, added_later: bool) -> ConsumerT:
        options = self._options.copy()
        options["name"] = self.name
        # All messages of a later topic are new, even those from before the consumer noticed the topic.
        if added_later and self._initial_position == "latest":
            options["initial_position"] = "earliest"

        consumer = self._make_consumer(topic, options)
        consumer.share(self._shared_prefetch, self._poll_timer, self._worker)
        return consumer

    def _leave(self, topic: TopicName, timeout_seconds: float) -> None:
        supervisor = self._supervisors.pop(topic, None)
        if supervisor is not None:
            self._closing_topics[topic] = supervisor
            supervisor.leave(timeout_seconds).add_done_callback(lambda _: self._on_left(supervisor))

    def _on_left(self, supervisor: TopicSupervisor[ConsumerT]) -> None:
        self._shared_prefetch.set_segment_count(supervisor, 0)
        if self._closing_topics.get(supervisor.topic) is supervisor:
            del self._closing_topics[supervisor.topic]

    def _is_own(self, number: int) -> bool:
        """Return whether this instance issued the consumer number."""
        return number >> NUMBER_BITS == self._first_number >> NUMBER_BITS

    def _on_open(self, supervisor: TopicSupervisor[ConsumerT], consumer: ConsumerT) -> None:
        number = self._consumer_numbers[consumer] = next(self._numbers)
        self._consumers[number] = consumer
        consumer.on_change = lambda: self._on_consumer_change(supervisor, consumer)
        self._on_consumer_change(supervisor, consumer)

    def _on_close(self, consumer: ConsumerT) -> None:
        consumer.on_change = None
        self._ready.pop(consumer, None)
        number = self._consumer_numbers.pop(consumer)
        del self._consumers[number]
        self._failing.pop(number, None)
        self._discard_state(number)
        self._notify()

    def _on_consumer_change(self, supervisor: TopicSupervisor[ConsumerT], consumer: ConsumerT) -> None:
        if isinstance(consumer.control.failure, SessionSuperseded | DatabaseRolledBack):
            self._fail(consumer.control.failure)  # The supervisor reports it only after closing the consumer.
        self._shared_prefetch.set_segment_count(supervisor, max(1, consumer.segment_count))
        self._ready[consumer] = None
        self._notify()

    # Messages

    def _raise_before_waiting(self) -> None:
        self._raise_failure()
        while self._failing:
            number, _ = self._failing.popitem()
            self._consumers[number].control.raise_before_waiting()

    def _peek(self, limit: int) -> list[MessageT]:
        """Let each topic in turn give as many messages as it has."""
        messages: list[MessageT] = []
        contributors: dict[ConsumerT, None] = {}
        while self._ready and len(messages) < limit:
            consumer, _ = self._ready.popitem(last=False)
            if consumer in contributors:  # Peeking has made the consumer ready again.
                continue

            index = len(messages)
            number = self._consumer_numbers[consumer]
            topic_messages = self._peek_topic(consumer, number, limit - index, index=index)
            if topic_messages:
                messages += topic_messages
                contributors[consumer] = None

        # The application may not take these messages, so their topics keep their places until `_end_turns`.
        for consumer in reversed(contributors):
            self._ready[consumer] = None
            self._ready.move_to_end(consumer, last=False)
        return messages

    def _end_turns(self, messages: list[MessageT]) -> Iterator[tuple[ConsumerT, list[MessageT]]]:
        """Yield the taken messages by topic, and move those topics to the end of the line."""
        for number, group in groupby(messages, attrgetter("consumer")):
            consumer = self._consumers[number]
            self._ready.move_to_end(consumer)
            yield consumer, list(group)


async def _flush(consumer: TopicMember, timeout_seconds: float) -> None:
    try:
        await consumer.flush(timeout_seconds)
    except Exception:
        # If the consumer has stopped, the server redelivers its messages.
        if consumer.control.failure is None:
            raise
