"""Run as many worker processes as the server suggests.

The pool gives each process its orders through a pipe. The pipe closes if the pool is killed, which stops the
process too. The processes stay in the pool's process group, so that Ctrl-Z suspends them all.

Only a pool that has never seen its subscription may create it. From then on, each process gets the
subscription's ids, and the server refuses it if that subscription has been deleted.
"""

import asyncio
import logging
import math
import multiprocessing
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any

from scalable.cli.exit_codes import FAILED
from scalable.cli.signals import handling_signals
from scalable.client import Admin, HandlerStuck, ServiceAddress, Worker
from scalable.client.consumer.base import JoinedIds, SingleTopicConsumer
from scalable.client.consumer.identity import find_ids, report_ids, require_ids
from scalable.domain.errors import ReadOnly, ScalableError, SubscriptionNotFound, TopicDeleted, TopicNotFound
from scalable.domain.names import TopicName

logger = logging.getLogger(__name__)

POLL_SECONDS = 5.0
TICK_SECONDS = 0.1
FIRST_RESTART_SECONDS = 1.0
MAX_RESTART_SECONDS = 30.0

type MakeWorker = Callable[[], tuple[Worker, SingleTopicConsumer[Any]]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Scaling:
    """The subscription whose suggestion a pool follows, and the pool's limits."""

    topic: TopicName
    subscription: str
    min_processes: int
    max_processes: int
    scale_down_delay_seconds: float


class _Order(Enum):
    RETIRE = auto()
    """Finish the running messages, however long they take."""
    STOP = auto()
    """Finish them within the shutdown timeout."""
    GIVE_UP = auto()


@dataclass(slots=True)
class _Child:
    process: BaseProcess
    pipe: Connection
    started_at: float
    is_retiring: bool = False
    has_ids: bool = False
    """Whether the pool has sent it the subscription's ids."""
    joined_ids: JoinedIds | None = None
    refusal: ScalableError | None = None

    def send(self, message: _Order | JoinedIds) -> None:
        with suppress(OSError):  # The process has just ended.
            self.pipe.send(message)

    def read_reports(self) -> None:
        with suppress(EOFError, OSError):
            while self.pipe.poll():
                report = self.pipe.recv()
                if isinstance(report, tuple):
                    self.joined_ids = report
                else:
                    self.refusal = report


class WorkerPool:
    """Starts and retires processes. Each runs the worker that `make_worker` returns, which is pickled."""

    def __init__(self, make_worker: MakeWorker, scaling: Scaling, *, shutdown_timeout_seconds: float) -> None:
        self._make_worker = make_worker
        self._scaling = scaling
        self._shutdown_timeout_seconds = shutdown_timeout_seconds

        self._children: list[_Child] = []
        self._target = scaling.min_processes
        self._lookup_refusal: ScalableError | None = None
        self._restart_seconds = FIRST_RESTART_SECONDS
        self._restart_at = 0.0
        self._is_stopping = self._is_impatient = False

        self._has_seen_subscription = False
        self._ids: JoinedIds | None = None

    def run(self, open_admin: Callable[[], Admin], address: ServiceAddress) -> bool:
        """Run until SIGTERM or SIGINT. Return whether all processes then stopped cleanly.

        Raises:
            ScalableError: The subscription was deleted. Or the server refuses the worker, and no process is
                left.
        """
        with handling_signals(self._on_signal, signal.SIGINT, signal.SIGTERM):
            # A request to an absent server takes long, and must not delay a stop or a restart.
            threading.Thread(target=self._follow_suggestion, args=[open_admin, address], daemon=True).start()

            try:
                while not self._is_stopping:
                    refusal = self._remove_ended() or self._lookup_refusal
                    if refusal and (not self._children or _is_deletion(refusal)):
                        raise refusal
                    self._resize()
                    self._share_ids()
                    time.sleep(TICK_SECONDS)
            finally:
                self._stop_children()

        # A signal ends the processes that are still starting, and so have no messages.
        return all(child.process.exitcode in (0, -signal.SIGINT, -signal.SIGTERM) for child in self._children)

    def _on_signal(self, number: int) -> None:
        if self._is_stopping and number == signal.SIGINT:  # A further Ctrl-C ends the wait for the handlers.
            self._is_impatient = True
        self._is_stopping = True

    def _stop_children(self) -> None:
        self._is_stopping = True
        for child in self._children:
            child.send(_Order.STOP)
            child.read_reports()
            # It may be importing the handler, which can take long. On Windows, this would kill it.
            if child.joined_ids is None and sys.platform != "win32":
                child.process.terminate()

        while running := [child for child in self._children if child.process.is_alive()]:
            if self._is_impatient:
                self._is_impatient = False
                for child in running:
                    child.send(_Order.GIVE_UP)
            running[0].process.join(TICK_SECONDS)

        for child in self._children:
            child.pipe.close()

    def _follow_suggestion(self, open_admin: Callable[[], Admin], address: ServiceAddress) -> None:
        """Keep the target at the highest need within the scale-down delay."""
        scaling = self._scaling
        needs: deque[tuple[float, int]] = deque()

        with open_admin() as admin:
            while not self._is_stopping:
                try:
                    need, reason = self._read_need(admin, address)
                except (ScalableError, OSError) as error:
                    if not _is_deletion(error):
                        logger.warning(
                            "The suggestion is unknown, so the processes stay as they are: %s", error
                        )
                    # A read-only server refuses consumers, but the pool may need none.
                    self._lookup_refusal = None if isinstance(error, ReadOnly) else _to_refusal(error)
                else:
                    self._lookup_refusal = None
                    now = time.monotonic()
                    needs.append((now, need))
                    while needs[0][0] < now - scaling.scale_down_delay_seconds:
                        needs.popleft()
                    self._set_target(max(count for _, count in needs), reason)
                time.sleep(POLL_SECONDS)

    def _read_need(self, admin: Admin, address: ServiceAddress) -> tuple[int, str]:
        """Return this pool's share of the suggested consumers, and the reason in words."""
        own_count = max(1, len(self._children))
        try:
            summaries = admin.get_stats_summary(self._scaling.topic)["subscriptions"]
        except TopicNotFound:
            summaries = []  # The namespace may let a consumer create the topic.

        for summary in summaries:
            if summary["name"] == self._scaling.subscription:
                self._has_seen_subscription = True
                if self._ids is None:
                    self._look_up_ids(address)

                # The suggestion includes the consumers that run elsewhere, such as those of a second pool.
                total_count = max(own_count, summary["consumerCount"])
                need = math.ceil(summary["suggestedConsumers"] * own_count / total_count)
                return need, summary.get("suggestionText") or ""

        if not self._has_seen_subscription:
            return 1, "The subscription does not exist yet."
        self._look_up_ids(address)
        return 1, "The subscription has no suggestion."

    def _look_up_ids(self, address: ServiceAddress) -> None:
        """Raise TopicDeleted or SubscriptionNotFound if the subscription that the pool has seen is gone."""
        topic = self._scaling.topic
        try:
            self._ids = asyncio.run(find_ids(address, topic, self._scaling.subscription, self._ids))
        except TopicNotFound:
            raise TopicDeleted(topic=str(topic)) from None

    def _share_ids(self) -> None:
        for child in self._children:
            if self._ids is not None and not child.has_ids:
                child.has_ids = True
                child.send(self._ids)

    def _set_target(self, need: int, reason: str) -> None:
        target = min(max(need, self._scaling.min_processes), self._scaling.max_processes)
        if target != self._target:
            logger.info("Scaling the processes from %d to %d. %s", self._target, target, reason)
        self._target = target

    def _remove_ended(self) -> ScalableError | None:
        """Read the reports, and forget the processes that have ended. Return any refusal of one of those."""
        ended = [child for child in self._children if not child.process.is_alive()]

        for child in self._children:
            child.read_reports()
            if child.joined_ids is not None and self._ids is None:
                self._ids = child.joined_ids
                self._has_seen_subscription = True

        refusal: ScalableError | None = None
        for child in ended:
            self._children.remove(child)
            child.pipe.close()
            refusal = child.refusal or refusal

            if not child.is_retiring:
                logger.warning(
                    "Process %s has ended with status %s", child.process.pid, child.process.exitcode
                )
                self._delay_restart(child)
        return refusal

    def _delay_restart(self, ended: _Child) -> None:
        now = time.monotonic()
        if now - ended.started_at > 2 * MAX_RESTART_SECONDS:
            self._restart_seconds = FIRST_RESTART_SECONDS
        if now >= self._restart_at:  # Processes that fail together count as one failure.
            self._restart_at = now + self._restart_seconds
            self._restart_seconds = min(2 * self._restart_seconds, MAX_RESTART_SECONDS)

    def _resize(self) -> None:
        target = self._target
        working = [child for child in self._children if not child.is_retiring]

        for child in working[target:]:
            child.is_retiring = True
            child.send(_Order.RETIRE)

        has_room = len(self._children) < self._scaling.max_processes
        if len(working) < target and has_room and time.monotonic() >= self._restart_at:
            self._start_child()

    def _start_child(self) -> None:
        # A fork would share the connections of the handler's module, and copy this process's threads badly.
        context = multiprocessing.get_context("spawn")
        pipe, child_pipe = context.Pipe()
        with child_pipe:
            arguments = [self._make_worker, child_pipe, self._shutdown_timeout_seconds]
            process = context.Process(target=_run_child, args=arguments)
            process.start()
        own_pipe: Any = pipe  # On Windows, it is of another class with the same methods.
        self._children.append(_Child(process, own_pipe, started_at=time.monotonic()))


def _to_refusal(error: Exception) -> ScalableError | None:
    """Return the error unless it is likely to pass, like an outage or a rate limit."""
    if isinstance(error, ScalableError) and error.http_status < 500 and error.http_status != 429:
        return error
    return None


def _is_deletion(error: Exception) -> bool:
    return isinstance(error, SubscriptionNotFound | TopicDeleted)


def _run_child(make_worker: MakeWorker, pipe: Connection, shutdown_timeout_seconds: float) -> None:
    # The pool reacts to these signals of the terminal. SIG_IGN would be inherited by subprocesses.
    signal.signal(signal.SIGINT, lambda *_: None)
    if sys.platform != "win32":
        signal.signal(signal.SIGHUP, lambda *_: None)

    worker, consumer = make_worker()

    def report(message: JoinedIds | ScalableError | None) -> None:
        with suppress(OSError):  # The pool was killed.
            pipe.send(message)

    def obey_next() -> bool:
        """Follow one message from the pool. Return False if the pool is gone."""
        try:
            message = pipe.recv()
        except EOFError, OSError:
            _obey(worker, _Order.STOP, shutdown_timeout_seconds)
            return False

        if isinstance(message, _Order):
            _obey(worker, message, shutdown_timeout_seconds)
        else:
            require_ids(consumer, message)
        return True

    def obey_all() -> None:
        while obey_next():
            pass

    # What the pool has said during the import must apply before the consumer connects.
    with suppress(OSError):
        while pipe.poll() and obey_next():
            pass
    threading.Thread(target=obey_all, daemon=True).start()

    report_ids(consumer, report)
    try:
        worker.run()
    except (ScalableError, HandlerStuck, OSError) as error:
        logger.error("The worker has stopped: %s", error)
        report(_to_refusal(error))
        sys.exit(FAILED)


def _obey(worker: Worker, order: _Order, shutdown_timeout_seconds: float) -> None:
    worker.stop(wait_for_handlers=order is not _Order.GIVE_UP)

    if order is _Order.STOP:
        timer = threading.Timer(shutdown_timeout_seconds, partial(worker.stop, wait_for_handlers=False))
        timer.daemon = True
        timer.start()
