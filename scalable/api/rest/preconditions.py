"""The headers with which a change depends on what its caller has read."""

from collections.abc import Iterator
from contextlib import contextmanager

from rest_framework.request import Request

from scalable.api.core.endpoint import Endpoint
from scalable.api.rest.waiting import prefers
from scalable.domain.errors import InvalidParameter
from scalable.domain.preconditions import Snapshot
from scalable.services import preconditions
from scalable.wire.preconditions import OTHERS_SUFFIX, PRECONDITION_HEADER, SNAPSHOT_PREFERENCE


def take_snapshot(request: Request) -> str | None:
    """Return a snapshot if the request asks for one. It costs a statement, which most programs can save."""
    return str(preconditions.take_snapshot()) if prefers(request, SNAPSHOT_PREFERENCE) else None


@contextmanager
def enforce(request: Request, endpoint: Endpoint, target: str) -> Iterator[None]:
    """Apply the request's precondition, if it has one, to the changes in this block."""
    text = request.headers.get(PRECONDITION_HEADER)
    if text is None:
        yield
        return

    try:
        snapshot = Snapshot.parse(text.removesuffix(OTHERS_SUFFIX))
    except ValueError as error:
        raise InvalidParameter(parameter=PRECONDITION_HEADER, value=text[:100], problem=str(error)) from None

    with preconditions.require_unchanged(
        snapshot,
        action=endpoint.audit,
        target=target,
        has_rivals=not endpoint.names_old_value,
        knows_own_changes=text.endswith(OTHERS_SUFFIX),
    ):
        yield
