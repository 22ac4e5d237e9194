"""Send parsed input through a producer, and account for every message that was read.

The parsers are synchronous. The event loop runs whenever they have filled a batch or need more input, so a
message is submitted before the command waits for the next line, and a slow server stops the reading.
"""

import asyncio
import io
import os
import signal
import stat
import time
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import IO, Any, cast

import click

from scalable.cli.input_errors import InputRefused
from scalable.cli.resuming import get_delivery_time, get_sequence
from scalable.cli.signals import handling_signals
from scalable.client import AsyncProducer, ConnectionLost, MessageId, OutgoingMessage
from scalable.client.producer.receipts import AsyncBatchReceipt
from scalable.client.threads import DaemonExecutor
from scalable.domain.errors import BatchInvalid, MessageTooLarge, ScalableError
from scalable.wire.files.messages import BadInput, InputMessage
from scalable.wire.records.batch import NO_SEQUENCE

BATCH_MESSAGES = 1_000
BATCH_BYTES = 1024 * 1024
READ_BYTES = 64 * 1024
POLL_INTERVAL_SECONDS = 0.1
LAST_READ_SECONDS = 0.5
"""How long to wait for input after a signal."""
SEND_ERRORS = (ScalableError, ConnectionLost, TimeoutError)

type Batch = list[tuple[InputMessage, int]]
"""Messages, each with the number of its repetition."""
type Receipt = AsyncBatchReceipt[list[MessageId]]


class _Stopped(Exception):
    """A signal or a failure ended the input."""


class Sender:
    """Sends one input. Afterwards, `error` and `signal_number` tell why it ended early, if it did."""

    def __init__(
        self,
        producer: AsyncProducer,
        *,
        repeat: int,
        timeout_seconds: float,
        flush_seconds: float,
        on_progress: Callable[[int], None],
    ) -> None:
        self.stored = 0
        self.duplicates = 0
        self.last_line = 0
        self.unit = "line"
        self.error: BaseException | None = None
        self.signal_number: int | None = None

        self._producer = producer
        self._repeat = repeat
        self._timeout_seconds = timeout_seconds
        self._flush_seconds = flush_seconds
        self._on_progress = on_progress

        self._runner = asyncio.Runner()
        # Windows cannot poll a pipe or a console, so a thread waits for the input.
        self._input_thread = DaemonExecutor(1, "scalable-input")
        self._parsed: Batch = []  # Read, but not yet submitted.
        self._parsed_bytes = 0
        self._submitted: dict[Receipt, Batch] = {}  # Not yet confirmed in full.
        self._submitted_count = 0
        self._progress = 0  # The lines up to the last confirmed one, times their repetitions.
        self._answered_count = 0
        self._answered_at = time.monotonic()  # When a receipt last came, or none was due.

        self._flush_deadline: float | None = None  # Set by the first signal.
        self._input_closed = False

    @property
    def unconfirmed_lines(self) -> list[int]:
        """The input lines that were read but are not known to be stored."""
        return sorted({message.line for message, _ in chain(self._parsed, *self._submitted.values())})

    def open(self, source: IO[bytes]) -> IO[bytes]:
        """Wrap the input, so that sending continues while a read waits."""
        # A thread that is still waiting at exit must not hold the lock of a buffer, or Python aborts.
        unbuffered = getattr(source, "raw", source)
        read = partial(self._read, unbuffered, may_wait=is_live(source))
        return io.BufferedReader(_CallbackReader(read, unbuffered), READ_BYTES)

    def send(self, messages: Iterable[InputMessage]) -> None:
        """Connect, send and flush. Only a failure to connect is raised."""
        with self._runner:
            self._runner.run(self._producer.start(min(30, self._timeout_seconds)))
            with handling_signals(self._on_signal, signal.SIGINT, signal.SIGTERM):
                input_error = self._parse(messages)
                self._run(self._submit_parsed())
                self._run(self._wait_for_receipts())

                error = self.error or input_error
                with suppress(*SEND_ERRORS):  # `unconfirmed_lines` reports these messages.
                    self._runner.run(self._producer.close(POLL_INTERVAL_SECONDS))

        self._count_partial_batches()
        self.error = InputRefused(error) if isinstance(error, BadInput) else error

    def _parse(self, messages: Iterable[InputMessage]) -> Exception | None:
        """Queue the messages until the input ends, and return the error that ended it, if any."""
        try:
            with suppress(_Stopped):
                for message in messages:
                    self.last_line = message.line
                    self.unit = message.unit
                    self._queue(message)
        except (BadInput, click.ClickException, OSError, *SEND_ERRORS) as error:
            return error
        return None

    def _queue(self, message: InputMessage) -> None:
        for repetition in range(self._repeat):
            self._parsed.append((message, repetition))
            self._parsed_bytes += len(message.record.value or b"")

            if len(self._parsed) >= BATCH_MESSAGES or self._parsed_bytes >= BATCH_BYTES:
                self._run(self._submit_parsed())
                if self.error:
                    raise _Stopped
            if self.signal_number:
                break

    def _read(self, source: IO[bytes], size_bytes: int, *, may_wait: bool) -> bytes:
        if may_wait:  # Otherwise the next lines are already there, and can fill the batch.
            self._run(self._submit_parsed())
        if self.error or self._input_closed:
            raise _Stopped

        # Read once more after a signal, because the lines left in a pipe would be lost.
        self._input_closed = self.signal_number is not None
        reading = self._input_thread.submit(_read_blocking, source, size_bytes)
        self._run(self._wait_for_input(reading))
        if self.error or reading.cancelled() or not reading.done():
            raise _Stopped
        return reading.result()

    async def _wait_for_input(self, reading: Future[bytes]) -> None:
        arrival = asyncio.wrap_future(reading)
        try:
            while not (self.error or self.signal_number or arrival.done()):
                await asyncio.wait([arrival], timeout=POLL_INTERVAL_SECONDS)
            if self.signal_number:
                await asyncio.wait([arrival], timeout=min(LAST_READ_SECONDS, self._flush_seconds / 2))
        finally:
            arrival.cancel()  # `_read` takes the result or the error from `reading`.

    async def _wait_for_receipts(self) -> None:
        while self._producer.pending_messages:
            with suppress(TimeoutError):
                await self._producer.flush(POLL_INTERVAL_SECONDS)

    async def _submit_parsed(self) -> None:
        size = len(self._parsed)
        self._parsed_bytes = 0

        while self._parsed and not self.error:
            batch = self._parsed[:size]
            try:
                future = await self._producer.submit_batch([_to_outgoing(*entry) for entry in batch])
            except (BatchInvalid, MessageTooLarge) as error:
                # None of a refused batch is queued, so halving it sends the lines before the bad one.
                size = len(batch) // 2
                if size:
                    continue
                message, _ = batch[0]
                raise BadInput(message.line, f"cannot be sent: {error.reason}", message.unit) from error

            receipt = cast(Receipt, future)
            del self._parsed[:size]
            self._submitted[receipt] = batch
            self._submitted_count += len(batch)
            receipt.add_done_callback(self._on_receipt)

    def _on_receipt(self, receipt: Receipt) -> None:
        if error := receipt.exception():
            self.error = self.error or error
            return

        message, repetition = self._submitted.pop(receipt)[-1]
        self._progress = max(self._progress, (message.line - 1) * self._repeat + repetition + 1)
        self._count(receipt.result())

    def _count(self, message_ids: list[MessageId]) -> None:
        duplicates = sum([message_id.duplicate for message_id in message_ids])
        self.duplicates += duplicates
        self.stored += len(message_ids) - duplicates

    def _count_partial_batches(self) -> None:
        """Some segments may have stored their part of a batch that has failed or is overdue."""
        for receipt, batch in self._submitted.items():
            message_ids = receipt.known_ids
            self._count([message_id for message_id in message_ids if message_id is not None])
            batch[:] = [entry for entry, known in zip(batch, message_ids, strict=True) if known is None]

    def _run(self, step: Coroutine[Any, Any, None]) -> None:
        try:
            self._runner.run(self._supervise(step))
        except (BadInput, *SEND_ERRORS) as error:
            self.error = self.error or error

    async def _supervise(self, step: Coroutine[Any, Any, None]) -> None:
        """Run a step until it finishes, the server stalls or the time to flush runs out."""
        self._note_answers()
        task = asyncio.create_task(step)
        while True:
            await asyncio.wait([task], timeout=POLL_INTERVAL_SECONDS)
            self._note_answers()
            self._on_progress(self._progress)
            if task.done():
                return task.result()
            if self._is_overdue():
                task.cancel()
                raise ConnectionLost(1006, "the server did not confirm the messages in time")

    def _is_overdue(self) -> bool:
        now = time.monotonic()
        if self._flush_deadline is not None and now > self._flush_deadline:
            return True
        return now > self._answered_at + self._timeout_seconds

    def _note_answers(self) -> None:
        """Restart the timeout at any receipt, because a throttled batch can take longer as a whole."""
        pending_count = self._producer.pending_messages
        answered_count = self._submitted_count - pending_count
        if answered_count > self._answered_count or not pending_count:
            self._answered_count = answered_count
            self._answered_at = time.monotonic()

    def _on_signal(self, number: int) -> None:
        # A repeated signal does not shorten the flush: `timeout` and similar wrappers send two.
        if self._flush_deadline is None:
            self._flush_deadline = time.monotonic() + self._flush_seconds
        self.signal_number = number


