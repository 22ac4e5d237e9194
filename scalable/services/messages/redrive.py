"""Publish dead letters to their original topic again, for the subscription on which they failed.

A subscription on the dead-letter topic records which of them are done. It acknowledges them in the
transaction that stores the messages, so a failed, repeated or concurrent request neither loses nor duplicates
any. A bulk redrive moves its cursors, and a selected one acknowledges single offsets ahead of them.

A bulk redrive also passes the dead letters of other subscriptions. From the first such skip, one more
subscription records what was really redriven, so that the rest count as unhandled. The same holds once
dead letters have been discarded, because a redrive passes those too.

A redrive can deliver to another subscription than the one on which the dead letters failed, as after a
blue-green switch. It uses the cursor of the latter, so each is still redriven only once.
"""

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from typing import NamedTuple

from django.db import transaction
from msgspec.structs import replace

from scalable.domain.access import SYSTEM_ROLE, Subject, workers_role
from scalable.domain.errors import (
    BatchInvalid,
    InvalidParameter,
    PositionInvalid,
    RedriveRunning,
    SegmentStoreMissing,
    SubscriptionNotFound,
)
from scalable.domain.names import MAX_NAME_LENGTH, TopicName
from scalable.domain.ranges import Ranges, clip_ranges, count_offsets, merge_ranges, subtract_ranges
from scalable.domain.schemas import UNKNOWN_VERSION
from scalable.domain.subscriptions import dead_letters
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import subscriptions as subscription_metadata
from scalable.metadata import topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.dead_letters import mark_topic
from scalable.metadata.schemas import find as find_schema
from scalable.metadata.schemas import requires_version
from scalable.metadata.subscriptions import get_incarnation
from scalable.services import audit, quotas
from scalable.services.decoding import Scan
from scalable.services.messages import appends
from scalable.services.messages.browse import Filters, browse
from scalable.services.messages.copies import copy_message, edit_message
from scalable.services.messages.decoder import schema_key
from scalable.services.messages.publish import NewMessage, Published, publish
from scalable.services.messages.search import Search
from scalable.services.messages.values import Encoder, WriterSchemas
from scalable.services.subscriptions import lifecycle as subscriptions
from scalable.services.subscriptions.counting import read_batches, read_common_backlog
from scalable.services.topics.dead_letters import find_other_writer
from scalable.storage.registry import get_storage
from scalable.storage.types import (
    MAX_UNACKNOWLEDGED_RANGES,
    AppendRequest,
    AppendResult,
    SegmentKey,
    StoredBatch,
)
from scalable.utils.limited_process import cpu_time
from scalable.wire.json_messages import MessageChanges
from scalable.wire.records.batch import decode_batch
from scalable.wire.records.header import decode_header

MAX_MESSAGES = 1_000
MAX_BYTES = 4 * 1024 * 1024
"""Limits per request, which keep the topic locks short."""
MAX_CPU_SECONDS = 2.0
MAX_ATTEMPTS = 5
CATCH_UP_MESSAGES = 50
"""The page of a request whose whole page another has taken. It is read sooner than the other's next one."""
MAX_BATCHES_PASSED = MAX_UNACKNOWLEDGED_RANGES
"""A selected redrive writes a row for each batch that it leaves behind, while it holds the locks."""


class LetterId(NamedTuple):
    """A position in the dead-letter topic."""

    segment_id: int
    offset: int

    def __str__(self) -> str:
        return f"{self.segment_id}:{self.offset}"


Letters = dict[LetterId, NewMessage]


class RedriveResult(NamedTuple):
    redriven: int
    skipped: int
    remaining: int
    before_ms: int = 0
    published: Published | None = None


class ReasonProgress(NamedTuple):
    """One page of a redrive by reason. `scanned` and `unscanned` count the dead letters of all reasons."""

    result: RedriveResult
    cursor: str | None
    scanned: int
    unscanned: int


