"""What every consumer is to its application: a context that gives messages until it is left or fails.

Which topic and which subscription a consumer joined: another life of either name is none of its own.

How many messages of one segment may wait in memory.

Where a batch lies that cannot be read: who has to pass over it needs its place.

Where a subscription begins that a consumer makes by registering.
"""

from __future__ import annotations

import asyncio
import uuid
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from types import TracebackType
from typing import Generic, Literal, Self, TypeVar

from scalable.client._utils import require_new, time_limit
from scalable.client.connection import ConnectionLost
from scalable.domain.errors import BatchInvalid, InvalidParameter, SubscriptionNotFound, TopicDeleted
from scalable.domain.names import TopicName, validate_part
from scalable.domain.subscriptions.checkpoint import Checkpoint
from scalable.wire.frames.control import PROTOCOL_VERSION, CheckpointBody, Hello, Register
from scalable.wire.loads import MAX_TIME_MS

MessageKind = TypeVar("MessageKind")


class Receiver(ABC, Generic[MessageKind]):
    """Hands out messages that arrive beside the application; each kind of consumer says from where."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()
        self._failure: BaseException | None = None
        self._leaving = False
        self._started = False
        self.on_change: Callable[[], None] | None = None
        """Called in the event loop whenever there may be a message, or the consumer ended.

        What it raises ends the consumer.
        """
        self._callback_failed = False

    @abstractmethod
    async def start(self, timeout_seconds: float = 30.0) -> None:
        """Connect, and wait until messages can come."""

    @abstractmethod
    async def close(self, timeout_seconds: float = 10.0) -> None:
        """Make durable what is done, and leave."""

    @abstractmethod
    def _next_message(self) -> MessageKind | None:
        """Hand out a message that waits, or None."""

    def _begin(self) -> None:
        """Note that this consumer starts; raises RuntimeError when it did already, or has ended."""
        self._require_open()
        require_new("consumer", started=self._started)
        self._started = True

    def _require_open(self) -> None:
        require_new("consumer", ended=self._leaving or self._failure is not None)

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def receive(self, timeout_seconds: float | None = None) -> MessageKind:
        """Wait for the next message; raises TimeoutError, and what ended the consumer, as TopicDeleted."""
        message = self._take_message()
        if message is not None:
            return message
        async with time_limit(timeout_seconds):
            while (message := self._take_message()) is None:
                self._raise_failure()
                await self._changed.wait()
        return message

    def _take_message(self) -> MessageKind | None:
        """Hand out a message that waits; after a callback failed none, though more may arrive."""
        return None if self._callback_failed else self._next_message()

    async def _wait_for_failure(self) -> BaseException:
        """Wait until the consumer ends, and give what ended it."""
        while self._failure is None:
            await self._changed.wait()
        return self._failure

    def __aiter__(self) -> AsyncIterator[MessageKind]:
        return self._messages()

    async def _messages(self) -> AsyncIterator[MessageKind]:
        while not self._leaving:
            try:
                yield await self.receive()
            except ConnectionLost:
                if not self._leaving:
                    raise

    def _pulse(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()
        if self.on_change is None:
            return
        try:
            self.on_change()
        except Exception as error:  # here, where no session takes it for a loss that a new connection mends
            self.on_change = None
            self._callback_failed = True
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        if self._failure is None:
            self._failure = error
        self._pulse()

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise self._failure


@dataclass(slots=True)
class Membership:
    """A consumer of a subscription, and the lives of the topic's and the subscription's name, once told.

    All sockets of a consumer share it, so that none joins what was made under these names since; `session_id`
    tells them from those of a namesake.
    Raises InvalidName for names that no consumer or subscription can have.
    """

    consumer: str
    topic: TopicName
    subscription: str
    incarnation: int | None = None
    subscription_id: int | None = None
    session_id: str = field(default_factory=lambda: uuid.uuid4().hex)

    def __post_init__(self) -> None:
        validate_part(self.consumer, "consumer")
        validate_part(self.subscription, "subscription")

    def hello(self) -> Hello:
        """Give the frame that opens a socket: it names what is known, which is then joined or nothing."""
        return Hello(
            protocol=PROTOCOL_VERSION,
            client="python",
            session_id=self.session_id,
            consumer=self.consumer,
            incarnation=self.incarnation,
            subscription_id=self.subscription_id,
        )

    def may_be(self, subscription_id: int) -> bool:
        """Tell whether this is the subscription that was joined, as far as both are known."""
        return not (self.subscription_id and subscription_id) or self.subscription_id == subscription_id

    def learn(self, incarnation: int, subscription_id: int) -> None:
        """Keep the first lives that are told; raises TopicDeleted, SubscriptionNotFound for others.

        A `subscription_id` of 0 tells nothing: it is a node of an earlier version.
        """
        if self.incarnation not in {None, incarnation}:
            raise TopicDeleted(topic=str(self.topic))
        self.incarnation = incarnation
        if not subscription_id:
            return
        if self.subscription_id not in {None, subscription_id}:
            raise SubscriptionNotFound(subscription=self.subscription)
        self.subscription_id = subscription_id


class Prefetch:
    """The same number for each segment."""

    def __init__(self, messages: int) -> None:
        """Take the number; raises ValueError when it is not at least 1."""
        if messages < 1:
            raise ValueError("prefetch_messages is not at least 1")
        self._messages = messages

    @classmethod
    def of(cls, given: int | Prefetch) -> Prefetch:
        """Give what an option names; raises ValueError."""
        return given if isinstance(given, Prefetch) else cls(given)

    @property
    def per_segment(self) -> int:
        """Give how many messages of one segment may wait now."""
        return self._messages

    def within(self, permits: int) -> int:
        """Give how many may wait now where a node's welcome tells what it permits at most; 0: no limit."""
        return min(self.per_segment, permits or self.per_segment)


