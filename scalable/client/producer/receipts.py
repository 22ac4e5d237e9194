"""The futures of submitted messages, and the errors in them that the application has not looked at."""

import asyncio
import threading
from collections import OrderedDict
from collections.abc import Generator, Sequence
from concurrent.futures import Future
from typing import Any, TypeVar

from scalable.client.producer.batches import MessageId

T = TypeVar("T")

AnyFuture = asyncio.Future[Any] | Future[Any]


class AsyncReceipt(asyncio.Future[T]):
    """A future that knows whether the application has asked for its outcome."""

    is_seen = False

    def result(self) -> T:
        self.is_seen |= self.done()
        return super().result()

    def exception(self) -> BaseException | None:
        self.is_seen |= self.done()
        return super().exception()

    def __await__(self) -> Generator[Any, None, T]:
        self.is_seen = True
        return super().__await__()


class AsyncBatchReceipt(AsyncReceipt[T]):
    """The future of a batch. After a failure, the CLI reports which of its messages were stored."""

    known_ids: Sequence[MessageId | None] = ()
    """The id of each message, or None while it is not confirmed."""


def peek_error(future: AnyFuture) -> BaseException | None:
    """Return the error of a finished future, without counting it as seen."""
    if isinstance(future, asyncio.Future):
        return asyncio.Future.exception(future)
    return Future.exception(future)


def _is_seen(future: AnyFuture) -> bool:
    # The future of `send` has no such attribute, because that call raises the error itself.
    return getattr(future, "is_seen", True) or future.cancelled()


def has_taken_error(future: AnyFuture, kinds: tuple[type[Exception], ...]) -> bool:
    """Return whether the application has got such an error from the future, and not an earlier timeout."""
    if not future.done() or future.cancelled():
        return False
    return _is_seen(future) and isinstance(peek_error(future), kinds)


class UnseenErrors:
    """The failed futures that `flush` has yet to check, up to a limit. Any thread may use it."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._errors: OrderedDict[AnyFuture, Exception] = OrderedDict()
        self._lock = threading.RLock()

    def __bool__(self) -> bool:
        return bool(self._errors)

    def add(self, future: AnyFuture, error: Exception) -> None:
        with self._lock:
            while self._errors and _is_seen(next(iter(self._errors))):
                self._errors.popitem(last=False)
            if len(self._errors) < self._limit:
                self._errors.setdefault(future, error)

    def raise_first(self) -> None:
        """Raise the oldest error that the application has not seen, and forget the others."""
        with self._lock:
            errors, self._errors = self._errors, OrderedDict()

        for future, error in errors.items():
            if not _is_seen(future):
                raise error