def redrive(
    *,
    name: TopicName,
    subscription: str,
    dead_letter_topic: TopicName,
    max_messages: int = MAX_MESSAGES,
    before_ms: int | None = None,
    all_subscriptions: bool = False,
    from_subscription: str | None = None,
    subject: Subject | None = None,
) -> RedriveResult:
    """Redrive the next dead letters that were stored before `before_ms` (default: now).

    Dead letters of other subscriptions are skipped, and count towards `max_messages`.
    With `all_subscriptions`, the topic's other subscriptions get the messages too.
    With `from_subscription`, `subscription` gets the dead letters of that one, which need not exist any more.

    Raises TopicNotFound, SubscriptionNotFound, SubscriptionForbidden, SubscriptionTypeMismatch,
    InvalidParameter, RedriveRunning or any error of `publish`.
    """
    if before_ms is None:
        before_ms = milliseconds(database_now()) + 1
    route = _Route(
        name,
        subscription,
        dead_letter_topic,
        subject,
        all_subscriptions=all_subscriptions,
        failed_on=from_subscription,
    )
    return _run(_Bulk(route, before_ms, max_messages))


def redrive_selected(
    *,
    name: TopicName,
    subscription: str,
    dead_letter_topic: TopicName,
    selection: Mapping[LetterId, MessageChanges | None],
    all_subscriptions: bool = False,
    from_subscription: str | None = None,
    subject: Subject | None = None,
) -> RedriveResult:
    """Redrive the selected dead letters, with the changes that `selection` maps them to.

    Those that an earlier redrive has passed are skipped. Those beyond the limits of a request remain.

    Raises the errors of `redrive`.
    """
    route = _Route(
        name,
        subscription,
        dead_letter_topic,
        subject,
        all_subscriptions=all_subscriptions,
        failed_on=from_subscription,
    )
    return _run(_Selected(route, selection))


def redrive_by_reason(
    *,
    name: TopicName,
    subscription: str,
    dead_letter_topic: TopicName,
    reason: str,
    before_ms: int | None = None,
    cursor: str | None = None,
    preview: bool = False,
    all_subscriptions: bool = False,
    from_subscription: str | None = None,
    subject: Subject | None = None,
) -> ReasonProgress:
    """Search the next page for the dead letters of one reason, and redrive them as a selection.

    Those of other reasons stay unacknowledged, so the caller holds the position of the search in `cursor`.
    Those of other subscriptions are skipped. A `preview` only counts.

    Raises the errors of `redrive` and of `browse`.
    """
    if before_ms is None:
        before_ms = milliseconds(database_now()) + 1
    route = _Route(
        name,
        subscription,
        dead_letter_topic,
        subject,
        all_subscriptions=all_subscriptions,
        failed_on=from_subscription,
    )

    page = browse(
        name=dead_letter_topic,
        filters=Filters(until_ms=before_ms),
        search=Search(reason=reason),
        count=MAX_MESSAGES,
        cursor=cursor,
        subject=subject,
    )
    own_ids = {
        LetterId(letter.segment_id, letter.offset)
        for letter in page.messages
        if route.carries(NewMessage(letter.record))
    }
    waiting_ids = own_ids - route.find_done(own_ids)

    result = RedriveResult(redriven=len(waiting_ids), skipped=0, remaining=0)
    if waiting_ids and not preview:
        result = _run(_Selected(route, dict.fromkeys(waiting_ids)))

    if result.remaining:
        # The selection exceeded a request's limits, so the next request searches the same page.
        result = result._replace(skipped=0, before_ms=before_ms)
        return ReasonProgress(result, cursor, scanned=0, unscanned=page.scanned + page.remaining)

    result = result._replace(skipped=len(page.messages) - len(own_ids), before_ms=before_ms)
    return ReasonProgress(result, page.cursor, scanned=page.scanned, unscanned=page.remaining)


def _run(attempt: _Attempt) -> RedriveResult:
    for _ in range(MAX_ATTEMPTS - 1):
        with suppress(_CursorMoved):
            return attempt.run()
        attempt = attempt.renew()

    with suppress(_CursorMoved):
        return attempt.run()
    raise RedriveRunning(resource=str(attempt.source), limit=1, retry_after_seconds=1.0)