class SharedPrefetch(Prefetch):
    """An even share of what the segments of several consumers may hold together, at least one each."""

    def __init__(self, messages: int) -> None:
        super().__init__(messages)
        self._segments: dict[object, int] = {}
        self._total = 0

    @property
    def per_segment(self) -> int:
        """Give the share of one segment now."""
        return max(1, self._messages // max(1, self._total))

    def note(self, consumer: object, segments: int) -> None:
        """Note how many segments a consumer reads now; none when it is closed."""
        self._total += segments - self._segments.pop(consumer, 0)
        if segments:
            self._segments[consumer] = segments


def permits_due(prefetch: int, outstanding: int) -> int:
    """Give the permits to grant now, so that `prefetch` may wait; 0 until half of these are used up."""
    permits = prefetch - outstanding
    return permits if permits > 0 and permits * 2 >= prefetch else 0


@contextmanager
def place_named(segment_id: int, base_offset: int) -> Iterator[None]:
    """Read a batch that was delivered; raises BatchInvalid, which names its segment and first offset."""
    try:
        yield
    except BatchInvalid as error:
        place = f"it lies in segment {segment_id} at offset {base_offset}"
        raise BatchInvalid(problem=f"{error.fields['problem']} ({place})") from error


Start = Literal["earliest", "latest"] | datetime | int | Checkpoint
"""A time is a `datetime` with a zone, or milliseconds since 1970."""


def registration(start: Start, *, kind: Literal["STREAM", "CHECKPOINT"] = "STREAM") -> Register:
    """Give the frame that begins there; raises InvalidParameter."""
    if isinstance(start, Checkpoint):
        return Register(kind=kind, checkpoint=checkpoint_body(start))
    if isinstance(start, datetime):
        return Register(kind=kind, start_time_ms=_checked(_milliseconds(start)))
    if isinstance(start, int):
        return Register(kind=kind, start_time_ms=_checked(start))
    if start not in ("earliest", "latest"):
        raise InvalidParameter(parameter="start", value=start, problem="it is no start position")
    return Register(kind=kind, initial_position=start)


def checkpoint_body(checkpoint: Checkpoint) -> CheckpointBody:
    """Give a checkpoint as it travels in frames."""
    positions = {str(segment_id): position for segment_id, position in checkpoint.positions.items()}
    return CheckpointBody(
        incarnation=checkpoint.incarnation, positions=positions, restored=checkpoint.restored
    )


def checkpoint_of(body: CheckpointBody) -> Checkpoint:
    """Read a checkpoint from a frame."""
    positions = {int(key): position for key, position in body.positions.items()}
    return Checkpoint(body.incarnation, positions, body.restored)


def _checked(time_ms: int) -> int:
    if not 0 <= time_ms <= MAX_TIME_MS:
        raise InvalidParameter(parameter="start", value=time_ms, problem="it is before 1970 or after 9999")
    return time_ms


def _milliseconds(moment: datetime) -> int:
    if moment.tzinfo is None:
        raise InvalidParameter(parameter="start", value=moment.isoformat(), problem="it has no time zone")
    return int(moment.timestamp() * 1000)
