"""Count a topic's dead letters by their reason, one bounded page at a time."""

from collections import defaultdict
from collections.abc import Sequence
from time import thread_time
from typing import NamedTuple

from scalable.domain.names import TopicName
from scalable.domain.subscriptions import dead_letters
from scalable.domain.subscriptions.dead_letters import Handling
from scalable.domain.subscriptions.failure_reasons import find_group
from scalable.metadata.dead_letters import list_records
from scalable.services.messages.browse import BrowsedMessage, Filters, MessagePage, browse
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey

MAX_MESSAGES = 2_000
GROUPING_CPU_SECONDS = 0.4
"""Ends a page within a batch. The scan checks its own budget only between batches."""


class ReasonCount(NamedTuple):
    reason: str
    messages: int
    redriven: int
    discarded: int
    newest: BrowsedMessage


class _Groups:
    def __init__(self) -> None:
        self.letters_by_reason: dict[str, list[BrowsedMessage]] = defaultdict(list)
        self._cpu_seconds = 0.0

    def add(self, letter: BrowsedMessage) -> bool:
        """Return whether there is time for another dead letter."""
        started_at = thread_time()
        self.letters_by_reason[find_group(letter.record.properties)].append(letter)
        self._cpu_seconds += thread_time() - started_at
        return self._cpu_seconds < GROUPING_CPU_SECONDS


def count_reasons(*, name: TopicName, cursor: str | None = None) -> tuple[list[ReasonCount], MessagePage]:
    """Return the reasons of the next page, most frequent first. The pages start at the newest message.

    Raises the errors of `browse`.
    """
    groups = _Groups()
    page = browse(
        name=name,
        filters=Filters(),
        count=MAX_MESSAGES,
        backward=True,
        cursor=cursor,
        read_ahead=True,
        visit=groups.add,
    )

    handled = find_handled(name, page.messages)
    counts = []
    for reason, letters in groups.letters_by_reason.items():
        states = [handled.get((letter.segment_id, letter.offset)) for letter in letters]
        counts.append(
            ReasonCount(reason, len(letters), states.count("redriven"), states.count("discarded"), letters[0])
        )
    return sorted(counts, key=lambda count: -count.messages), page


def find_handled(name: TopicName, letters: Sequence[BrowsedMessage]) -> dict[tuple[int, int], Handling]:
    """Return which of a topic's messages were redriven or discarded, by segment id and offset."""
    records = list_records(name) if letters else []
    if not records:
        return {}

    incarnation = records[0][0]
    names = [record for _, record in records]
    redrives = list(filter(dead_letters.records_redrives, dead_letters.select_handlers(names)))
    discards = [dead_letters.DISCARDED] if dead_letters.DISCARDED in names else []

    # A discard of all dead letters also passes those that were redriven before.
    handled: dict[tuple[int, int], Handling] = {}
    handled |= dict.fromkeys(_find_acknowledged(incarnation, discards, letters), "discarded")
    handled |= dict.fromkeys(_find_acknowledged(incarnation, redrives, letters), "redriven")
    return handled


def _find_acknowledged(
    incarnation: int, cursors: Sequence[str], letters: Sequence[BrowsedMessage]
) -> set[tuple[int, int]]:
    """Return the segment id and the offset of the letters that any of these cursors has acknowledged."""
    if not cursors:
        return set()

    offsets_by_segment = defaultdict(list)
    for letter in letters:
        offsets_by_segment[letter.segment_id].append(letter.offset)

    acknowledged: set[tuple[int, int]] = set()
    for segment_id, offsets in offsets_by_segment.items():
        store = SegmentKey(incarnation, segment_id)
        states = get_storage().offset_states(store, cursors=cursors, offsets=offsets)
        acknowledged.update(
            (segment_id, offset) for (_, offset), state in states.items() if state.is_acknowledged
        )
    return acknowledged