class _CursorMoved(Exception):
    """Another request has moved a cursor since the page was read."""


class _Route:
    """The way from the dead-letter topic `source` back to a subscription of the topic `name`.

    The constructor checks that the subject may use that subscription, and the one that the dead letters
    have `failed_on` if that is another and still exists.
    """

    def __init__(
        self,
        name: TopicName,
        subscription: str,
        source: TopicName,
        subject: Subject | None,
        *,
        all_subscriptions: bool,
        failed_on: str | None,
    ) -> None:
        _check_source(name, source)
        self.name = name
        self.subscription = subscription
        self.subject = subject
        self.origin = subscriptions.find_acknowledging(name=name, subscription=subscription, subject=subject)

        self.failed_on = failed_on or subscription
        self._is_replicated = self.origin.replicated
        if self.failed_on != subscription:
            with suppress(SubscriptionNotFound):
                old = subscriptions.find_acknowledging(
                    name=name, subscription=self.failed_on, subject=subject
                )
                self._is_replicated |= old.replicated

        self.source = source
        self.incarnation = get_incarnation(source)
        self.cursor = dead_letters.redrive_subscription(name, self.failed_on)
        """The subscription on the dead-letter topic that records which dead letters are done."""
        self._writers = WriterSchemas(source, subject, origin=name)

        self.target = None if all_subscriptions else subscription

    def store(self, segment_id: int) -> SegmentKey:
        return SegmentKey(self.incarnation, segment_id)

    def carries(self, letter: NewMessage) -> bool:
        """Return whether a dead letter failed on the subscription `failed_on`."""
        properties = letter.record.properties
        if dead_letters.names_origin(properties, self.name, self.failed_on):
            # Most of Pulsar's clients name no subscription, but the name of a default topic does.
            is_stated = properties.keys() & {dead_letters.ORIGINAL_TOPIC, dead_letters.PULSAR_SUBSCRIPTION}
            return bool(is_stated) or not self._belongs_to_sibling

        # A message of the maximum size has no space for the properties that name its origin. Pulsar's
        # clients can name a retry topic, or a topic that has been migrated to another name.
        return (
            dead_letters.ORIGINAL_TOPIC not in properties
            and properties.get(dead_letters.PULSAR_SUBSCRIPTION, self.failed_on) == self.failed_on
            and dead_letters.is_default_topic(self.source, self.name, self.failed_on)
        )

    @cached_property
    def _belongs_to_sibling(self) -> bool:
        """Whether `source` is the default dead-letter topic of another subscription of the same topic."""
        names = [record.name for record in subscription_metadata.list_for_topic(self.origin.incarnation)]
        owners = [name for name in names if dead_letters.is_default_topic(self.source, self.name, name)]
        return bool(owners) and self.failed_on not in owners

    def restore(self, letter_id: LetterId, letter: NewMessage) -> NewMessage:
        """Give a dead letter the producer name and the schema version of its original."""
        if not self.carries(letter):
            return letter

        record, _, attributes = letter
        own_version, original = schema_key(record, attributes, stored_at_ms=0)
        # If nothing states a version or a time, the dead letter's own storage time must choose the schema.
        is_unstated = (
            own_version is None and original and original.version is None and not original.stored_at_ms
        )
        if original and is_unstated and self._has_schemas:
            original = original._replace(stored_at_ms=self._find_time(letter_id))

        version = self._writers.renumber((own_version, original), self.name)
        if version is None and self._requires_version:
            version = UNKNOWN_VERSION

        producer = record.properties.get(dead_letters.ORIGINAL_PRODUCER, attributes.producer_name)
        return letter._replace(
            attributes=replace(attributes, producer_name=producer[:MAX_NAME_LENGTH], schema_version=version)
        )

    @cached_property
    def _has_schemas(self) -> bool:
        return find_schema(self.origin.incarnation, 0) is not None

    @cached_property
    def _requires_version(self) -> bool:
        return requires_version(self.origin.incarnation)

    def _find_time(self, letter_id: LetterId) -> int:
        positions = {letter_id.segment_id: letter_id.offset}
        batches = get_storage().list_batches(
            incarnation=self.incarnation, positions=positions, backward=False, limit=1
        )
        return batches[0].stored_at_us // 1_000 if batches else milliseconds(database_now())

    def find_done(self, letter_ids: Iterable[LetterId]) -> set[LetterId]:
        """Return the dead letters that a redrive, a discard or a trim has passed."""
        cursors = [self.cursor, dead_letters.DISCARDED] if self.has_discards() else [self.cursor]
        done_ids = set()
        for segment_id, offsets in _by_segment(letter_ids).items():
            states = get_storage().offset_states(self.store(segment_id), cursors=cursors, offsets=offsets)
            for (_, offset), state in states.items():
                if state.is_acknowledged:
                    done_ids.add(LetterId(segment_id, offset))
        return done_ids

    def lock(self) -> None:
        """Lock both topics, which serializes redrives, and create the cursors if this is the first."""
        for incarnation in sorted([self.origin.incarnation, self.incarnation]):
            topics.lock_row(incarnation)
        self._subscribe(self.cursor, limited=True)
        if self._is_replicated and self.is_shared():  # An unreplicated subscription may have created it.
            self._subscribe(dead_letters.REDRIVEN, limited=False)

    def is_shared(self) -> bool:
        """Return whether the dead-letter topic has the subscription that records only real redrives."""
        return subscription_metadata.find(self.incarnation, dead_letters.REDRIVEN) is not None

    def has_discards(self) -> bool:
        return subscription_metadata.find(self.incarnation, dead_letters.DISCARDED) is not None

    def share(self) -> None:
        """Create the subscription that records only real redrives. Call this before the first skip.

        Until then, redrives have published all that they have passed, so their cursors tell where it starts.
        """
        backlogs = read_common_backlog(self.incarnation, dead_letters.records_redrives)
        self._subscribe(dead_letters.REDRIVEN, limited=False)
        for segment_id, (offsets, end) in backlogs.items():
            self.mark_redriven(segment_id, subtract_ranges([(0, end)], offsets))

    def mark_redriven(self, segment_id: int, offsets: Ranges) -> None:
        # Behind too many other batches, these keep counting as unhandled. That must not stop the redrive.
        with suppress(PositionInvalid):
            self.acknowledge(dead_letters.REDRIVEN, segment_id, offsets)

    def acknowledge(self, cursor: str, segment_id: int, offsets: Ranges) -> None:
        """Raises PositionInvalid if that would pass too many batches."""
        get_storage().acknowledge_ranges(
            self.store(segment_id),
            subscription=cursor,
            generation=None,
            ranges=offsets,
            max_ahead=MAX_BATCHES_PASSED,
        )

    def _subscribe(self, cursor: str, *, limited: bool) -> None:
        subscriptions.create_subscription(
            name=self.source,
            subscription=cursor,
            limited=limited,
            kind=SubscriptionType.QUEUE,
            holds_pruning=False,
            replicated=self._is_replicated,  # After a failover, the peer must not redrive them again.
            incarnation=self.incarnation,
            roles=[SYSTEM_ROLE],  # The consumers of the dead-letter topic must not move it.
        )


