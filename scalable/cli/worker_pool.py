"""Run as many worker processes as the server suggests.

The pool gives each process its orders through a pipe. A message retires the process, which then finishes its
messages however long they take. A closed pipe stops it within the shutdown timeout. The pipe also closes if
the pool is killed, so no process is left behind.
"""

import logging
import math
import multiprocessing
import os
import signal
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from typing import Any

from scalable.cli.exit_codes import FAILED
from scalable.cli.signals import handling_signals
from scalable.client import Admin, HandlerStuck, Worker
from scalable.domain.errors import ScalableError, TopicNotFound
from scalable.domain.names import TopicName

logger = logging.getLogger(__name__)

POLL_SECONDS = 5.0
TICK_SECONDS = 0.1
FIRST_RESTART_SECONDS = 1.0
MAX_RESTART_SECONDS = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Scaling:
    """The subscription whose suggestion a pool follows, and the pool's limits."""

    topic: TopicName
    subscription: str
    min_processes: int
    max_processes: int
    scale_down_delay_seconds: float


@dataclass(slots=True)
class _Child:
    process: BaseProcess
    pipe: Connection
    started_at: float
    is_retiring: bool = False


class WorkerPool:
    """Starts and retires processes. Each runs the worker that `make_worker` returns, which is pickled."""

    def __init__(
        self, make_worker: Callable[[], Worker], scaling: Scaling, *, shutdown_timeout_seconds: float
    ) -> None:
        self._make_worker = make_worker
        self._scaling = scaling
        self._shutdown_timeout_seconds = shutdown_timeout_seconds

        self._children: list[_Child] = []
        self._target = scaling.min_processes
        self._lookup_refusal: ScalableError | None = None
        self._restart_seconds = FIRST_RESTART_SECONDS
        self._restart_at = 0.0
        self._is_stopping = False

    def run(self, open_admin: Callable[[], Admin]) -> bool:
        """Run until SIGTERM or SIGINT. Return whether all processes then stopped cleanly.

        Raises:
            ScalableError: The server refuses the worker, and no process is left.
        """
        # A request to an absent server takes long, and must not delay a stop or a restart.
        threading.Thread(target=self._follow_suggestion, args=[open_admin], daemon=True).start()

        with handling_signals(self._on_signal, signal.SIGINT, signal.SIGTERM):
            try:
                while not self._is_stopping:
                    refusal = self._remove_ended() or self._lookup_refusal
                    if refusal and not self._children:
                        raise refusal
                    self._resize()
                    time.sleep(TICK_SECONDS)
            finally:
                for child in self._children:
                    child.pipe.close()
                for child in self._children:
                    child.process.join()

        # A signal to the whole group ends the processes that are still starting, and so have no messages.
        return all(child.process.exitcode in (0, -signal.SIGINT, -signal.SIGTERM) for child in self._children)

    def _on_signal(self, number: int) -> None:
        if self._is_stopping and number == signal.SIGINT:  # A further Ctrl-C ends the wait for the handlers.
            for child in self._children:
                if child.process.pid and child.process.is_alive():
                    os.kill(child.process.pid, signal.SIGINT)
        self._is_stopping = True

    def _follow_suggestion(self, open_admin: Callable[[], Admin]) -> None:
        """Keep the target at the highest need within the scale-down delay."""
        scaling = self._scaling
        needs: deque[tuple[float, int]] = deque()

        with open_admin() as admin:
            while not self._is_stopping:
                try:
                    need, reason = self._read_need(admin)
                except (ScalableError, OSError) as error:
                    logger.warning("The suggestion is unknown, so the processes stay as they are: %s", error)
                    self._lookup_refusal = _to_refusal(error)
                else:
                    self._lookup_refusal = None
                    now = time.monotonic()
                    needs.append((now, need))
                    while needs[0][0] < now - scaling.scale_down_delay_seconds:
                        needs.popleft()
                    self._set_target(max(count for _, count in needs), reason)
                time.sleep(POLL_SECONDS)

    def _read_need(self, admin: Admin) -> tuple[int, str]:
        """Return this pool's share of the suggested consumers, and the reason in words."""
        own_count = max(1, len(self._children))
        try:
            summaries = admin.get_stats_summary(self._scaling.topic)["subscriptions"]
        except TopicNotFound:
            summaries = []  # The namespace may let a consumer create the topic.

        for summary in summaries:
            if summary["name"] == self._scaling.subscription:
                # The suggestion includes the consumers that run elsewhere, such as those of a second pool.
                total_count = max(own_count, summary["consumerCount"])
                need = math.ceil(summary["suggestedConsumers"] * own_count / total_count)
                return need, summary.get("suggestionText") or ""
        return 1, "The subscription does not exist yet."

    def _set_target(self, need: int, reason: str) -> None:
        target = min(max(need, self._scaling.min_processes), self._scaling.max_processes)
        if target != self._target:
            logger.info("Scaling the processes from %d to %d. %s", self._target, target, reason)
        self._target = target

    def _remove_ended(self) -> ScalableError | None:
        """Forget the processes that have ended. Return the error if the server has refused one."""
        refusal = None
        for child in [child for child in self._children if not child.process.is_alive()]:
            self._children.remove(child)
            with child.pipe, suppress(EOFError, OSError):
                if child.pipe.poll():
                    refusal = child.pipe.recv()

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
            with suppress(OSError):  # The process has just ended.
                child.pipe.send_bytes(b"retire")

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


def _run_child(make_worker: Callable[[], Worker], pipe: Connection, shutdown_timeout_seconds: float) -> None:
    if sys.platform != "win32":
        os.setsid()  # A retiring worker would take the terminal's first Ctrl-C as the order to give up.

    worker = make_worker()
    threading.Thread(target=_obey, args=[worker, pipe, shutdown_timeout_seconds], daemon=True).start()
    try:
        worker.run()
    except (ScalableError, HandlerStuck, OSError) as error:
        logger.error("The worker has stopped: %s", error)
        with suppress(OSError):
            pipe.send(_to_refusal(error))
        sys.exit(FAILED)


def _obey(worker: Worker, pipe: Connection, shutdown_timeout_seconds: float) -> None:
    with suppress(EOFError, OSError):
        while pipe.recv_bytes():
            worker.stop()

    worker.stop()
    time.sleep(shutdown_timeout_seconds)
    signal.raise_signal(signal.SIGINT)  # Like a further Ctrl-C, this ends the wait for the handlers.
