"""The state of `Admin.if_unchanged`, which belongs to one thread or task."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from scalable.wire.preconditions import PRECONDITION_HEADER, SNAPSHOT_HEADER, SNAPSHOT_PREFERENCE


@dataclass(slots=True)
class Precondition:
    """The snapshot of a client's first read since its last change."""

    client: object
    snapshot: str | None = None

    def list_headers(self, *, is_read: bool) -> dict[str, str]:
        if self.snapshot is None:
            return {"Prefer": SNAPSHOT_PREFERENCE} if is_read else {}
        return {} if is_read else {PRECONDITION_HEADER: self.snapshot}

    def note_success(self, headers: Mapping[str, str], *, is_read: bool) -> None:
        self.snapshot = (self.snapshot or headers.get(SNAPSHOT_HEADER)) if is_read else None


_open: ContextVar[tuple[Precondition, ...]] = ContextVar("scalable_preconditions", default=())


def find_precondition(client: object) -> Precondition | None:
    """A snapshot means nothing to another client's installation. Of nested blocks, the outermost counts."""
    return next((precondition for precondition in _open.get() if precondition.client is client), None)


@contextmanager
def require_unchanged(client: object) -> Iterator[None]:
    token = _open.set((*_open.get(), Precondition(client)))
    try:
        yield
    finally:
        _open.reset(token)
