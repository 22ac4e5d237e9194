"""The lifecycle of a web node: identity, service executor, heartbeat and background tasks.

A *node* is one server process. The singleton `node` holds what its connections share. Code on the event loop
uses `node.call` to run a service, and with it any query, on a thread.

The node writes a *heartbeat* to the database. While that is recent, the node keeps the topics that it leads.

All state in memory belongs to one *timeline* of the database. A restart, restore or failover of the database
starts a new timeline, which may lack recent commits. The node then closes its sockets, discards its state and
restarts its tasks. See docs/design/failures.md#timelines.
"""

import asyncio
import logging
import time
import uuid
from collections.abc import Awaitable, Callable
from functools import partial
from typing import ParamSpec, TypeVar

from django.conf import settings

from scalable.domain.errors import Unavailable
from scalable.domain.usage import WINDOW_SECONDS
from scalable.metadata import limits as limit_metadata
from scalable.metadata import pauses as pause_metadata
from scalable.metadata.certificates import write_statuses
from scalable.metadata.controller import BinaryUrls
from scalable.metadata.timelines import current_timeline
from scalable.node import certificates, fairness, limits, poll, pubsub
from scalable.node.appender import Appender
from scalable.node.coalescing import CoalescedServices
from scalable.node.connections import (
    PresenceTracker,
    connection_registry,
    refresh_provider_keys,
)
from scalable.node.cursor_writer import CursorWriter
from scalable.node.executor import ServiceExecutor
from scalable.node.fairness import TenantAllocation
from scalable.node.leader import SessionTracker
from scalable.node.pauses import PausedSubscriptions
from scalable.node.rate_limits import RateLimits
from scalable.node.sampling import FINISH_SECONDS, SamplePublisher, sampler
from scalable.node.tail_cache import tail_cache
from scalable.node.usage import SHED_CHECK_SECONDS, UsageMeter
from scalable.services import audited_reads, clock_steps, cluster, dependents, quotas, timelines
from scalable.services.access import provider, token_use
from scalable.services.access.authorization import rules
from scalable.services.controller import balancer, moves
from scalable.services.controller import sessions as session_service
from scalable.services.subscriptions import reconcile
from scalable.storage.pulsar.payloads import close_transfers
from scalable.utils.servers import retry_during_outage

P = ParamSpec("P")
T = TypeVar("T")

logger = logging.getLogger(__name__)

RESTART_SECONDS = 1.0
SESSIONS_SECONDS = 1.0
CANCEL_SECONDS = 5.0
TIMELINE_SECONDS = 1.0

VITAL_ALLOCATIONS = HEARTBEAT, ACCESS, SESSIONS = tuple(
    TenantAllocation(name, limited=False) for name in ("heartbeat", "access", "sessions")
)
"""The work that must never wait behind clients. Each has its own thread and database connection."""


