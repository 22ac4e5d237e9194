"""What happens when several people pause the same subscription or the same writes.

Each role's wish is a *request*. A pause is a list of requests whose first one lasts longest. That one gives
the pause its end, author and reason, and *covers* the others. Those are kept, so that a preview can name
everybody who relies on the pause.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Literal, NamedTuple

from scalable.domain.units import format_time

MAX_REQUESTS = 32

OverlapCode = Literal["longer_pause", "shortens_pause", "ends_pause"]


class PauseRequest(NamedTuple):
    """`since_ms` is the start of the whole pause. Without `until_ms`, the request has no end."""

    actor: str
    since_ms: int
    until_ms: int | None
    reason: str = ""


def outlasts(until_ms: int | None, other_ms: int | None) -> bool:
    return other_ms is not None and (until_ms is None or until_ms > other_ms)


def list_in_force(first: PauseRequest, covered: Iterable[PauseRequest], *, now_ms: int) -> list[PauseRequest]:
    """Return the requests of a stored pause that have not reached their end."""
    # A node of version 0.9 changes or ends a pause, and leaves the covered requests as they are.
    others = [
        request for request in covered if request.since_ms == first.since_ms and request.actor != first.actor
    ]
    return [request for request in _cover(first, others) if outlasts(request.until_ms, now_ms)]


def add_request(
    present: Sequence[PauseRequest],
    *,
    actor: str,
    until_ms: int | None,
    reason: str | None = None,
    keep_longer: bool,
    now_ms: int,
) -> list[PauseRequest]:
    """Return the pause after a request. Without a `reason`, the actor keeps its own earlier one."""
    if not present:
        return [PauseRequest(actor, now_ms, until_ms, reason or "")]

    first = present[0]
    others = [request for request in present if request.actor != actor]
    own = next((request for request in present if request.actor == actor), None)
    own_reason = own.reason if own else ""
    new = PauseRequest(actor, first.since_ms, until_ms, own_reason if reason is None else reason)

    if keep_longer and not outlasts(until_ms, first.until_ms):
        is_news = own is None or outlasts(until_ms, own.until_ms)
        return _cover(first, [new, *others[1:]]) if is_news else list(present)

    # Saving a colleague's pause as it is does not take it over.
    if until_ms == first.until_ms and reason in {None, first.reason}:
        return list(present)
    return _cover(new, others)


def _cover(first: PauseRequest, others: Sequence[PauseRequest]) -> list[PauseRequest]:
    requests = [first]
    for request in others[: MAX_REQUESTS - 1]:
        is_cut_short = outlasts(request.until_ms, first.until_ms)
        requests.append(request._replace(until_ms=first.until_ms) if is_cut_short else request)
    return requests


# Warnings. `paused` starts their sentences, as "Writes are" does.


def warn_of_pause(
    present: Sequence[PauseRequest], *, paused: str, actor: str, until_ms: int | None, keep_longer: bool
) -> Iterator[tuple[OverlapCode, str]]:
    if keep_longer:
        if present and not outlasts(until_ms, present[0].until_ms):
            yield "longer_pause", f"{paused} already {_describe(present[0])}. That pause stays."
        return

    for request in present:
        if request.actor != actor and outlasts(request.until_ms, until_ms):
            yield "shortens_pause", f"{paused} {_describe(request)}. This shortens that pause."


def warn_of_resume(
    present: Sequence[PauseRequest], *, paused: str, actor: str
) -> Iterator[tuple[OverlapCode, str]]:
    for request in present:
        if request.actor != actor:
            yield "ends_pause", f"{paused} {_describe(request)}. Resuming ends that pause."


def _describe(request: PauseRequest) -> str:
    end = "without an end" if request.until_ms is None else f"until {format_time(request.until_ms)}"
    reason = f" ({request.reason})" if request.reason else ""
    return f"paused by {request.actor} {end}{reason}"
