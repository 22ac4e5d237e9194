"""A process that consumes with the SDK, and reports to the journal."""

import asyncio
from math import inf
from typing import TYPE_CHECKING

from scalable.client import AsyncStreamConsumer, Reject, Worker
from scalable.client.consumer.message import Message
from scalable.client.consumer.options import StreamOptions
from scalable.client.consumer.queue.consumer import NegativeAckBackoff
from scalable.client.consumer.stream.owned_range import locate
from scalable.client.consumer.stream.waits import MIN_OVERDUE_SECONDS
from scalable.client.errors import AcknowledgementOverdue, ShutdownTimeout
from tests.support.simulation.journal import Entry, Violation
from tests.support.simulation.memory import SUBSCRIPTION
from tests.support.simulation.stores import URLS

if TYPE_CHECKING:
    from tests.support.simulation.run import Simulation


class Application:
    def __init__(self, simulation: Simulation, name: str) -> None:
        self._simulation, self.name = simulation, name
        self._scenario, self._now = simulation.scenario, simulation.loop.time
        # A consumer's handler must fit into the poll interval. A short one reports a wait sooner.
        options = StreamOptions(name=name)
        if self._scenario.style == "count" or self._scenario.slowest_seconds > MIN_OVERDUE_SECONDS:
            options["max_poll_interval_seconds"] = max(
                MIN_OVERDUE_SECONDS, self._scenario.slowest_seconds + 9
            )
        if self._scenario.has_tight_bounds:
            options["prefetch_messages"] = 8
        if self._scenario.has_callbacks:
            options["on_revoked"] = self._on_revoked
        self._consumer = AsyncStreamConsumer(
            URLS[0], simulation.store.topic, SUBSCRIPTION, "token", **options
        )
        self.session_id = self._consumer._membership.session_id
        self._worker: Worker | None = None
        self._receiving: asyncio.Timeout | None = None
        self._uncommitted: list[tuple[Message, Entry]] = []
        self.is_stopping = self.has_ended = False
        self.crashed_at, self.absent_until = inf, -inf
        self.running = self.started = 0
        self._started_at = inf

    def __repr__(self) -> str:
        return self.name

    @property
    def delays_handovers(self) -> bool:
        """A consumer's `on_revoked` runs in `receive`, so a release has to wait for a slow handler."""
        is_slow = self.running > 0 and self._now() > self._started_at + 1
        return is_slow and self._scenario.has_callbacks and self._worker is None

    async def run(self, after_seconds: float) -> None:
        await asyncio.sleep(after_seconds)
        try:
            await (self._work() if self._scenario.style == "worker" else self._consume())
        except ShutdownTimeout:
            pass
        finally:
            self.has_ended = True

    def stop(self) -> None:
        self.is_stopping = True
        if self._worker:
            self._worker.stop()
        elif self._receiving and not self._receiving.expired():
            self._receiving.reschedule(0)

    async def _process(self, message: Message) -> Entry:
        simulation, location = self._simulation, locate(message)
        entry = simulation.journal.entries[location]
        simulation.trace(self, "starts", entry)
        if self.crashed_at < inf or self._consumer._receive_queue.generation < simulation.seek_generation:
            entry = Entry(
                message.key, location
            )  # Until a consumer learns of a seek, its work does not count.
        else:
            try:
                simulation.journal.start(entry, self, self._now(), is_worker=self._worker is not None)
            except Violation as violation:  # A worker would take it for a failure of the handler.
                simulation.loop.errors.append(violation)
        self.started, self._started_at = self.started + 1, self._now()
        self.running += 1
        try:
            await asyncio.sleep(simulation.draw_duration())
            if entry.failures and simulation.is_failing(entry):
                await asyncio.sleep(self._scenario.timeout_seconds)
        except asyncio.CancelledError:
            entry.holder = None
            raise
        finally:
            self.running -= 1
        return entry

    def _finish(self, entry: Entry) -> None:
        self._simulation.trace(self, "acknowledges", entry)
        entry.holder, entry.is_acknowledged = None, True

    # A worker

    async def _work(self) -> None:
        if not self.is_stopping:
            self._worker = Worker(self._consumer, self._handle, concurrency=self._scenario.concurrency)
            await self._worker.run_async()

    async def _handle(self, message: Message) -> None:
        entry = await self._process(message)
        if self._simulation.is_failing(entry):
            self._simulation.trace(self, "fails", entry)
            entry.holder, entry.failures = None, entry.failures + 1
            asked = self._scenario.retry_seconds
            entry.due_at, entry.due_by = (
                self._now() + (asked or NegativeAckBackoff().delay_seconds(count))
                for count in (entry.failures - entry.unsure_failures, entry.failures)
            )
            raise Reject("The key's database is down", delay_seconds=asked)
        self._finish(entry)

    # A consumer

    async def _consume(self) -> None:
        scenario, commit_at = self._scenario, None
        limit = {"each": 1, "count": scenario.commit_count}.get(scenario.style, inf)
        async with self._consumer:
            while not self.is_stopping:
                if message := await self._receive(commit_at):
                    self._uncommitted.append((message, await self._process(message)))
                if not message or len(self._uncommitted) >= limit or self._now() >= (commit_at or inf):
                    self._commit()
                    commit_at = None
                elif scenario.style == "timer":
                    commit_at = commit_at or self._now() + scenario.commit_seconds
            self._commit()

    async def _receive(self, deadline: float | None) -> Message | None:
        try:
            async with asyncio.timeout_at(deadline) as self._receiving:
                return await self._consumer.receive()
        except AcknowledgementOverdue:
            if self._scenario.style != "count":
                raise
        except TimeoutError:
            pass
        finally:
            self._receiving = None
        return None

    async def _on_revoked(self, _: object) -> None:
        await asyncio.sleep(self._simulation.cluster.draw_delay())
        self._commit()

    def _commit(self) -> None:
        batch, self._uncommitted = self._uncommitted, []
        if not batch:
            return
        if len(batch) == 1:
            self._consumer.acknowledge(batch[0][0])
        elif self._scenario.seed % 2:
            self._consumer.acknowledge_all()
        else:
            self._consumer.acknowledge_batch([message for message, _ in batch])
        for _, entry in batch:
            self._finish(entry)
