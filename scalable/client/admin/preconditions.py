"""The state of `Admin.if_unchanged`, which belongs to one thread or task."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from scalable.wire.preconditions import (
    OTHERS_SUFFIX,
    PRECONDITION_HEADER,
    SNAPSHOT_HEADER,
    SNAPSHOT_PREFERENCE,
)


@dataclass(slots=True)
class Precondition:
    """The snapshot of a client's first read since its last change or conflict."""

    client: object
    snapshot: str | None = None
    has_changed: bool = False
    """Whether the client has made a change that the snapshot has not seen."""
    has_conflicted: bool = False

    def list_headers(self, *, is_read: bool) -> dict[str, str]:
        if is_read:
            starts_anew = self.snapshot is None or self.has_changed or self.has_conflicted
            return {"Prefer": SNAPSHOT_PREFERENCE} if starts_anew else {}

        if self.snapshot is None:
            return {}
        return {PRECONDITION_HEADER: self.snapshot + (OTHERS_SUFFIX if self.has_changed else "")}

    def note_success(self, headers: Mapping[str, str], *, is_read: bool) -> None:
        if not is_read:
            self.has_changed = True
        elif snapshot := headers.get(SNAPSHOT_HEADER):
            self.snapshot = snapshot
            self.has_changed = self.has_conflicted = False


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