def _check_source(name: TopicName, source: TopicName) -> None:
    """Refuse a dead-letter topic that another topic's workers created. They could write to `name` with it."""
    if source == name:
        problem = "it must be another topic"
    elif other := find_other_writer(source, name):
        role = workers_role(other.name)
        problem = f"the workers of {other} can write to it. Check its messages and revoke the role {role}"
    else:
        return
    raise InvalidParameter(parameter="deadLetterTopic", value=str(source), problem=problem)


class _Attempt(ABC):
    """Redrives one page. It reads and uploads before its transaction, because both may wait for Pulsar."""

    _route: _Route
    _letters: Letters
    _messages: list[NewMessage]
    _redriven: list[LetterId]
    _skips_others = False
    _result: RedriveResult

    @property
    def source(self) -> TopicName:
        return self._route.source

    @abstractmethod
    def renew(self) -> _Attempt:
        """Return an attempt for what another request has left of the page.

        If it read the whole page again, a redrive with smaller pages would overtake it every time.
        """

    @abstractmethod
    def _is_current(self) -> bool:
        """Return whether the page is still to be redriven. The caller holds the locks."""

    @abstractmethod
    def _acknowledge(self) -> Mapping[str, object]:
        """Record the page as done, and return any further details for the audit log."""

    def run(self) -> RedriveResult:
        if self._messages:
            route = self._route
            published = publish(
                name=route.name,
                messages=self._messages,
                append=self._append,
                target=route.target,
                subject=route.subject,
            )
            return self._result._replace(published=published)
        with self._advance():
            return self._result

    def _append(self, name: TopicName, request: AppendRequest) -> list[AppendResult]:
        quotas.admit(request.incarnation, [batch.payload for batch in request.batches])
        request = appends.upload(request)
        with self._advance():
            return appends.append(name, request, admitted=True)

    @contextmanager
    def _advance(self) -> Iterator[None]:
        """Run the block in a transaction that records the page as done."""
        route = self._route
        with transaction.atomic():
            route.lock()
            if not self._is_current():
                raise _CursorMoved

            if (self._skips_others or route.has_discards()) and not route.is_shared():
                route.share()
            if self._redriven:
                mark_topic(route.incarnation)

            yield

            if route.is_shared():
                for segment_id, offsets in _by_segment(self._redriven).items():
                    route.mark_redriven(segment_id, _to_ranges(offsets))
            audit.record(
                "subscription.redrive",
                f"{route.name}/subscriptions/{route.subscription}",
                after={
                    "deadLetterTopic": str(route.source),
                    "allSubscriptions": route.target is None,
                    **(
                        {} if route.failed_on == route.subscription else {"fromSubscription": route.failed_on}
                    ),
                    "redriven": self._result.redriven,
                    "skipped": self._result.skipped,
                    **self._acknowledge(),
                },
            )


