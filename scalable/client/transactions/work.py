"""Connect a transaction with the producers and consumers that take part in it."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Literal
from weakref import WeakKeyDictionary

from scalable.client.connection import logger
from scalable.client.fork import PerProcess, current_process, require_process
from scalable.domain.errors import TransactionAborted, TransactionCommitted, TransactionConflict
from scalable.domain.transactions import parse_transaction_id

# Let stream consumers learn of transactions that abort before they acknowledge their input

_acting_for: ContextVar[object] = ContextVar("acting_for", default=None)


@contextmanager
def acting_for(caller: object) -> Iterator[None]:
    """Make `current_caller` return `caller` in the block.

    A blocking client runs its calls in a background thread, which would hide the application's thread.
    """
    token = _acting_for.set(caller)
    try:
        yield
    finally:
        _acting_for.reset(token)


def current_caller() -> object:
    """Return the running task, or else the current thread."""
    if (caller := _acting_for.get()) is not None:
        return caller
    try:
        return asyncio.current_task() or threading.current_thread()
    except RuntimeError:
        return threading.current_thread()


class AbortCounter:
    """Numbers the aborts of this process, so that a stream consumer can notice those that it was not part of.

    A consumer learns of a transaction only when the application acknowledges in it. If the transaction
    aborts before any acknowledgement, which is called an *early* abort, this counter is the only trace.
    """

    def __init__(self) -> None:
        self._lock = PerProcess(threading.Lock)
        self.last = self.last_early = 0
        """The numbers of the last abort and of the last early abort, or 0."""
        self.last_by_caller: WeakKeyDictionary[object, int] = WeakKeyDictionary()
        self.last_early_by_caller: WeakKeyDictionary[object, int] = WeakKeyDictionary()

    def record(self, caller: object, *, is_early: bool) -> None:
        """Count the abort of a transaction that `caller` began."""
        with self._lock.get():
            number = self.last_by_caller[caller] = self.last + 1
            if is_early:
                self.last_early = self.last_early_by_caller[caller] = number
            self.last = number  # Set last, because consumers read without the lock.


aborts = AbortCounter()


# Track the sends and acknowledgements that a transaction must wait for

KnownState = Literal["OPEN", "COMMITTED", "ABORTED", "UNKNOWN"]
AnyFuture = asyncio.Future[Any] | Future[Any]


class TransactionWork:
    """One process's part of a transaction. Any thread or event loop may use it.

    Attributes:
        is_joined: Whether the transaction began elsewhere, so that other processes may have sent in it.
        failure: Why the transaction cannot commit, if that is known.
        caller: The application's task or thread that began or joined the transaction.
    """

    def __init__(self, transaction_id: str, *, attempt: int | None = None, is_joined: bool = False) -> None:
        self.transaction_id = transaction_id
        self.attempt = attempt
        self.is_joined = is_joined
        self.id_bytes = parse_transaction_id(transaction_id).bytes

        self.state: KnownState = "OPEN"
        self.failure: BaseException | None = None
        self.caller = current_caller()
        self.has_acknowledgements = False
        self.deferred: dict[object, Callable[[], Awaitable[None]]] = {}
        """Idempotent functions that add work once all other work has succeeded, by their owner."""

        self._process = current_process()
        self._lock = threading.RLock()
        self._is_ending = False
        self._unfinished = 0
        self._waiters: set[Callable[[], object]] = set()
        self._flush_callbacks: dict[Callable[[], object], None] = {}
        self._end_callbacks: dict[Callable[[bool], object], None] = {}

    def require_open(self) -> None:
        """Raise the reason why the transaction accepts no more work, if there is one."""
        require_process(self._process, "transaction")
        if self.state == "COMMITTED":
            raise TransactionCommitted(transaction_id=self.transaction_id)
        if self.state == "ABORTED":
            problem = "it accepts no more work"
            raise TransactionAborted(transaction_id=self.transaction_id, problem=problem) from self.failure
        if self._is_ending:
            problem = "its commit or abort has started"
            raise TransactionConflict(transaction_id=self.transaction_id, problem=problem)

    def track(self, future: AnyFuture) -> None:
        """Make the commit wait for a future, and abort if the future fails or is cancelled."""
        with self._lock:
            self.require_open()
            self._unfinished += 1

        if isinstance(future, Future):
            # A producer's future would queue the call behind the application's callbacks, which may block.
            Future.add_done_callback(future, self._record_result)
        else:
            future.add_done_callback(self._record_result)

    def defer(self, owner: object, start: Callable[[], Awaitable[None]]) -> None:
        """Leave work to the next flush or the commit. An abort drops it."""
        with self._lock:
            self.require_open()
            self.deferred[owner] = start

    def on_flush(self, callback: Callable[[], object]) -> None:
        """Register a thread-safe function that sends buffered work at once."""
        self._flush_callbacks[callback] = None

    def on_end(self, callback: Callable[[bool], object]) -> None:
        """Register a function that learns whether the transaction is known to have committed."""
        self._end_callbacks[callback] = None

    def _record_result(self, future: AnyFuture) -> None:
        if future.cancelled():
            self.record_cancellation()
        error = None if future.cancelled() else future.exception()

        with self._lock:
            self._unfinished -= 1
            self._record_failure(error)

    def record_cancellation(self) -> None:
        """Keep the transaction from committing, because it may lack a part of its work."""
        problem = "a send or an acknowledgement was cancelled"
        self._record_failure(TransactionAborted(transaction_id=self.transaction_id, problem=problem))

    def _record_failure(self, error: BaseException | None) -> None:
        with self._lock:
            self.failure = self.failure or error
            if self._is_settled():
                for wake in self._waiters:
                    with suppress(RuntimeError):  # The waiter's loop is closed.
                        wake()

    def _is_settled(self) -> bool:
        return not self._unfinished or self.failure is not None

    async def settle(self) -> None:
        """Wait until all tracked futures have succeeded or one has failed."""
        loop = asyncio.get_running_loop()
        settled = asyncio.Event()

        def wake() -> None:
            loop.call_soon_threadsafe(settled.set)

        with self._lock:
            if self._is_settled():
                return
            self._waiters.add(wake)

        try:
            for flush in list(self._flush_callbacks):
                flush()
            await settled.wait()
        finally:
            with self._lock:
                self._waiters.remove(wake)

    def stop_accepting(self) -> None:
        require_process(self._process, "transaction")
        with self._lock:
            self._is_ending = True

    def notify_end(self) -> None:
        """Tell the consumers the outcome. An unknown outcome counts as not committed."""
        if self.state != "COMMITTED":
            aborts.record(self.caller, is_early=not self.has_acknowledgements)

        self.deferred = {}
        callbacks = self._end_callbacks
        self._end_callbacks = {}
        self._flush_callbacks = {}

        for callback in callbacks:
            try:
                callback(self.state == "COMMITTED")
            except Exception:  # A closed consumer must not hide the outcome.
                logger.exception("A consumer could not handle the end of transaction %s", self.transaction_id)


class BaseTransaction:
    """The base of `Transaction` and `AsyncTransaction`. Producers and consumers accept either."""

    _work: TransactionWork

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.transaction_id} {self.state}>"

    @property
    def transaction_id(self) -> str:
        """The random id that the server assigned."""
        return self._work.transaction_id

    @property
    def state(self) -> KnownState:
        """The last known state: `OPEN`, `COMMITTED`, `ABORTED`, or `UNKNOWN` without a response."""
        return self._work.state

    @property
    def attempt(self) -> int | None:
        """A number that rises with every `begin` that passes an epoch. Otherwise None."""
        return self._work.attempt


def work_of(transaction: object) -> TransactionWork:
    """Return the work of a `transaction=` argument, or raise TypeError."""
    if not isinstance(transaction, BaseTransaction):
        raise TypeError(
            f"transaction must be a Transaction or an AsyncTransaction, got {type(transaction).__name__}. "
            "To use a transaction id, pass it to TransactionClient.join()."
        )
    return transaction._work