def is_live(source: IO[bytes]) -> bool:
    """Return whether a read may wait for more input, as on a pipe or a terminal."""
    return not stat.S_ISREG(os.fstat(source.fileno()).st_mode)


def _to_outgoing(
    message: InputMessage, repetition: int
) -> OutgoingMessage[bytes] | tuple[str | None, bytes | None]:
    record = message.record
    has_sequence = record.sequence != NO_SEQUENCE
    has_labels = record.properties or record.event_time_ms or message.deliver_at_ms
    if not has_sequence and not has_labels and message.schema_version is None:
        return record.key, record.value  # The producer handles pairs much faster.

    return OutgoingMessage(
        record.key,
        record.value,
        properties=record.properties or None,
        event_time_ms=record.event_time_ms,
        sequence=get_sequence(message, repetition) if has_sequence else None,
        deliver_at=get_delivery_time(message),
        schema_version=message.schema_version,
    )


class _CallbackReader(io.RawIOBase):
    def __init__(self, read: Callable[[int], bytes], source: IO[bytes]) -> None:
        self._read = read
        self._source = source

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return self._source.seekable()

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        return self._source.seek(offset, whence)

    def readinto(self, buffer: Any) -> int:
        data = self._read(len(buffer))
        buffer[: len(data)] = data
        return len(data)


def _read_blocking(source: IO[bytes], size_bytes: int) -> bytes:
    """Wait for data even if another process has made the shared pipe or terminal non-blocking."""
    while True:
        data: bytes | None = source.read(size_bytes)
        if data is not None:
            return data
        time.sleep(POLL_INTERVAL_SECONDS)