class Node:
    """The node of this process. It gets a new id each time it starts."""

    def __init__(self) -> None:
        self.id = uuid.uuid4()
        self._heartbeat_at = 0.0
        self._not_ready_reason: str | None = "the node has not started"

        self.leader = SessionTracker(call=self.call, clock=time.monotonic)
        self.coalesced = CoalescedServices(self.call)
        self.presence = PresenceTracker(self.id, self.call)
        self.poller = poll.Poller(self.call)
        self.appender = Appender(self.call)
        self.cursors = CursorWriter(self.call)
        self.rate_limits = RateLimits(self.call)
        self.paused = PausedSubscriptions(self.call, self.rate_limits)
        self.usage = UsageMeter()
        self._sample_publisher: SamplePublisher | None = None

        self._loop: asyncio.AbstractEventLoop | None = None
        self._executor: ServiceExecutor | None = None
        self._vital_executors: dict[TenantAllocation, ServiceExecutor] = {}
        """An executor for each of the VITAL_ALLOCATIONS."""
        self._tasks: list[asyncio.Task[None]] = []
        self._reconciled_up_to = 0
        """The subscription id after which `_reconcile_next_page` continues, or 0 to start again."""
        self._handed_back_up_to = 0
        """Likewise, the incarnation after which `_hand_back_topics` continues."""

        self.timeline = 0
        """The database timeline to which all sockets and cached state belong, or 0 while stopped."""
        self.changing_timeline = False
        """Whether the node is discarding the state of the previous timeline."""
        self._timeline_task: asyncio.Task[None] | None = None
        """It is not among `_tasks`, because it restarts those."""

    @property
    def url(self) -> str:
        """The URL advertised to clients."""
        return str(settings.SCALABLE_NODE_URL)

    @property
    def binary_urls(self) -> BinaryUrls:
        """The URLs advertised to Pulsar's clients."""
        return BinaryUrls(settings.SCALABLE_BINARY_URL, settings.SCALABLE_BINARY_TLS_URL)

    @property
    def not_ready_reason(self) -> str | None:
        """The reason why the node is not ready, or None.

        The heartbeat is a write, so it detects an unreachable, hung or read-only database.
        """
        late_seconds = self.heartbeat_age_seconds
        if self._not_ready_reason is None and late_seconds > settings.SCALABLE_NODE_TIMEOUT_SECONDS:
            return f"the last heartbeat was written {late_seconds:.0f} s ago"
        return self._not_ready_reason

    @property
    def heartbeat_age_seconds(self) -> float:
        return time.monotonic() - self._heartbeat_at

    @property
    def pending_calls(self) -> int:
        """The number of running and queued service calls."""
        return self._executor.unfinished if self._executor is not None else 0

    async def start(self) -> None:
        """Register the node in the database and start its background tasks."""
        for warning in settings.SCALABLE_SETTING_WARNINGS:
            logger.warning(warning)

        self.id = uuid.uuid4()
        self.leader = SessionTracker(call=self.call, clock=time.monotonic)
        self.coalesced = CoalescedServices(self.call)
        self.presence = PresenceTracker(self.id, self.call)

        self._executor = ServiceExecutor(threads=settings.SCALABLE_EXECUTOR_THREADS)
        self._vital_executors = {
            allocation: ServiceExecutor(threads=1, name=f"{allocation.name} threads")
            for allocation in VITAL_ALLOCATIONS
        }

        self.timeline = await self._executor.call(retry_during_outage, self._register)
        pauses = await self._executor.call(retry_during_outage, partial(pause_metadata.read_state, self.id))
        self.paused.apply(pauses.subscription_ids)  # This must precede the first consumer.
        self.rate_limits.apply(pauses.rate_limits)

        self._heartbeat_at = time.monotonic()
        self._not_ready_reason = None
        if settings.SCALABLE_TOPICS_ENABLED:
            self._sample_publisher = SamplePublisher(node_id=str(self.id))

        self._loop = asyncio.get_running_loop()
        self._start_tasks()
        follow_timeline = partial(self._follow_timeline, self._vital_executors[HEARTBEAT])
        self._timeline_task = asyncio.create_task(
            repeat("timeline", follow_timeline, TIMELINE_SECONDS), name="timeline"
        )

    def _register(self) -> int:
        """Prepare the node's rows and caches, and return the timeline that they belong to."""
        timeline = current_timeline(refresh=True)
        cluster.detect_cluster_start()
        session_service.register_node(node_id=self.id, url=self.url, binary_urls=self.binary_urls)
        limit_metadata.cache.refresh()
        rules.refresh()  # They decide whose allocation the first requests use.
        cluster.record_start("node", self.url)  # This comes last, because a second call counts a restart.
        return timeline

    def _start_tasks(self) -> None:
        self.appender.start()

        self._start_task("pubsub", pubsub.run)
        self._start_task(
            "connection_registry", partial(connection_registry.run, self.call), allocation=ACCESS
        )
        self._start_task(
            "heartbeat",
            self._heartbeat,
            every_seconds=settings.SCALABLE_NODE_HEARTBEAT_SECONDS,
            allocation=HEARTBEAT,
        )
        self._start_task(
            "clock", partial(self.call, clock_steps.check_clock), every_seconds=clock_steps.CHECK_SECONDS
        )
        self._start_task("certificates", self._report_certificates, every_seconds=certificates.REPORT_SECONDS)
        self._start_task("pauses", partial(self.paused.run, self.id))

        self._start_task("node_usage", self.usage.measure_node, every_seconds=0)
        self._start_task(
            "database_usage", partial(self.usage.measure_database, self.call), every_seconds=WINDOW_SECONDS
        )
        limit_sync = limits.LimitSync(self.id, connection_registry.counts, self.call)
        self._start_task("limits", limit_sync.run_once, every_seconds=limits.SYNC_SECONDS)
        self._start_task(
            "token_use", partial(self.call, token_use.store), every_seconds=token_use.STORE_SECONDS
        )
        self._start_task(
            "writers", partial(self.call, dependents.writes.store), every_seconds=dependents.STORE_SECONDS
        )
        self._start_task(
            "readers",
            partial(self.call, audited_reads.deliveries.store),
            every_seconds=audited_reads.STORE_SECONDS,
        )

        if settings.SCALABLE_OIDC_ISSUER:
            self._start_task("provider_keys", refresh_provider_keys, every_seconds=provider.REFRESH_SECONDS)
        if self._sample_publisher is not None:
            self._start_topic_tasks(self._sample_publisher)

    def _start_topic_tasks(self, publisher: SamplePublisher) -> None:
        self.poller = poll.Poller(self.call)  # Versions can repeat on a new timeline.
        self._start_task(
            "poll", self.poller.step, every_seconds=settings.SCALABLE_WATCH_RESYNC_SECONDS / poll.STEPS
        )

        self._start_task("append_connection", partial(self.appender.connect, self.timeline))
        self._start_task("queue_connection", partial(self.cursors.connect, self.timeline))
        self._start_task(
            "quota_credits", self.appender.renew_credits, every_seconds=quotas.RENEWAL_INTERVAL_SECONDS
        )
        self._start_task("presence", self.presence.run)

        self._start_task(
            "key_ranges",
            partial(self._balance_key_ranges, balancer.Balancer()),
            every_seconds=balancer.INTERVAL_SECONDS,
        )
        self._start_task("hand_back", self._hand_back_topics, every_seconds=moves.HAND_BACK_SECONDS)
        self._start_task("balance", self._balance_groups, every_seconds=SESSIONS_SECONDS)
        self._start_task(
            "sessions", self._sweep_sessions, every_seconds=SESSIONS_SECONDS, allocation=SESSIONS
        )
        self._start_task(
            "reconcile", self._reconcile_next_page, every_seconds=settings.SCALABLE_WATCH_RESYNC_SECONDS
        )

        self._start_task(
            "shedding", partial(self.usage.shed, self.url, self.call), every_seconds=SHED_CHECK_SECONDS
        )
        self._start_task("sampler", partial(sampler.run, publisher, self.call))
        self._start_task("traffic", partial(sampler.traffic.run, self.call))

    async def stop(self) -> None:
        """Stop the background tasks and deregister the node, which releases its leaderships."""
        self._not_ready_reason = "the node is stopping"
        if self._timeline_task is not None:
            self._tasks.append(self._timeline_task)
        await self._stop_tasks()

        self.appender.stop()
        self.cursors.stop()
        if self._executor is not None:
            await self._deregister(self._executor)

        self._loop = self._executor = self._sample_publisher = self._timeline_task = None
        self.timeline = 0
        self.changing_timeline = False

    async def _stop_tasks(self) -> None:
        # A library can mistake a cancellation for its own timeout. The node serves nobody until this ends.
        while running_tasks := [task for task in self._tasks if not task.done()]:
            for task in running_tasks:
                task.cancel()

            _, stubborn_tasks = await asyncio.wait(running_tasks, timeout=CANCEL_SECONDS)
            for task in stubborn_tasks:
                logger.warning("The task %s has not stopped. Cancelling it again", task.get_name())

        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks.clear()

    async def _follow_timeline(self, executor: ServiceExecutor) -> None:
        """Discard all state after a database restart or failover, because it may describe lost data."""
        timeline = await executor.call(current_timeline, refresh=True)
        if timeline == self.timeline:
            return

        logger.warning("The database has started timeline %s. Asking all clients to reconnect", timeline)
        self.changing_timeline = True
        await self._stop_tasks()
        # The watch feeds and dispatchers end with their sockets.
        await connection_registry.evict_all(Unavailable(reference=f"timeline {timeline}"))

        self.leader = SessionTracker(call=self.call, clock=time.monotonic)
        self.coalesced = CoalescedServices(self.call)
        self.appender.stop()
        quotas.invalidate_credits()
        self.cursors.stop()
        if self._sample_publisher is not None:
            sampler.note_loss(self._sample_publisher)
        sampler.reset()
        tail_cache.shrink(0)

        self.timeline = timeline
        self.changing_timeline = False
        self._start_tasks()

    async def _deregister(self, executor: ServiceExecutor) -> None:
        try:
            await executor.call(cluster.record_stop, "node", self.url)
            if self._sample_publisher is not None:
                await sampler.finish(self._sample_publisher, executor.call)
                async with asyncio.timeout(FINISH_SECONDS):
                    await sampler.traffic.report(executor.call)
            await executor.call(session_service.remove_node, node_id=self.id)
            await executor.call(token_use.store)
            await executor.call(dependents.writes.store)
            await executor.call(audited_reads.deliveries.store)
        except Exception:
            logger.warning("Could not deregister the node. Its leases will expire", exc_info=True)

        vital_executors, self._vital_executors = self._vital_executors, {}
        for open_executor in (executor, *vital_executors.values()):
            await asyncio.to_thread(open_executor.close)
        await asyncio.to_thread(close_transfers)

    async def call(self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run a synchronous service on a thread, and return its result.

        Raises:
            TooManyRequests: The client has too many calls waiting. A session's calls are exempt, and wait.
            OperationalError: Among other causes, the database is no longer on the node's timeline.
        """
        if self._executor is None:
            self._executor = ServiceExecutor(threads=settings.SCALABLE_EXECUTOR_THREADS)

        executor = self._vital_executors.get(fairness.current().allocation, self._executor)
        if self.timeline:
            work = partial(function, *args, **kwargs)
            return await executor.call(timelines.run_on_timeline, self.timeline, work)
        return await executor.call(function, *args, **kwargs)

    def call_on_loop(self, function: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Pass work from a request's thread to the event loop without waiting. A stopped node runs it now."""
        if loop := self._loop:
            loop.call_soon_threadsafe(partial(function, *args, **kwargs))
        else:
            function(*args, **kwargs)

    async def _heartbeat(self) -> None:
        started_at = time.monotonic()
        try:
            await self.call(
                session_service.heartbeat_node,
                node_id=self.id,
                url=self.url,
                binary_urls=self.binary_urls,
                usage=self.usage.latest,
            )
        except Exception:
            self._not_ready_reason = "the heartbeat cannot be written"
            raise

        # The database has recorded a time after `started_at`, so the node never overrates its heartbeat.
        self._heartbeat_at = started_at
        self._not_ready_reason = None

    async def _report_certificates(self) -> None:
        if statuses := await asyncio.to_thread(certificates.read_statuses):
            await self.call(write_statuses, self.id, statuses)

    async def _sweep_sessions(self) -> None:
        alive_until = self._heartbeat_at + settings.SCALABLE_NODE_TIMEOUT_SECONDS
        await self.leader.sweep(node_id=self.id, alive_until=alive_until)

    async def _hand_back_topics(self) -> None:
        self._handed_back_up_to = await self.call(
            moves.hand_back, node_id=self.id, above=self._handed_back_up_to
        )

    async def _balance_groups(self) -> None:
        """Even out the segments of the consumers that read several topics."""
        if self.leader.led:  # Only leaders balance. If there are consumers, some node is a leader.
            await self.call(reconcile.balance_groups)

    async def _balance_key_ranges(self, range_balancer: balancer.Balancer) -> None:
        """Let the balancer adjust the key ranges of the subscriptions whose consumers are connected here."""
        if connected_consumers := self.leader.list_connected():
            saturated_consumers = self.leader.list_saturated()
            await self.call(
                range_balancer.run,
                connected_consumers,
                now_seconds=time.monotonic(),
                saturated=saturated_consumers,
            )

        # Deliveries wait while neighbouring key ranges are being joined, so that cannot wait a full interval.
        while range_balancer.rejoining:
            await asyncio.sleep(balancer.REJOIN_POLL_SECONDS)
            await self.call(
                range_balancer.run, connected_consumers, now_seconds=time.monotonic(), only_rejoining=True
            )

    async def _reconcile_next_page(self) -> None:
        """Catch up on assignments that a crash left outdated, for the next page of subscriptions."""
        self._reconciled_up_to = await self.call(reconcile.sweep, above=self._reconciled_up_to)

    def _start_task(
        self,
        name: str,
        step: Callable[[], Awaitable[None]],
        *,
        every_seconds: float | None = None,
        allocation: TenantAllocation = fairness.NODE.allocation,
    ) -> None:
        context = fairness.shared_context(allocation)
        task = asyncio.create_task(repeat(name, step, every_seconds), name=name, context=context)
        self._tasks.append(task)


async def repeat(name: str, step: Callable[[], Awaitable[None]], every_seconds: float | None) -> None:
    """Run `step` repeatedly, logging any failure."""
    pause_seconds = RESTART_SECONDS if every_seconds is None else every_seconds
    while True:
        try:
            await step()
        except Exception:
            logger.exception("Background task %s failed and will be retried", name)
        await asyncio.sleep(pause_seconds)


node = Node()
