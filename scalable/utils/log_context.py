"""The request id, operation id and actor that log lines and audit events carry, and logging filters.

The values live in a context variable. Code that moves work to another thread must copy the context.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, replace
from http import HTTPStatus


@dataclass(frozen=True, slots=True)
class LogContext:
    """Fields that do not apply are empty strings."""

    request_id: str = ""
    operation_id: str = ""
    actor: str = ""
    address: str = ""
    """The client's IP address."""
    token_id: str = ""
    """The `jti` claim of the actor's token."""


_current: ContextVar[LogContext] = ContextVar("scalable_log_context", default=LogContext())  # noqa: B039  (it is frozen)


def current() -> LogContext:
    return _current.get()


@contextmanager
def bind(
    *, request_id: str = "", operation_id: str = "", actor: str = "", address: str = ""
) -> Iterator[None]:
    """Add values to the current context for the duration of a block."""
    values = {"request_id": request_id, "operation_id": operation_id, "actor": actor, "address": address}
    given_values = {key: value for key, value in values.items() if value}
    token = _current.set(replace(_current.get(), **given_values))
    try:
        yield
    finally:
        _current.reset(token)


def set_actor(actor: str, token_id: str) -> None:
    """Set the actor for the rest of the current request."""
    _current.set(replace(_current.get(), actor=actor, token_id=token_id))


def clear() -> None:
    """Reset the context before it is reused for unrelated work."""
    _current.set(LogContext())


class LogContextFilter(logging.Filter):
    """Adds `request_id`, `operation_id`, `actor` and their formatted summary `about` to each record."""

    def filter(self, record: logging.LogRecord) -> bool:
        context = current()
        record.request_id = context.request_id
        record.operation_id = context.operation_id
        record.actor = context.actor

        values = (("request", context.request_id), ("operation", context.operation_id), ("by", context.actor))
        parts = [f"{name}={value}" for name, value in values if value]
        record.about = f" [{' '.join(parts)}]" if parts else ""
        return True


class StripQueryFilter(logging.Filter):
    """Removes query strings from logged paths, because they may contain tokens."""

    def filter(self, record: logging.LogRecord) -> bool:
        if isinstance(record.args, tuple):
            record.args = tuple(_without_query(value) for value in record.args)
        return True


class LibraryDebugFilter(logging.Filter):
    """Drops the debug records of libraries, which contain headers, frames and the arguments of tasks."""

    OWN_PACKAGES = ("scalable", "tasks", "spark")

    def filter(self, record: logging.LogRecord) -> bool:
        return record.levelno >= logging.INFO or record.name.partition(".")[0] in self.OWN_PACKAGES


class ClientErrorFilter(logging.Filter):
    """Logs 4xx responses and quota refusals as warnings without a traceback. Any client can cause them."""

    def filter(self, record: logging.LogRecord) -> bool:
        status = getattr(record, "status_code", 0)
        if 400 <= status < 500 or status == HTTPStatus.INSUFFICIENT_STORAGE:
            record.exc_info = record.exc_text = None
            if record.levelno > logging.WARNING:
                record.levelno = logging.WARNING
                record.levelname = "WARNING"
        return True


def _without_query(value: object) -> object:
    return value.partition("?")[0] if isinstance(value, str) and value.startswith("/") else value