class _Bulk(_Attempt):
    """Redrives the dead letters at the cursors, except those that were selected earlier."""

    def __init__(
        self, route: _Route, before_ms: int, max_messages: int, overtaken: _Bulk | None = None
    ) -> None:
        self._route = route
        self._max_messages = max_messages

        ends = get_storage().offsets_at(incarnation=route.incarnation, time_ms=before_ms, kept=True)
        positions, ids_with_gaps = self._read_positions()
        self._unread: dict[int, range] = {}
        for segment_id, position in sorted(positions.items()):
            if offsets := range(position, ends.get(segment_id, 0)):
                self._unread[segment_id] = offsets
        unread_count = self._count_unread(ids_with_gaps)

        page = self._keep_unread(overtaken) if overtaken else Letters()
        if not page:
            count = min(max_messages, CATCH_UP_MESSAGES) if overtaken else max_messages
            page = _take(route, self._read_letters(), count)
        self._letters = page
        self._page = list(page)
        self._done = route.find_done(page)

        letter_ids = [letter_id for letter_id in page if letter_id not in self._done]
        self._redriven = [letter_id for letter_id in letter_ids if route.carries(page[letter_id])]
        self._skips_others = self._redriven != letter_ids
        self._messages = [_to_copy(page[letter_id]) for letter_id in self._redriven]
        self._result = RedriveResult(
            redriven=len(self._redriven),
            skipped=len(letter_ids) - len(self._redriven),
            remaining=max(0, unread_count - len(letter_ids)),
            before_ms=before_ms,
        )

    def renew(self) -> _Bulk:
        return _Bulk(self._route, self._result.before_ms, self._max_messages, overtaken=self)

    def _keep_unread(self, overtaken: _Bulk) -> Letters:
        """Return the part of an earlier page that is still ahead of the cursors."""
        for segment_id, offsets in self._unread.items():
            earlier = overtaken._unread.get(segment_id)
            if earlier is None or offsets.start < earlier.start:
                return {}  # After a seek, the page would pass the dead letters before it.

        return {
            letter_id: letter
            for letter_id, letter in overtaken._letters.items()
            if letter_id.offset in self._unread.get(letter_id.segment_id, ())
        }

    def _count_unread(self, ids_with_gaps: set[int]) -> int:
        """Count the dead letters at the unread offsets, without those that are already done."""
        route = self._route
        if route.has_discards():
            backlogs = read_common_backlog(
                route.incarnation, {route.cursor, dead_letters.DISCARDED}.__contains__
            )
            return sum(
                count_offsets(clip_ranges(backlogs[segment_id].offsets, offsets.start, offsets.stop))
                for segment_id, offsets in self._unread.items()
                if segment_id in backlogs
            )

        counts = dict(
            get_storage().count_visible_many(
                incarnation=route.incarnation, spans=self._unread, subscription=route.cursor
            )
        )
        for segment_id in ids_with_gaps & counts.keys():
            counts[segment_id] = get_storage().count_unacknowledged(
                route.store(segment_id), subscription=route.cursor, before=self._unread[segment_id].stop
            )
        return sum(counts.values())

    def _read_positions(self) -> tuple[dict[int, int], set[int]]:
        """Return the next offset by segment id, and the segments in which later offsets are done."""
        incarnation = self._route.incarnation
        cursors = [
            cursor
            for name in (self._route.cursor, dead_letters.DISCARDED)
            for cursor in get_storage().backlogs(incarnation=incarnation, subscription=name)
        ]
        if cursors:
            positions: dict[int, int] = {}
            for cursor in cursors:
                positions[cursor.segment_id] = max(cursor.next_offset, positions.get(cursor.segment_id, 0))
            return positions, {cursor.segment_id for cursor in cursors if cursor.acknowledged}

        stores = get_storage().segment_stats(incarnation=incarnation)  # This is the first redrive.
        return {segment_id: stats.first_offset for segment_id, stats in stores.items()}, set()

    def _read_letters(self) -> Iterator[tuple[LetterId, NewMessage]]:
        scan = Scan()
        for segment_id, offsets in self._unread.items():
            for batch in read_batches(self._route.store(segment_id), offsets, scan):
                for letter_id, letter in _decode(segment_id, batch, scan):
                    if letter_id.offset in offsets:
                        yield letter_id, letter

    def _is_current(self) -> bool:
        positions, _ = self._read_positions()
        if self._route.find_done(self._page) != self._done:
            return False

        # Each cursor must still be between where it was and the page's first dead letter in its segment.
        for segment_id, offsets in _by_segment(self._page).items():
            position = positions.get(segment_id)
            if position is None or not self._unread[segment_id].start <= position <= offsets[0]:
                return False
        return True

    def _acknowledge(self) -> Mapping[str, object]:
        for segment_id, offsets in _by_segment(self._page).items():
            store = self._route.store(segment_id)
            get_storage().skip_to(store, subscription=self._route.cursor, position=offsets[-1] + 1)
        return {}


