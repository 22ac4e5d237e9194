"""Serve the producers of Pulsar's clients. V5 has one per segment, and a classic client one per topic.

A producer has one atomic append in flight, with all its waiting entries. This keeps their order, and stores
an entry completely or not at all.
"""

import asyncio
from collections import deque
from collections.abc import Coroutine, Iterable, Sequence
from contextlib import AsyncExitStack
from itertools import islice
from typing import Any, NamedTuple
from uuid import UUID

from scalable.api.binary import schemas
from scalable.api.binary.bundles import Bundle
from scalable.api.binary.connection import PROBE_SECONDS, Connection
from scalable.api.binary.deduplication import (
    Deduplicator,
    SequenceDeduplicator,
    choose_deduplicator,
    generate_name,
)
from scalable.api.binary.errors import ServerError, describe
from scalable.api.binary.exclusive import ExclusiveAccess
from scalable.api.binary.handlers import handles
from scalable.api.binary.names import choose_stored_name, parse_topic, transaction_id
from scalable.api.binary.records import Route
from scalable.api.binary.topics import find_topic
from scalable.api.binary.write_pauses import wait_until_resumed
from scalable.api.sessions.joins import take_turn
from scalable.api.sessions.lifetime import known_error
from scalable.api.sessions.producer import (
    MAX_QUEUED_BYTES,
    AtomicProducerSession,
)
from scalable.domain import errors
from scalable.domain.access import Permission
from scalable.domain.configuration.settings import DEDUPLICATION
from scalable.domain.errors import ScalableError
from scalable.domain.exclusive_access import AccessMode
from scalable.domain.names import NamespaceName, TopicName
from scalable.metadata import presence, topics
from scalable.metadata.producers import is_leased
from scalable.node import fairness, pubsub
from scalable.node.appender import BATCH_MEMORY_BYTES
from scalable.node.notifier import notifier, producer_name_key
from scalable.node.runtime import node
from scalable.pulsar.protocol import commands
from scalable.pulsar.protocol.frames import Head
from scalable.pulsar.protocol.protobuf import Message
from scalable.pulsar.protocol.records import split_entry
from scalable.services import policies, quotas, write_pauses
from scalable.services.messages import commit_order, streams
from scalable.services.topics.dead_letters import create_initial_subscription
from scalable.storage.postgres.disk import TOAST_THRESHOLD_BYTES
from scalable.storage.types import AppendResult
from scalable.utils.futures import wait_for_result

MAX_REQUEST_BATCHES = 512
CLOSE_SECONDS = 15.0
"""How long CLOSE_PRODUCER waits for the producer's entries. By default, the Java client gives up after 30."""
REMOTE_PROBE_SECONDS = PROBE_SECONDS + 3
"""How long a producer waits for another node to find out that the holder of its name is gone."""
REMOTE_POLL_SECONDS = 0.5
ENTRY_ERRORS = (
    errors.InvalidRequest,
    errors.TooLarge,
    errors.TransactionAborted,
    errors.TransactionCommitted,
    errors.TransactionConflict,
    errors.TransactionExpired,
    errors.TransactionSequenceUsed,
    errors.TransactionTooLarge,
    errors.TransactionUnknown,
)
"""Errors that fail one send, because sending it again cannot succeed. Others make the client reconnect."""

_by_name: dict[tuple[int, str], Producer] = {}
"""This node's producers by incarnation and name."""


class Waiting(NamedTuple):
    """A SEND that has no answer yet."""

    command: commands.Send
    entry: bytes

    @property
    def sequence_id(self) -> int:
        return max(self.command.sequence_id, self.command.highest_sequence_id)

    @property
    def transaction_id(self) -> UUID | None:
        command = self.command
        return transaction_id(command) if command.txnid_least_bits or command.txnid_most_bits else None

    @property
    def size_bytes(self) -> int:
        return len(self.entry) + BATCH_MEMORY_BYTES


def _select_leading(queue: Iterable[Waiting], limit: int) -> list[Waiting]:
    """Return the entries that can share a request, whatever their transactions.

    An entry that may repeat one of another transaction must wait. Only the stored original shows whether a
    receipt for the duplicate would lose its messages.
    """
    selected: list[Waiting] = []
    transaction_ids: set[UUID | None] = set()
    highest_sequence_id = -1

    for waiting in islice(queue, limit):
        transaction_ids.add(waiting.transaction_id)
        if len(transaction_ids) > 1 and waiting.sequence_id <= highest_sequence_id:
            break
        selected.append(waiting)
        highest_sequence_id = max(highest_sequence_id, waiting.sequence_id)
    return selected


