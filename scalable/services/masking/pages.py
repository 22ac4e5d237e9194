"""Answer a request for masked messages, without showing a segment, an offset or an exact time."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import msgspec

from scalable.domain.errors import (
    InvalidParameter,
    MaskedReadFailed,
    PulsarUnavailable,
    ScalableError,
    TopicDeleted,
    TopicNotFound,
    Unavailable,
)
from scalable.domain.names import TopicName
from scalable.domain.visible_fields import VisibleFields
from scalable.metadata import topics
from scalable.services.masking.matcher import Masked, MaskingMatcher
from scalable.services.masking.rules import CertainSchemas, TopicRule
from scalable.services.masking.runs import MaskedRequest, MaskedScan, OpenRun
from scalable.services.masking.seals import Seals
from scalable.services.messages import browse
from scalable.services.messages.browse import BrowseCursor, Filters
from scalable.services.messages.decoder import SchemaKey
from scalable.storage.registry import get_storage
from scalable.utils.limited_process import LimitedProcess

CURSOR_HEAD_BYTES = 96


class MaskedMessage(NamedTuple):
    message_id: str
    stored_at_ms: int
    parts: Masked


@dataclass(frozen=True, slots=True)
class MaskedPage:
    """Like `MessagePage`. No message shows more than `fields`."""

    messages: list[MaskedMessage]
    fields: VisibleFields
    cursor: str
    tail_cursor: str
    skipped: bool
    scanned: int
    remaining: int
    undecoded: int
    held_back: int


class _MaskedCursor(NamedTuple):
    position: BrowseCursor
    open_run: OpenRun | None


def read_page(*, name: TopicName, request: MaskedRequest) -> MaskedPage:
    """Raises TopicNotFound, TopicDeleted, InvalidParameter, PulsarUnavailable or MaskedReadFailed."""
    with _hide_positions():
        topic = topics.read(name)
        rule = TopicRule(name, proposed=request.proposed)
        _refuse_hidden_filters(request, rule.limit)
        return _read_page(topic, rule, request)


def locate(*, name: TopicName, message_id: str) -> tuple[int, int]:
    """Return a message's segment id and offset, for a caller with the read permission."""
    return Seals(topics.read(name).incarnation).open_id(message_id)


@contextmanager
def _hide_positions() -> Iterator[None]:
    """Let only those errors pass that are known to name no segment or offset."""
    try:
        yield
    except InvalidParameter, TopicDeleted, TopicNotFound, Unavailable:
        raise
    except PulsarUnavailable as error:
        raise PulsarUnavailable(problem="it did not return the messages") from error
    except ScalableError as error:
        raise MaskedReadFailed(cause=error.code) from error


def _refuse_hidden_filters(request: MaskedRequest, fields: VisibleFields) -> None:
    """Such a filter would find nothing, which a user would take for an answer."""
    hidden = [("key", request.key)] if request.key is not None and not fields.has_key else []
    hidden += [("field", name) for name, _, _ in request.search.fields if not fields.find_paths(name)]
    hidden += [
        ("property", name) for name, _, _ in request.search.properties if name not in fields.properties
    ]

    if hidden:
        parameter, value = hidden[0]
        visible_names = {"field": map(".".join, fields.paths), "property": fields.properties}
        listed = ", ".join(sorted(visible_names.get(parameter, ())))
        problem = f"the {parameter} is hidden" + (f", so choose from {listed}" if listed else "")
        raise InvalidParameter(parameter=parameter, value=value[:100], problem=problem)


def _read_page(topic: topics.TopicRecord, rule: TopicRule, request: MaskedRequest) -> MaskedPage:
    # The key is no filter of segments, because the counts would then show the segment of a guess.
    filters = Filters(since_ms=_round_up(request.since_ms), until_ms=_round_up(request.until_ms))
    stores = get_storage().segment_stats(incarnation=topic.incarnation)
    retained, growing = browse.read_visible(topic, stores, filters)
    selected = browse.select_offsets(topic, filters, retained)

    seals = Seals(topic.incarnation)
    if request.message_id is not None:
        selected = _select_message(selected, *seals.open_id(request.message_id))

    start_scan = partial(MaskedScan, topic, filters, request.search, growing, request=request, rule=rule)
    ends = {segment_id: range(span.stop, span.stop) for segment_id, span in selected.items()}
    tail = start_scan(ends, backward=False)
    scan = start_scan(selected, backward=request.backward, reads_ahead=True)
    if request.cursor is not None:
        position, scan.open_run = seals.open_cursor(request.cursor, _MaskedCursor)
        scan.resume_at(position, request.cursor, retained)
    remaining_before = scan.remaining

    schemas = CertainSchemas(topic.name, request.subject)

    def answer(question: SchemaKey | TopicName | None) -> Any:
        return schemas.read(question) if isinstance(question, tuple) else rule.for_origin(question)

    build = partial(MaskingMatcher.build, request.search, request.key, rule.usual)
    with LimitedProcess(build, answer) as matcher:
        scan.fill(matcher.call)

    max_bytes = _bound_cursor(retained)
    return MaskedPage(
        messages=[
            MaskedMessage(seals.seal_id(found.segment_id, found.offset), found.second * 1_000, found.parts)
            for found in scan.found
        ],
        fields=rule.limit,
        cursor=seals.seal_cursor(_MaskedCursor(scan.position(), scan.open_run), max_bytes=max_bytes),
        tail_cursor=seals.seal_cursor(_MaskedCursor(tail.position(), None), max_bytes=max_bytes),
        skipped=scan.skipped,
        scanned=max(remaining_before - scan.remaining, 0),
        remaining=scan.remaining,
        undecoded=scan.undecoded,
        # Of all segments, or it would tell them apart.
        held_back=sum(stores[segment_id].end_offset - span.stop for segment_id, span in retained.items()),
    )


def _round_up(time_ms: int | None) -> int | None:
    """A finer bound would find the exact time of a message."""
    return None if time_ms is None else time_ms + -time_ms % 1_000


def _select_message(selected: Mapping[int, range], segment_id: int, offset: int) -> dict[int, range]:
    return {segment_id: range(offset, offset + 1)} if offset in selected.get(segment_id, ()) else {}


def _bound_cursor(retained: Mapping[int, range]) -> int:
    """Return the most bytes of a cursor, which has up to two positions in each segment."""
    largest = [max(retained, default=0), max((span.stop for span in retained.values()), default=0)]
    return CURSOR_HEAD_BYTES + 2 * len(retained) * len(msgspec.msgpack.encode(largest))
