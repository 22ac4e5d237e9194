"""Concurrent threads share one refresh of the access rules, including its failure."""

import threading
from concurrent.futures import ThreadPoolExecutor
from types import TracebackType
from typing import Any

import pytest
from django.db import OperationalError

from scalable.domain.access import Scope
from scalable.metadata.access import AccessRules
from scalable.services.access import grants
from scalable.services.access.authorization import RuleCache, rules
from scalable.utils import log_context
from tests.support.waiting import wait_until

WAIT_SECONDS = 60.0
THREADS = 5


class CountedLock:
    """A lock that counts acquisition attempts."""

    def __init__(self) -> None:
        self.attempts = 0
        self._lock, self._counting = threading.Lock(), threading.Lock()

    def __enter__(self) -> None:
        with self._counting:
            self.attempts += 1
        self._lock.acquire()

    def __exit__(self, kind: type[BaseException] | None, *_: BaseException | TracebackType | None) -> None:
        self._lock.release()


class FailingCache(RuleCache):
    """A cache whose refresh blocks until released and then fails."""

    def __init__(self, lock: Any) -> None:
        super().__init__()
        self._lock = lock
        self.refreshes = 0
        self.release = threading.Event()

    def _refresh(self) -> AccessRules:
        self.refreshes += 1
        self.release.wait(WAIT_SECONDS)
        raise OperationalError("database unavailable")


@pytest.mark.parametrize("load", [RuleCache.current, RuleCache.refresh])
def test_waiting_threads_share_a_failed_refresh(load: Any) -> None:
    lock = CountedLock()
    cache = FailingCache(lock)
    with ThreadPoolExecutor(THREADS) as threads:
        futures = [threads.submit(load, cache) for _ in range(THREADS)]
        wait_until(lambda: lock.attempts == THREADS, what="all threads to reach the lock")
        cache.release.set()
        errors = [future.exception(WAIT_SECONDS) for future in futures]
    assert [str(error) for error in errors] == ["database unavailable"] * THREADS
    assert len({id(error) for error in errors}) == THREADS
    assert cache.refreshes == 1
    with pytest.raises(OperationalError):
        load(cache)
    assert cache.refreshes == 2


@pytest.mark.django_db(transaction=True)
def test_client_that_changes_the_rules_reloads_them() -> None:
    with log_context.bind(actor="tenant-admin"):
        grants.grant(scope=Scope("public"), role="app", actions=["read"], actor="tenant-admin")
    assert "app" in rules.latest.grants
