"""The replicator's main loop, which holds the leases and schedules the links."""

import logging
import os
import secrets
import socket
import threading
import time
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from queue import Empty, SimpleQueue

from django.conf import settings
from django.db import Error as DatabaseError
from django.db import connections

from scalable.domain.errors import LeaseLost
from scalable.domain.peers import subscription_name
from scalable.metadata.replication import leases
from scalable.metadata.replication.leases import Lease
from scalable.metadata.subscriptions import progress
from scalable.node.executor import drop
from scalable.replicator.link import LinkReplicator
from scalable.services.cluster import processes
from scalable.storage.registry import get_storage

logger = logging.getLogger(__name__)

POLL_SECONDS = 1.0
STEPS_PER_PEER = 8
"""Bounds threads and memory. The limit is per peer, so an unreachable peer does not delay the others."""


class Replicator:
    """Runs each step of a link on its own thread. All other state belongs to the thread that calls `run`."""

    def __init__(self, *, process_name: str = "") -> None:
        self._process_name = process_name or socket.gethostname()
        self._is_start_recorded = False
        self._name = f"{socket.gethostname()}-{os.getpid()}-{secrets.token_hex(3)}"
        self._links: dict[Lease, LinkReplicator] = {}
        self._due_at: dict[Lease, float] = {}
        """The time of the next step of each link that is not running."""
        self._running: Counter[str] = Counter()
        self._finished: SimpleQueue[tuple[LinkReplicator, float] | None] = SimpleQueue()
        self._is_failing = False

    def stop(self) -> None:
        """Make `run` return. This is safe in a signal handler."""
        self._finished.put(None)

    def run(self) -> None:
        """Replicate until stopped. Requests in flight are abandoned, because the next owner fences them."""
        logger.info("Replicator %s started", self._name)
        poll_at = 0.0
        while True:
            if time.monotonic() >= poll_at:
                self._poll()
                poll_at = time.monotonic() + min(
                    POLL_SECONDS, settings.SCALABLE_REPLICATION_LEASE_SECONDS / 4
                )
            wake_at = min(poll_at, self._start_due_steps())
            try:
                result = self._finished.get(timeout=max(0.0, wake_at - time.monotonic()))
            except Empty:
                continue
            if result is None:
                break
            link, delay_seconds = result
            self._running[link.lease.peer] -= 1
            if self._links.get(link.lease) is link:
                self._due_at[link.lease] = time.monotonic() + delay_seconds
        if self._is_start_recorded and not self._is_failing:
            with suppress(DatabaseError):
                leases.release(self._name)
                processes.record_stop("replicator", self._process_name)

    def _poll(self) -> None:
        """Update the leases, and wake the links that have new work."""
        if not settings.SCALABLE_TOPICS_ENABLED:
            return
        try:
            if not self._is_start_recorded:
                processes.record_start("replicator", self._process_name)
                self._is_start_recorded = True
            owned = leases.acquire(self._name, lease_seconds=settings.SCALABLE_REPLICATION_LEASE_SECONDS)
            busy = find_busy(owned) if owned else set()
        except DatabaseError as error:
            if not self._is_failing:
                logger.warning("Cannot renew the replication leases (%s). Retrying", error)
            self._is_failing = True
            drop(connections["default"])
            return
        self._is_failing, now = False, time.monotonic()
        for lease in self._links.keys() - owned:
            del self._links[lease]
            self._due_at.pop(lease, None)
        for lease in owned:
            if lease not in self._links:
                self._links[lease], self._due_at[lease] = LinkReplicator(lease), now
            elif lease in busy and lease in self._due_at and self._links[lease].is_connected:
                self._due_at[lease] = min(now, self._due_at[lease])

    def _start_due_steps(self) -> float:
        """Start the longest-waiting links first. Return the time at which the next one becomes due."""
        now = time.monotonic()
        for lease in sorted(self._due_at, key=self._due_at.__getitem__):
            if self._due_at[lease] > now:
                return self._due_at[lease]
            if self._running[lease.peer] < STEPS_PER_PEER:
                del self._due_at[lease]
                self._running[lease.peer] += 1
                threading.Thread(target=self._step, args=[self._links[lease]], daemon=True).start()
        return now + POLL_SECONDS

    def _step(self, link: LinkReplicator) -> None:
        delay_seconds = POLL_SECONDS
        try:
            delay_seconds = link.step()
        except LeaseLost:
            pass  # The next poll removes the link.
        except DatabaseError as error:
            if not self._is_failing:
                logger.warning("Cannot replicate topic #%d (%s). Retrying", link.lease.incarnation, error)
            drop(connections["default"])
        finally:
            self._finished.put((link, delay_seconds))
            connections.close_all()


def find_busy(owned: Collection[Lease]) -> set[Lease]:
    """Return the links that have messages to send or replicated subscriptions."""
    incarnations = list({lease.incarnation for lease in owned})
    lags, subscribed = get_storage().lags(incarnations=incarnations), progress.filter_topics(incarnations)
    behind = {(lag.incarnation, lag.subscription) for lag in lags if lag.backlog}
    return {
        lease
        for lease in owned
        if (lease.incarnation, subscription_name(lease.peer)) in behind or lease.incarnation in subscribed
    }
