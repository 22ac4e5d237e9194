"""Cache the access rules in each process, so that authorization needs no query.

An AccessChanged event invalidates the cache. Events can be lost, so the cache also checks the database's
change stamp every few seconds.
"""

import threading
import time
from copy import copy

from django.conf import settings
from django.db import Error

from scalable import events
from scalable.metadata.access import grants as metadata
from scalable.metadata.access.grants import AccessRules


class RuleCache:
    """A thread-safe cache of grants and token revocations."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.clear()

    def clear(self) -> None:
        self._rules = AccessRules()
        self._read_at: float | None = None
        self._changes = 0
        self._changes_read = -1
        self._failures = 0
        self._failure = Error()

    @property
    def fresh(self) -> AccessRules | None:
        """The cached rules, or None if they need a refresh. Never blocks."""
        age_limit = settings.SCALABLE_ACCESS_RESYNC_SECONDS
        if self._read_at is None or self._changes_read != self._changes:
            return None
        return self._rules if time.monotonic() - self._read_at <= age_limit else None

    @property
    def latest(self) -> AccessRules:
        """The cached rules, even if stale. They grant nothing before the first load."""
        return self._rules

    def current(self) -> AccessRules:
        """Return the rules, refreshing them if they are stale."""
        return self.fresh or self._load(accept_cached=True)

    def refresh(self) -> AccessRules:
        """Reload the rules if the database's change stamp differs."""
        return self._load(accept_cached=False)

    def invalidate(self) -> None:
        """Mark the cached rules as stale."""
        self._changes += 1

    def _load(self, *, accept_cached: bool) -> AccessRules:
        """Refresh under the lock and share a failure with all waiting threads.

        Otherwise each thread would wait for its own timeout, one after another, while the database is
        down.
        """
        failures = self._failures
        with self._lock:
            if accept_cached and (fresh := self.fresh):
                return fresh
            if self._failures != failures:
                raise copy(self._failure)
            try:
                return self._refresh()
            except Error as error:
                self._failures, self._failure = self._failures + 1, copy(error)
                raise

    def _refresh(self) -> AccessRules:
        changes, started_at = self._changes, time.monotonic()
        stamp = metadata.read_stamp()
        if stamp is None or stamp != self._rules.stamp:
            self._rules = metadata.read_rules()
        self._read_at, self._changes_read = started_at, changes
        return self._rules


rules = RuleCache()


def publish_change() -> None:
    """Invalidate this process's cache now, and the cache of every process after the commit."""
    rules.invalidate()
    events.publish(events.AccessChanged())


def handle_event(event: events.Event) -> None:
    """Invalidate the cache on AccessChanged. Registered as a listener at startup."""
    if isinstance(event, events.AccessChanged):
        rules.invalidate()
