"""Run the demo: publish at a high rate, then a low rate, while consumers fall behind and catch up."""

import asyncio
import json
import math
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace

from launch import pulsar_storage
from launch.data_directory import RunningServices, exclusive_lock
from launch.demo.ownership import RETENTION_SECONDS, SUBSCRIPTION, require_replaceable
from launch.demo.plan import CAUGHT_UP_SECONDS, MAX_CONSUMERS, MIN_MERGES, MIN_SPLITS, ROUND_SHARE, Plan
from launch.demo.streams import Event
from launch.processes.process import LaunchError
from scalable.cli.smoke.audit import Audit
from scalable.cli.smoke.observer import Observer, run_with_background
from scalable.client import Admin, AsyncProducer, AsyncStreamConsumer, MessageId, ServiceAddress
from scalable.domain.errors import TopicNotFound

PREPARING = "preparing"
PACE_SECONDS = 0.02
MAX_BURST_SECONDS = 0.2
DELIVERY_STALL_SECONDS = 180.0


class Demo:
    """One run of the demo. The progress display reads its public attributes."""

    def __init__(self, plan: Plan, services: RunningServices, *, with_pulsar: bool = False) -> None:
        self.plan = plan
        self.audit = Audit(plan.events)
        self.phase = PREPARING
        self.sent = 0
        self.consumers = plan.stream.first_consumers
        self.working: set[int] = set()
        """The consumers that have handled an event."""
        self.peak_backlog = 0
        self.catch_up_seconds: float | None = None
        """How long the backlog lasted after more consumers joined, if it cleared before the last event."""
        self.payloads: pulsar_storage.Payloads | None = None
        self._with_pulsar = with_pulsar
        self._services = services
        self._topic = plan.stream.topic
        self._admin = Admin(services.url, services.admin_token, retry_timeout_seconds=DELIVERY_STALL_SECONDS)
        address = ServiceAddress(services.url, services.admin_token)
        self.observer = Observer(self._admin, address, self._topic, client="demo")
        self._scaled_out = asyncio.Event()
        self._started_at = time.monotonic()
        self._last_delivery_at = time.monotonic()

    @property
    def seconds(self) -> float:
        return time.monotonic() - self._started_at

    @property
    def backlog(self) -> int:
        return self.sent - self.audit.distinct

    async def run(self) -> None:
        """Run all phases. Raise LaunchError if one stalls or the topic is in use."""
        lock = self._services.data_directory / f"demo-{self._topic.name}.lock"
        hint = "wait for it to finish, or choose another data set with --stream"
        with exclusive_lock(lock, f"a demo with {self._topic}", hint):
            await self._run()

    async def _run(self) -> None:
        events = asyncio.create_task(asyncio.to_thread(self.plan.stream.read, self.plan.events))
        background: list[asyncio.Task[None]] = []
        try:
            await asyncio.to_thread(self._recreate_topic)
            background.append(asyncio.create_task(self.observer.run()))
            background += (asyncio.create_task(self._consume(number)) for number in range(MAX_CONSUMERS))
            background.append(asyncio.create_task(self._time_catch_up()))
            await run_with_background(self._run_phases(await events), background)
        finally:
            for task in background:
                task.cancel()
            await asyncio.gather(*background, return_exceptions=True)
            self._admin.close()

    def _recreate_topic(self) -> None:
        if self._with_pulsar:
            pulsar_storage.check_cluster(self._services.data_directory)
        with suppress(TopicNotFound):
            require_replaceable(self._admin, self.plan.stream)
            self._admin.delete_topic(self._topic, force=True)
        self._admin.create_topic(self._topic, properties={"demo": self._topic.name})
        self._admin.set_policy(self._topic, self.plan.policy)
        self._admin.set_retention(self._topic, RETENTION_SECONDS)
        if self._with_pulsar:
            self._admin.apply_changes(
                [{"target": self._topic.path, "setting": "storageBackend", "new": "pulsar"}]
            )
        self._admin.create_subscription(self._topic, SUBSCRIPTION)

    async def _run_phases(self, events: Iterator[Event]) -> None:
        async with AsyncProducer(
            self._services.url,
            self._topic,
            self._services.admin_token,
            name="demo",
            send_timeout_seconds=DELIVERY_STALL_SECONDS,
        ) as producer:
            await self._warm_up(producer, events)
            await self._publish_hot(producer, events)
            await self._publish_cold(producer, events)
            self.phase = "flushing"
        self.phase = "consuming the backlog"
        await self._until_all_consumed()
        await self._wait_for_scaling()
        await self._wait_for_load_report()
        if self._with_pulsar:
            self.payloads = await asyncio.to_thread(
                pulsar_storage.locate_payloads, self._admin, self._topic, self._services.data_directory
            )
        self.phase = "done"

    async def _warm_up(self, producer: AsyncProducer, events: Iterator[Event]) -> None:
        """Publish slowly until Spark reports load, because the autoscaler cannot react before then."""
        self.phase = "waiting for Spark's first load report"
        measured = asyncio.create_task(
            self.observer.until(
                lambda: self.observer.stats.load_known,
                description="a load report from Spark (not available with --no-spark)",
            )
        )
        max_events = self.plan.events // 4
        await self._pace(producer, events, max_events, self.plan.warm_up_rate, should_stop=measured.done)
        await measured

    async def _publish_hot(self, producer: AsyncProducer, events: Iterator[Event]) -> None:
        """Publish at the full rate, and add consumers once there is a backlog.

        While splits are late, slow down to make the remaining events last.
        """
        self.phase = "hot"
        last = self.plan.events - self.plan.cold_events
        await self._pace(producer, events, int((last - self.sent) * ROUND_SHARE), self.plan.hot_rate)
        if self.plan.expects_scaling:
            self.consumers = MAX_CONSUMERS
            self._scaled_out.set()
        slow = self.plan
        while self.plan.expects_scaling and self.sent < last and not self._has_split_enough():
            self.phase = "hot, at a lower rate and threshold"
            slow = slow.slowed()
            await self._set_policy(slow)
            count = math.ceil((last - self.sent) * ROUND_SHARE)
            await self._pace(producer, events, count, slow.hot_rate, should_stop=self._has_split_enough)
        if slow is not self.plan:
            self.phase = "hot"
            await self._set_policy(replace(self.plan, window_seconds=slow.window_seconds))
        await self._pace(producer, events, last - self.sent, self.plan.hot_rate)

    async def _set_policy(self, plan: Plan) -> None:
        await asyncio.to_thread(self._admin.set_policy, self._topic, plan.policy)

    def _has_split_enough(self) -> bool:
        return self.observer.stats.splits >= MIN_SPLITS

    async def _publish_cold(self, producer: AsyncProducer, events: Iterator[Event]) -> None:
        self.phase = "cold"
        if self.catch_up_seconds is not None:
            self.consumers = self.plan.stream.first_consumers
        await self._pace(producer, events, self.plan.events - self.sent, self.plan.cold_rate)

    async def _pace(
        self,
        producer: AsyncProducer,
        events: Iterator[Event],
        count: int,
        rate: float,
        *,
        should_stop: Callable[[], bool] = lambda: False,
    ) -> None:
        """Publish up to `count` events at no more than `rate` per second."""
        last, due, previous = self.sent + count, float(self.sent + 1), time.monotonic()
        while self.sent < last and not should_stop():
            while self.sent < min(last, int(due)):
                await self._send(producer, next(events))
            await asyncio.sleep(PACE_SECONDS)
            now = time.monotonic()
            # Limit catching up after a stall. A burst would starve the consumers on this event loop.
            due, previous = due + rate * min(now - previous, MAX_BURST_SECONDS), now

    async def _send(self, producer: AsyncProducer, event: Event) -> None:
        delivered = await producer.submit(event.key, event.value, event_time_ms=event.time_ms)
        self.sent += 1
        self.peak_backlog = max(self.peak_backlog, self.backlog)
        delivered.add_done_callback(lambda done: self._on_receipt(event, done))

    def _on_receipt(self, event: Event, done: asyncio.Future[MessageId]) -> None:
        if done.cancelled() or done.exception() is not None:
            self.audit.failures.append(
                f"event {event.number}: {done if done.cancelled() else done.exception()}"
            )
        else:
            self.audit.record_produced()

    async def _time_catch_up(self) -> None:
        await self._scaled_out.wait()
        joined_at = self.seconds
        while self.sent < self.plan.events:
            if self.backlog <= self.plan.hot_rate * CAUGHT_UP_SECONDS:
                self.catch_up_seconds = round(self.seconds - joined_at, 1)
                return
            await asyncio.sleep(PACE_SECONDS)

    async def _consume(self, number: int) -> None:
        """Run a slow consumer for as long as it is one of the first `self.consumers`."""
        if number >= self.consumers:
            await self._scaled_out.wait()
        async with AsyncStreamConsumer(
            self._services.url,
            self._topic,
            SUBSCRIPTION,
            self._services.admin_token,
            name=f"reader-{number + 1}",
        ) as consumer:
            done_at = 0.0
            while number < self.consumers:
                try:
                    message = await consumer.receive(timeout_seconds=1)
                except TimeoutError:
                    continue
                # Make up for late timers, so that the consumer's speed does not depend on the machine's.
                done_at = max(done_at, time.monotonic() - MAX_BURST_SECONDS) + self.plan.handler_seconds
                if (work_seconds := done_at - time.monotonic()) > 0:
                    await asyncio.sleep(work_seconds)
                self.audit.record_consumed(message.key, int(json.loads(message.value)["number"]))
                consumer.acknowledge(message)
                self.working.add(number)
                self._last_delivery_at = time.monotonic()

    async def _until_all_consumed(self) -> None:
        self._last_delivery_at = time.monotonic()
        while self.audit.lost:
            if time.monotonic() - self._last_delivery_at > DELIVERY_STALL_SECONDS:
                raise LaunchError(
                    f"no event arrived for {DELIVERY_STALL_SECONDS:.0f} s; {self.audit.lost} are missing"
                )
            await asyncio.sleep(PACE_SECONDS)

    async def _wait_for_scaling(self) -> None:
        """Wait for a merge, but not while the topic has the fewest segments that its policy allows."""
        if not self.plan.expects_scaling:
            return
        self.phase = "waiting for a merge"
        observer, fewest = self.observer, self.plan.stream.min_segments
        await observer.until(
            lambda: observer.stats.merges >= MIN_MERGES or observer.active_segments <= fewest,
            description="an automatic merge",
        )
        # The layout changes before its operation counts as finished, so look at the operations again.
        await observer.changed()
        await observer.until(
            lambda: not observer.stats.is_operating, description="a split or merge to finish"
        )

    async def _wait_for_load_report(self) -> None:
        """Wait for a report on this topic. If Spark was already running, a short run can finish first."""
        self.phase = "waiting for a load report"
        stats = self.observer.stats
        await self.observer.until(
            lambda: bool(stats.load_reports), description="a load report for the demo topic"
        )
