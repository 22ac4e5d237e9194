"""The lease that makes one load reporter active, while the others stand by."""

import logging
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from uuid import uuid4

from scalable.client import Admin
from scalable.domain.errors import LeaseLost, ScalableError
from scalable.domain.load import REPORTER_LEASE_SECONDS
from spark.streaming.server import Server

logger = logging.getLogger(__name__)

RENEW_SECONDS = REPORTER_LEASE_SECONDS / 5
RELEASE_TIMEOUT_SECONDS = 1.0
MAX_HANG_SECONDS = 300.0


class ReporterLease:
    """After `acquire`, the reports of `server` carry the lease's token."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self._holder = f"{socket.gethostname()[:200]}:{os.getpid()}:{uuid4().hex[:8]}"
        self._released = threading.Event()
        self._alive_at = 0.0

    def acquire(self, stop: threading.Event) -> bool:
        """Wait for the lease. Return False if `stop` is set first. Raises ScalableError."""
        logged_holder = None
        while True:
            lease = self.server.admin.claim_reporter_lease(self._holder)
            if lease["holder"] == self._holder:
                break

            if lease["holder"] != logged_holder:
                logged_holder = lease["holder"]
                logger.info("Standing by while %s is the active load reporter", logged_holder)
            if stop.wait(RENEW_SECONDS):
                return False

        logger.info("This is the active load reporter, %s", self._holder)
        self.server = replace(self.server, lease_token=lease["token"])
        self.mark_alive()
        return True

    def renew(self) -> None:
        """Raise LeaseLost if another reporter has been active since `acquire`."""
        lease = self.server.admin.claim_reporter_lease(self._holder)
        if (lease["holder"], lease["token"]) != (self._holder, self.server.lease_token):
            raise LeaseLost(resource="load reporting", token=str(self.server.lease_token))

    def mark_alive(self) -> None:
        """Keep the renewals going. They pause without this call, so that a standby replaces a hung JVM."""
        self._alive_at = time.monotonic()

    def keep(self, on_lost: Callable[[], object]) -> None:
        """Renew the lease until it is released or lost."""
        while not self._released.wait(RENEW_SECONDS):
            try:
                if time.monotonic() - self._alive_at < MAX_HANG_SECONDS:
                    self.renew()
            except LeaseLost:
                if not self._released.is_set():
                    on_lost()
                return
            except (ScalableError, OSError) as error:
                logger.warning("Could not renew the lease: %s", error)

    def release(self) -> None:
        """Let a standby take over at once. If no node answers, the lease expires instead."""
        if self._released.is_set():
            return
        self._released.set()

        url = self.server.url
        token = self.server.token
        with (
            suppress(ScalableError, OSError),
            Admin(url, token, timeout_seconds=RELEASE_TIMEOUT_SECONDS, retry_timeout_seconds=0) as admin,
        ):
            admin.release_reporter_lease(self._holder)