class _Selected(_Attempt):
    """Redrives single dead letters. The cursors keep all others as unacknowledged."""

    def __init__(
        self,
        route: _Route,
        selection: Mapping[LetterId, MessageChanges | None],
        already_read: Letters | None = None,
    ) -> None:
        self._route = route
        self._selection = selection

        wanted_ids = sorted(selection.keys() - route.find_done(selection))
        known = already_read or {}
        page = {letter_id: known[letter_id] for letter_id in wanted_ids if letter_id in known}
        page = self._letters = page or _take(route, self._read_letters(wanted_ids), MAX_MESSAGES)
        self._page = self._redriven = list(page)
        self._edited = [letter_id for letter_id in page if selection[letter_id]]

        self._messages = []
        with Encoder(route.name) as encoder:
            for letter_id, letter in page.items():
                changes = selection[letter_id]
                edited = edit_message(letter, changes, encoder) if changes else None
                self._messages.append(_to_copy(letter, edited))

        self._result = RedriveResult(
            redriven=len(page),
            skipped=len(selection) - len(wanted_ids),
            remaining=len(wanted_ids) - len(page),
        )

    def renew(self) -> _Selected:
        return _Selected(self._route, self._selection, already_read=self._letters)

    def _read_letters(self, letter_ids: Sequence[LetterId]) -> Iterator[tuple[LetterId, NewMessage]]:
        scan = Scan()
        batch_letters = Letters()
        for letter_id in letter_ids:
            if letter_id not in batch_letters:
                if scan.is_spent:
                    return
                batch_letters = self._read_batch(letter_id, scan)

            letter = batch_letters.get(letter_id)
            if letter is None:
                raise _invalid_selection(letter_id, f"{self._route.source} has no such message")
            if not self._route.carries(letter):
                raise _invalid_selection(letter_id, f"it did not fail on {self._route.failed_on}")
            yield letter_id, letter

    def _read_batch(self, letter_id: LetterId, scan: Scan) -> Letters:
        store = self._route.store(letter_id.segment_id)
        try:
            page = get_storage().read(store, offset=letter_id.offset, max_bytes=1, max_batches=1, kept=True)
        except SegmentStoreMissing:
            return {}
        return dict(_decode(store.segment_id, page.batches[0], scan)) if page.batches else {}

    def _is_current(self) -> bool:
        return not self._route.find_done(self._page)

    def _acknowledge(self) -> Mapping[str, object]:
        for segment_id, offsets in _by_segment(self._page).items():
            try:
                self._route.acknowledge(self._route.cursor, segment_id, _to_ranges(offsets))
            except PositionInvalid as error:
                problem = f"over {MAX_BATCHES_PASSED} older batches wait for a redrive. Redrive some of them"
                raise _invalid_selection(LetterId(segment_id, offsets[-1]), problem) from error
        return {"selected": list(map(str, self._page)), "edited": list(map(str, self._edited))}