class Producer:
    """Converts a producer's entries and stores them through its session."""

    _route: Route
    _deduplicator: Deduplicator

    def __init__(self, connection: Connection, command: commands.Producer) -> None:
        self._connection = connection
        self._id = command.producer_id
        self._target = parse_topic(command.topic)
        self.topic, self.segment_id, _ = self._target
        self._session = AtomicProducerSession(self.end_producer, connection.subject, self._target.topic)
        if self._target.segment_id is None:
            self._session.load_source = "classic"

        self._waiting: deque[Waiting] = deque()
        self._arrived = asyncio.Event()
        self._answered = asyncio.Event()
        self._attempted = 0
        """How many of the waiting entries are in the current request."""
        self._retry_singly = 0
        """How many entries get a request each, to find out which of them made a shared request fail."""
        self._single_segment_epoch: int | None = None
        """The layout's epoch in which `_check_encrypted_batch` last passed."""

        self._opened = asyncio.Event()
        self._is_ready = False
        self._turn = AsyncExitStack()
        """Holds the producer's turn to join while it opens."""
        self._has_waited = False
        """Whether the client has been told to wait for the end of a pause."""
        self._has_sent_early = False
        self._moving: asyncio.Task[None] | None = None
        self._key: tuple[int, str] | None = None
        """The producer's key in `_by_name`, once it has its name."""
        self._access: ExclusiveAccess | None = None
        self._closing: asyncio.Task[None] | None = None
        self.fenced_by: ScalableError | None = None
        """The failed send after which the client must not open this producer again."""

    # Lifecycle

    async def open(self, command: commands.Producer, previous: Producer | None) -> None:
        try:
            if previous is not None:
                await previous.close()
                if previous.fenced_by is not None:
                    raise errors.ProducerFenced(problem=describe(previous.fenced_by))

            async with self._turn:
                await self._take_turn()
                reply = await self._open(command)
            if self._closing is not None:
                raise errors.Unavailable(reference="producer closed while opening")
        except BaseException:
            self._start_closing()
            raise
        finally:
            self._opened.set()

        self._is_ready = True
        self._session.spawn(self._store_entries())
        self._connection.send(reply)

        # An old client mistakes "not ready" for a success. It must send the ignored entries again, or its
        # next ones would leave a gap.
        if self._has_sent_early:
            self.end_producer(errors.Unavailable(reference="entries sent while the writes were paused"))

    def _is_abandoned(self) -> bool:
        return self._closing is not None or self._connection.is_closed

    async def _take_turn(self) -> None:
        await self._turn.enter_async_context(take_turn(is_abandoned=self._is_abandoned))

    async def _open(self, command: commands.Producer) -> commands.ProducerSuccess:
        connection = self._connection
        session = self._session
        topic, segment_id, _ = self._target
        is_shared = command.producer_access_mode == AccessMode.SHARED

        await session.authorize()
        incarnation = await find_topic(
            connection, topic, Permission.PRODUCE, create=segment_id is None, recreate=command.epoch == 0
        )
        # A producer that has lost its connection may lack receipts. It can resend until a pause refuses it.
        if command.epoch == 0:
            await node.call(write_pauses.require_unpaused, incarnation=incarnation, subject=session.subject)
        record, has_policy = await node.call(self._prepare_topic, is_shared=is_shared)

        name = command.producer_name or generate_name(has_policy=has_policy)
        is_named = bool(command.producer_name) and command.user_provided_producer_name
        stored_name = choose_stored_name(name, segment_id)
        deduplicator_class = choose_deduplicator(name, has_policy=has_policy)

        schema_version = await schemas.register(connection, topic, command.schema)
        reply = commands.ProducerSuccess(
            request_id=command.request_id, producer_name=name, schema_version=schema_version
        )

        if not is_shared:
            await self._turn.aclose()  # The lease may take long, and other clients must not wait for that.
            # Without an epoch, the lease of its own dead connection would fence the producer for good.
            if command.producer_access_mode == AccessMode.EXCLUSIVE and not command.HasField("topic_epoch"):
                namesake = _by_name.get((incarnation, stored_name))
                if namesake and await self._is_gone(namesake):
                    await namesake.close()

            access = self._access = ExclusiveAccess(connection, command, incarnation, stored_name)
            session.lease_id, reply.topic_epoch = await access.acquire(is_abandoned=self._is_abandoned)
            session.spawn(access.keep(session.lease_id, is_storing=lambda: bool(self._waiting)))

        # This follows the lease, so that an exclusive producer keeps its place during a pause.
        if self._id in connection.paused_producer_ids:
            await self._wait_for_resume(incarnation, reply)

        needs_unique_name = is_shared and deduplicator_class is SequenceDeduplicator
        await self._claim(incarnation, stored_name, is_named=is_named, everywhere=needs_unique_name)
        if command.initial_subscription_name:
            await self._create_subscription(command.initial_subscription_name)

        stored_mark = await session.open(
            stored_name,
            incarnation,
            "idle" if is_named else "close",
            client_version=connection.client_version,
            address=connection.address,
        )
        self._route = Route(record.layout, segment_id, name)
        self._deduplicator = deduplicator_class(session, stored_mark, routes=segment_id is None)
        reply.last_sequence_id = self._deduplicator.last_sequence_id
        return reply

    async def _wait_for_resume(self, incarnation: int, reply: commands.ProducerSuccess) -> None:
        """Keep the request open while the writes are paused, as if the producer were waiting for a lease.

        Each refusal would double the client's wait, up to a minute. Each admission would restart the C++
        client's send timeout, which would thus never expire.
        """
        connection = self._connection
        subject = self._session.subject
        try:
            await node.call(write_pauses.require_unpaused, incarnation=incarnation, subject=subject)
        except errors.WritesPaused:
            await self._turn.aclose()
            connection.detach_request()
            connection.send(
                commands.ProducerSuccess(
                    request_id=reply.request_id,
                    producer_name=reply.producer_name,
                    schema_version=reply.schema_version,
                    producer_ready=False,
                )
            )

            self._has_waited = True
            await wait_until_resumed(incarnation, subject, is_abandoned=self._is_abandoned)
            await self._take_turn()

        connection.paused_producer_ids.discard(self._id)

    def _prepare_topic(self, *, is_shared: bool) -> tuple[topics.TopicRecord, bool]:
        """Return the topic and whether it has the deduplication policy. Raise what would fail each send."""
        name, segment_id, _ = self._target
        record = _read_writable(name, segment_id)
        if segment_id is not None and not record.layout.get(segment_id).is_active:
            raise errors.SegmentTerminated(segment_id=segment_id, epoch=record.epoch)
        if is_shared and is_leased(record.incarnation):
            raise errors.TopicLeased

        # Small and large payloads can be on different disks, so the check tries one of each.
        quotas.admit(record.incarnation, [b"", bytes(TOAST_THRESHOLD_BYTES + 1)])

        if segment_id is None:
            commit_order.start_commit_timestamps(name=name)

        namespace = NamespaceName(name.tenant, name.namespace)
        has_policy = bool(policies.get_setting(scope=namespace, setting=DEDUPLICATION).override)
        return record, has_policy

    async def _claim(self, incarnation: int, name: str, *, is_named: bool, everywhere: bool) -> None:
        """Take the name on this node, or raise ProducerBusy.

        With `everywhere`, the name must be free on the other nodes too, because two producers that share it
        would drop each other's entries as duplicates.
        """
        while (holder := _by_name.get((incarnation, name))) is not None:
            has_same_role = holder._connection.subject.role == self._connection.subject.role
            has_reconnected = has_same_role and not is_named  # Only then does a generated name come back.
            may_replace = has_reconnected or self._access is not None or holder._is_abandoned()
            if not may_replace and not await self._is_gone(holder):
                raise errors.ProducerBusy(producer=name)

            holder.end_producer(errors.ProducerBusy(producer=name))
            await holder.close()

        _by_name[incarnation, name] = self
        self._key = incarnation, name

        if everywhere and is_named:
            await self._wait_for_other_nodes(incarnation, name)
            self._session.spawn(self._probe_on_request(incarnation, name))

    async def _is_gone(self, holder: Producer) -> bool:
        """Return whether the client of the producer that has this one's name has left."""
        if holder._connection is not self._connection and not holder._is_abandoned():
            await self._turn.aclose()  # Other clients must not wait for the holder's.
            await holder._connection.probe()
        return holder._is_abandoned()

    async def _wait_for_other_nodes(self, incarnation: int, name: str) -> None:
        """Raise ProducerBusy if another node has a producer with this name, whose client is still there."""
        if not await node.call(presence.has_producer, incarnation, name=name):
            return

        await self._turn.aclose()
        pubsub.notify_other_nodes([producer_name_key(incarnation, name)])
        for _ in range(round(REMOTE_PROBE_SECONDS / REMOTE_POLL_SECONDS)):
            await asyncio.sleep(REMOTE_POLL_SECONDS)
            if self._is_abandoned():
                break
            if not await node.call(presence.has_producer, incarnation, name=name):
                return
        raise errors.ProducerBusy(producer=name)

    async def _probe_on_request(self, incarnation: int, name: str) -> None:
        """Check the connection whenever a producer on another node asks for the name, until cancelled."""
        with notifier.watch(producer_name_key(incarnation, name)) as watch:
            while True:
                await watch.wait()
                await self._connection.probe()

    async def _create_subscription(self, subscription: str) -> None:
        topic = self._target.topic
        subject = self._connection.subject
        await find_topic(self._connection, topic, Permission.CONSUME, create=False)
        await node.call(create_initial_subscription, name=topic, subscription=subscription, subject=subject)

    async def finish(self) -> None:
        """Answer the waiting entries, then close for good. Errors are logged, and not raised.

        The Java client completes its remaining sends only if the request succeeds in time. Until it has done
        so, a V5 producer sends nothing to the children of a sealed segment.
        """
        event = f"Closing the producer {self._session.producer} ({self._target.topic}) early"
        try:
            async with asyncio.timeout(CLOSE_SECONDS):
                await self._wait_until(0)
                if self._is_ready and not await self._continues_in_children():
                    await self._session.finish()
                await self.close()
        except TimeoutError:
            self._connection.log(event, errors.ProducerCloseTimeout(limit_seconds=CLOSE_SECONDS))
        except Exception as error:
            self._connection.log(event, known_error(error))
        finally:
            self._start_closing()

    async def _continues_in_children(self) -> bool:
        """A V5 client closes a sealed segment's producer. Watermarks must still wait for its messages."""
        segment_id = self._target.segment_id
        if segment_id is None:
            return False

        incarnation = self._session.incarnation
        return await node.call(streams.is_terminated, incarnation=incarnation, segment_id=segment_id)

    async def close(self) -> None:
        await wait_for_result(self._start_closing())

    def _start_closing(self) -> asyncio.Task[None]:
        self._stop()
        if self._closing is None:
            self._closing = self._connection.spawn_detached(self._release())
        return self._closing

    def _stop(self) -> None:
        """Discard the waiting entries. They have no receipt, so the client sends them again or fails them."""
        self._is_ready = False
        self._session.stop()
        self._answered.set()

    async def _release(self) -> None:
        if self._access is not None:
            self._access.wake()

        await self._opened.wait()
        try:
            await self._session.release()
            if self._access is not None:
                await self._access.release()
        finally:
            if self._key is not None:
                del _by_name[self._key]
            if (table := self._connection.table(Producer)).get(self._id) is self:
                del table[self._id]

    def end_producer(self, error: ScalableError) -> None:
        """Make the client open the producer again. If the error lasts, that request reports it."""
        if self._is_ready:
            self._access = None  # The lease stays, so that nobody takes over before the client is back.
            self._connection.log(
                f"Closing the producer {self._session.producer} ({self._target.topic})", error
            )
            self._connection.send(
                commands.CloseProducer(producer_id=self._id, request_id=commands.NO_REQUEST)
            )
        self._start_closing()

    def follow_move(self) -> None:
        """Answer the waiting entries, and make the client open the producer on the topic's new node."""
        if self._is_ready and self._moving is None:
            self._moving = self._connection.spawn_detached(self._close_for_move())

    async def _close_for_move(self) -> None:
        # An entry that is stored without a receipt would be sent again, and not every producer deduplicates.
        await self._wait_until(0)
        # The new node would refuse a name that is still listed.
        await node.presence.remove(self._session)
        self.end_producer(errors.TopicMoved(topic=str(self.topic)))

    # Entries

    def send(self, waiting: Waiting) -> Coroutine[Any, Any, None] | None:
        """Queue an entry. Return a coroutine that waits until there is room for more."""
        if not self._is_ready or self._moving is not None:
            self._has_sent_early |= self._has_waited
            return None

        self._waiting.append(waiting)
        self._session.count_queued(waiting.size_bytes)
        self._arrived.set()
        return self._wait_for_room()

    async def _wait_for_room(self) -> None:
        await self._wait_until(MAX_QUEUED_BYTES)
        await self._session.wait_for_memory()

    async def _wait_until(self, max_waiting_bytes: int) -> None:
        while self._is_ready and self._session.queued_bytes > max_waiting_bytes:
            self._answered.clear()
            await self._answered.wait()

    async def _store_entries(self) -> None:
        while self._is_ready:
            if self._waiting:
                await self._store_next()
            else:
                self._arrived.clear()
                await self._arrived.wait()

    async def _store_next(self) -> None:
        """Try to store the leading entries. They stay in the queue until they are answered."""
        try:
            bundles = await self._convert()
            batches = [batch for bundle in bundles for batch in bundle.batches]
            results = await self._session.store(batches) if batches else []
        except ScalableError as error:
            self._deduplicator.rewind()
            await self._recover(error)
        else:
            self._deduplicator.commit()
            self._send_receipts(bundles, results)

    async def _convert(self) -> list[Bundle]:
        """Convert as many leading entries as one request can take, and count them in `_attempted`."""
        self._attempted = 0
        free_messages, free_bytes = await self._session.wait_for_room()
        free_batches = MAX_REQUEST_BATCHES
        max_entries = 1 if self._retry_singly else MAX_REQUEST_BATCHES

        bundles: list[Bundle] = []
        for waiting in _select_leading(self._waiting, max_entries):
            if min(free_batches, free_messages, free_bytes) <= 0:
                break
            self._attempted += 1

            entry = split_entry(waiting.entry)
            transaction = waiting.transaction_id
            if entry.metadata.encryption_keys and entry.metadata.num_messages_in_batch > 1:
                await self._check_encrypted_batch()
            mark = await self._deduplicator.mark(waiting.sequence_id, entry, transaction)

            has_joined = False
            if bundles and not transaction:
                has_joined = bundles[-1].add(entry, mark)
            if not has_joined:
                await fairness.current().wait_for_time_slice()
                bundles.append(Bundle(entry, mark, transaction))

            bundle = bundles[-1]
            if bundle.is_open:  # It is converted at the end. At worst, each of its entries becomes a batch.
                free_batches -= 1
                free_messages -= 1
                free_bytes -= len(waiting.entry)
            else:
                batches = await bundle.convert(self._route)
                free_batches -= len(batches)
                free_messages -= sum(accepted.batch.header.count for accepted in batches)
                free_bytes -= sum(len(accepted.publish.batch) for accepted in batches)

        for bundle in bundles:
            if bundle.is_open:
                await fairness.current().wait_for_time_slice()
                await bundle.convert(self._route)
        return bundles

    async def _check_encrypted_batch(self) -> None:
        """Refuse a batch whose hidden keys can belong to different segments, now or after a split."""
        if self._route.segment_id is not None or self._route.layout.epoch == self._single_segment_epoch:
            return

        record = await node.call(topics.read_active, self._session.topic)
        effective = policies.resolve_auto_scale_policy(
            topic=record.auto_scale_policy, namespace=record.namespace_policy
        )
        if max(len(record.layout.active), effective.policy.max_segments) > 1:
            raise errors.FeatureUnsupported(
                feature="encrypted batches on a topic that can have several segments",
                remedy="Turn off the producer's batching, or use a topic with one segment and maxSegments 1.",
            )

        self._single_segment_epoch = record.layout.epoch

    async def _recover(self, error: ScalableError) -> None:
        """Prepare another attempt or fail an entry. Raise the error if the client must reconnect."""
        if isinstance(error, errors.SegmentTerminated) and self._route.segment_id is not None:
            # The client has all earlier receipts, so it sends exactly the rest to the children.
            for waiting in self._pop(len(self._waiting)):
                self._send_error(waiting, ServerError.TOPIC_TERMINATED, error)
        elif isinstance(error, errors.SegmentTerminated | errors.SegmentNotFound):
            await self._update_route(error)
        elif isinstance(error, errors.BatchPartlyDuplicate):  # An earlier connection was still storing.
            await self._update_stored_mark(error)
        elif isinstance(error, errors.WritesPaused) and self._attempted == 1:
            # Holding the entry here would store it even after the client has reported its timeout.
            self._connection.paused_producer_ids.add(self._id)
            raise error
        elif not isinstance(error, (*ENTRY_ERRORS, errors.WritesPaused)):
            raise error
        elif self._attempted > 1:  # Any of the entries can have caused the error.
            self._retry_singly = self._attempted
        else:
            [waiting] = self._pop(1)
            self._refuse(waiting, error)

    async def _update_route(self, error: ScalableError) -> None:
        """Route with the topic's new layout. Raise the error if there is none, because it would recur."""
        route = self._route
        record = await node.call(_read_writable, self._session.topic, route.segment_id)
        if record.incarnation != self._session.incarnation or record.layout.epoch == route.layout.epoch:
            raise error

        self._route = route._replace(layout=record.layout)

    async def _update_stored_mark(self, error: ScalableError) -> None:
        """Read the producer's highest mark again. Raise the error if the mark has not risen."""
        session = self._session
        state = await node.call(
            streams.producer_state, name=session.topic, producer=session.producer, role=session.subject.role
        )
        if state.last_sequence <= self._deduplicator.stored:
            raise error

        self._deduplicator.stored = state.last_sequence

    def _pop(self, count: int) -> list[Waiting]:
        answered = [self._waiting.popleft() for _ in range(count)]
        self._session.count_queued(-sum(waiting.size_bytes for waiting in answered))
        self._retry_singly = max(0, self._retry_singly - count)
        self._answered.set()
        return answered

    def _send_receipts(self, bundles: Sequence[Bundle], results: Sequence[AppendResult]) -> None:
        remaining_results = iter(results)
        has_timestamps = self._route.segment_id is None
        ids: list[tuple[int, int]] = []
        for bundle in bundles:
            ids += bundle.list_ids(remaining_results, has_timestamps=has_timestamps)

        # One command is changed and encoded again for each receipt.
        head = Head(commands.SendReceipt(producer_id=self._id, sequence_id=0))
        receipt = head.command
        message_id = receipt.message_id

        frames = []
        for (command, _), entry_id in zip(self._pop(len(ids)), ids, strict=True):
            receipt.sequence_id = command.sequence_id
            receipt.highest_sequence_id = command.highest_sequence_id
            message_id.ledger_id, message_id.entry_id = entry_id
            frames.append(head.encode())

        if self._is_ready:
            self._connection.send_encoded(frames)

    def _refuse(self, waiting: Waiting, error: ScalableError) -> None:
        """Fail one send in the only way that keeps this kind of client from sending it forever."""
        request = f"a message of the producer {self._session.producer} ({self._target.topic})"
        self._connection.record_refusal(request, error)

        if self._connection.is_java:
            self._send_error(waiting, ServerError.NOT_ALLOWED, error)
        elif self._connection.is_cpp:
            self._send_error(waiting, ServerError.CHECKSUM, error)
        else:  # The Go client cannot fail a single send. It fails all of them if its producer is fenced.
            self._reply(commands.CloseProducer(producer_id=self._id, request_id=commands.NO_REQUEST))
            self.fenced_by = error
            self._is_ready = False

    def _send_error(self, waiting: Waiting, code: ServerError, error: ScalableError) -> None:
        # Java knows a batch by its highest id, and C++ by the only one that it sends.
        self._reply(
            commands.SendError(
                producer_id=self._id, sequence_id=waiting.sequence_id, error=code, message=describe(error)
            )
        )

    def _reply(self, command: Message) -> None:
        if self._is_ready:  # Otherwise the id may belong to the producer's successor.
            self._connection.send(command)


@handles(commands.Producer)
def open_producer(connection: Connection, command: commands.Producer) -> Coroutine[Any, Any, None]:
    table = connection.table(Producer)
    producer = Producer(connection, command)
    previous = table.get(command.producer_id)
    table[command.producer_id] = producer
    return producer.open(command, previous)


@handles(commands.Send)
def send(connection: Connection, command: commands.Send, entry: bytes) -> Coroutine[Any, Any, None] | None:
    """Ignore the entries of a closed producer. The client sends them again when it has reopened it."""
    producer = connection.table(Producer).get(command.producer_id)
    return producer.send(Waiting(command, entry)) if producer else None


@handles(commands.CloseProducer)
async def close_producer(connection: Connection, command: commands.CloseProducer) -> None:
    if producer := connection.table(Producer).get(command.producer_id):
        await producer.finish()
    connection.paused_producer_ids.discard(command.producer_id)
    connection.send(commands.Success(request_id=command.request_id))


def _read_writable(name: TopicName, segment_id: int | None) -> topics.TopicRecord:
    """Read the active segments, and the one that a V5 producer is tied to even if it is sealed."""
    return topics.read_active(name, including=[] if segment_id is None else [segment_id])