def _invalid_selection(letter_id: LetterId, problem: str) -> InvalidParameter:
    return InvalidParameter(parameter="messages", value=str(letter_id), problem=problem)


def _by_segment(letter_ids: Iterable[LetterId]) -> dict[int, list[int]]:
    """Return the offsets of each segment. Both ascend, which is the lock order."""
    offsets = defaultdict(list)
    for segment_id, offset in sorted(letter_ids):
        offsets[segment_id].append(offset)
    return offsets


def _to_ranges(offsets: Iterable[int]) -> Ranges:
    return merge_ranges((offset, offset + 1) for offset in offsets)


def _take(route: _Route, letters: Iterable[tuple[LetterId, NewMessage]], max_messages: int) -> Letters:
    """Restore as many dead letters as one request may publish."""
    page = Letters()
    size_bytes = 0
    deadline = cpu_time() + MAX_CPU_SECONDS

    for letter_id, letter in letters:
        page[letter_id] = route.restore(letter_id, letter)
        size_bytes += letter.size_bytes + len(letter.record.key or "")
        if len(page) >= max_messages or size_bytes >= MAX_BYTES or cpu_time() > deadline:
            break
    return page


def _decode(segment_id: int, batch: StoredBatch, scan: Scan) -> Iterator[tuple[LetterId, NewMessage]]:
    scan.charge(batch.payload)
    try:
        attributes = decode_header(batch.payload).attributes
        records = decode_batch(batch.payload)
    except BatchInvalid as error:
        raise error.stored_at(segment_id, batch.base_offset) from error

    for offset, record in enumerate(records, start=batch.base_offset):
        yield LetterId(segment_id, offset), copy_message(record, attributes)


def _to_copy(letter: NewMessage, edited: NewMessage | None = None) -> NewMessage:
    """Replace the properties that describe a dead letter's failure by the id of its original."""
    copy = edited or letter
    stated_properties = copy.record.properties
    properties = {
        name: value for name, value in stated_properties.items() if name not in dead_letters.ORIGIN_PROPERTIES
    }

    if original_id := dead_letters.original_id(letter.record.properties):
        properties[dead_letters.REDRIVE_OF] = original_id
    return copy._replace(record=replace(copy.record, properties=properties))
