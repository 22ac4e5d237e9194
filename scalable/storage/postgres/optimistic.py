"""Append from the event loop, and skip the lookups of `segment_append` while nobody else writes to a log.

After an append, a node knows the log's next offset and its producers' sequences. The next batches then need
only a check that the log still ends there. See docs/design/storage.md for why that is enough.

* A *group* is the requests that one SQL call stores. An *incarnation* is the id of a topic.
* A `Tail` is what the node remembers about the end of one segment's log.
* A `Plan` is a group's rows, with the offsets that the node expects from its tails.
* The database *refuses* a plan if a tail is out of date. The group then goes to `segment_append`.
* A *timeline* is one uninterrupted run of the database.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
from prometheus_client import Counter

from scalable.storage.postgres.appends import AppendGroup, Refusal
from scalable.storage.postgres.disk import TOAST_THRESHOLD_BYTES
from scalable.storage.types import AppendOutcome, AppendRequest, AppendResult, NewBatch
from scalable.wire.records.header import NO_SEQUENCE

MAX_REMEMBERED = 50_000
"""After learning this many tails and sequences, a node forgets them all."""

GROUPS = Counter(
    "scalable_append_optimistic_groups",
    "Groups that were offered at remembered offsets.",
    ["outcome"],
    registry=None,
)
_STORED, _REFUSED = GROUPS.labels("stored"), GROUPS.labels("refused")


class Stored(msgspec.Struct):
    """What `segment_append` reports about a new batch. Any sequence above `sequence` is new."""

    log_id: int
    hash_start: int
    hash_end: int
    end_bytes: int
    end_entry_bytes: int | None
    appended_at_us: int
    producer_id: int | None
    sequence: int
    checks_leases: int
    """Nonzero if appends to the log must check the leases of exclusive producers."""


@dataclass(slots=True, eq=False)
class Tail:
    """The end of a log. A new object replaces it whenever someone else turns out to have appended."""

    log_id: int
    hash_start: int
    hash_end: int
    is_contended: bool
    """Whether another writer was noticed. The log then gets no plans, because a refusal costs a commit.

    It is cleared once this node has appended twice in a row.
    """
    has_commit_timestamps: bool = False
    schema_version: int | None = None
    next_offset: int = 0
    end_bytes: int = 0
    """The running total of the log's payload bytes."""
    end_entry_bytes: int | None = None
    appended_at_us: int = 0
    sequences: dict[int, int] = field(default_factory=dict)
    """By producer id. Only a higher sequence is certainly new."""


class Row(msgspec.Struct, omit_defaults=True):
    """A row of `segment_batch`. `start` counts from 1, and locates the payload among the concatenated ones.

    `starts_log` marks the group's first batch for a log. On a topic with commit timestamps, `step_us` is
    added to the group's time to make them unique. `schema_version` must still be the current one of the
    topic `incarnation`, and no pruning may have marked the batch's own `stated_version`. If the batch
    `lacks_version`, the topic must not require one.
    """

    log_id: int
    base_offset: int
    count: int
    hash_min: int
    hash_max: int
    first_sequence: int
    last_sequence: int
    end_bytes: int
    start: int
    size: int
    starts_log: bool = False
    end_entry_bytes: int | None = None
    deliver_at_ms: int | None = None
    producer_id: int | None = None
    role: str | None = None
    mapped_roles: tuple[str, ...] = ()
    expiry: str | None = None
    step_us: int | None = None
    incarnation: int | None = None
    schema_version: int | None = None
    stated_version: int | None = None
    lacks_version: bool = False


class Plan(NamedTuple):
    """A group's rows, the last one of each log, and the last step of each topic with commit timestamps."""

    rows: list[Row]
    last_rows: dict[Tail, Row]
    last_steps: dict[int, int]


class OptimisticAppends:
    """Appends one group at a time. `call` runs an SQL function in its own transaction.

    Discard the object if `call` fails or the timeline changes, because its memory may then be wrong.
    """

    def __init__(self, call: Callable[..., Awaitable[Any]]) -> None:
        self._call = call
        self._tails: dict[tuple[int, int], Tail] = {}
        self._producer_ids: dict[tuple[int, str | None, str], int] = {}
        self._remembered = 0

    async def append_group(self, requests: Sequence[AppendRequest]) -> Sequence[AppendOutcome]:
        """Store a group, at the remembered offsets if possible, and return an outcome for each request.

        This is like `Appends.append_group` with `wait="never"`, but an error that needs a lookup is returned
        as a `Refusal`.
        """
        plan = self._plan(requests)
        if plan is not None:
            stored_at_us = await self._insert(requests, plan)
            if stored_at_us:
                return _list_results(requests, plan, stored_at_us)

        group = AppendGroup(requests)
        *columns, reports = await self._call("segment_append", *group.parameters.values(), "never")
        outcomes = group.read_outcomes(*columns)
        self._learn(group, outcomes, reports)
        return outcomes

    def _plan(self, requests: Sequence[AppendRequest]) -> Plan | None:
        """Return the rows that continue the remembered tails, or None if the group needs `segment_append`.

        That happens if a tail is unknown or contended, or if a batch is not ordinary or may be a duplicate.
        """
        rows: list[Row] = []
        last_rows: dict[Tail, Row] = {}
        last_steps: dict[int, int] = {}
        start = 1

        for request in requests:
            for batch in request.batches:
                tail = self._tails.get((request.incarnation, batch.segment_id))
                if tail is None or tail.is_contended or not _is_ordinary(batch, tail):
                    return None

                row = _build_row(batch, tail, last_rows.get(tail), start)
                row.incarnation = request.incarnation
                row.role = request.role
                row.mapped_roles = request.mapped_roles
                row.schema_version = tail.schema_version
                row.stated_version = batch.header.attributes.schema_version
                row.lacks_version = tail.schema_version is not None and request.lacks_version(batch)

                if request.producer is not None and row.first_sequence != NO_SEQUENCE:
                    known_id = self._producer_ids.get((request.incarnation, request.producer, request.role))
                    if known_id not in tail.sequences or row.first_sequence <= tail.sequences[known_id]:
                        return None
                    # If the batch is not stored after all, this only sends its retry to `segment_append`.
                    tail.sequences[known_id] = row.last_sequence
                    row.producer_id = known_id
                    row.expiry = request.expiry

                if tail.has_commit_timestamps:
                    # A topic's commit timestamps are unique, so each of its batches is a microsecond later.
                    row.step_us = last_steps.get(request.incarnation, -1) + 1
                    last_steps[request.incarnation] = row.step_us

                rows.append(row)
                last_rows[tail] = row
                start += row.size
        return Plan(rows, last_rows, last_steps)

    async def _insert(self, requests: Sequence[AppendRequest], plan: Plan) -> int:
        """Store a plan and advance its tails. Return the group's time in microseconds, or 0 if refused."""
        rows, last_rows, last_steps = plan
        appended_at_us: int = await self._call(
            "segment_append_optimistic",
            msgspec.json.encode(rows).decode(),
            b"".join([batch.payload for request in requests for batch in request.batches]),
            # The latest time of an earlier batch. The plan is refused if the clock was set back before it.
            str(max([tail.appended_at_us for tail in last_rows])),
            msgspec.json.encode(last_steps).decode() if last_steps else None,
        )

        if not appended_at_us:
            _REFUSED.inc()
            return 0

        _STORED.inc()
        for tail, row in last_rows.items():
            tail.next_offset = row.base_offset + row.count
            tail.end_bytes = row.end_bytes
            tail.appended_at_us = appended_at_us
        return appended_at_us

    def _learn(self, group: AppendGroup, outcomes: Sequence[AppendOutcome], reports: Sequence[Any]) -> None:
        """Update the tails from the results of `segment_append`, in the order of the stored batches."""
        if self._remembered > MAX_REMEMBERED:
            self._tails = {}
            self._producer_ids = {}
            self._remembered = 0

        # The tails from before this group. A tail that this group creates proves nothing about other writers.
        earlier_tails = {
            self._tails.get((request.incarnation, batch.segment_id))
            for _, request, _ in group.spans
            for batch in request.batches
        }

        for index, request, span in group.spans:
            outcome = outcomes[index]
            if isinstance(outcome, list):
                for batch, result, report in zip(request.batches, outcome, reports[span], strict=True):
                    if not result.duplicate:
                        self._remember(request, batch, result, Stored(*report), earlier_tails)
            elif not isinstance(outcome, Refusal):  # A sealed or locked log would refuse the next group too.
                for batch in request.batches:
                    self._tails.pop((request.incarnation, batch.segment_id), None)

    def _remember(
        self,
        request: AppendRequest,
        batch: NewBatch,
        result: AppendResult,
        stored: Stored,
        earlier_tails: set[Tail | None],
    ) -> None:
        """Move a log's tail past a batch that `segment_append` has stored, and note its sequence."""
        key = (request.incarnation, batch.segment_id)
        offset = result.base_offset
        # Only `segment_append` checks leases, so such a log must have no tail.
        if stored.checks_leases:
            self._tails.pop(key, None)
            return

        tail = self._tails.get(key)
        if tail is None or (tail.log_id, tail.next_offset) != (stored.log_id, offset):
            # A known tail that does not end at this batch shows that someone else has appended.
            is_contended = tail is not None
            tail = self._tails[key] = Tail(stored.log_id, stored.hash_start, stored.hash_end, is_contended)
            self._remembered += 1
        elif tail in earlier_tails:
            # The log still ended where an earlier group of this node had left it.
            tail.is_contended = False

        tail.next_offset = offset + batch.header.count
        tail.appended_at_us = stored.appended_at_us
        tail.end_bytes = stored.end_bytes
        tail.end_entry_bytes = stored.end_entry_bytes
        tail.has_commit_timestamps = result.timestamp_us != 0
        tail.schema_version = result.schema_version

        if stored.producer_id is not None:
            if stored.producer_id not in tail.sequences:
                self._remembered += 1
            self._producer_ids[request.incarnation, request.producer, request.role] = stored.producer_id
            tail.sequences[stored.producer_id] = stored.sequence


def _list_results(
    requests: Sequence[AppendRequest], plan: Plan, stored_at_us: int
) -> list[list[AppendResult]]:
    """Return the results of a stored plan, whose rows are in the order of the requests' batches."""
    results = (
        AppendResult(
            row.base_offset,
            duplicate=False,
            timestamp_us=0 if row.step_us is None else stored_at_us + row.step_us,
            schema_version=row.schema_version,
        )
        for row in plan.rows
    )
    return [[next(results) for _ in request.batches] for request in requests]


def _is_ordinary(batch: NewBatch, tail: Tail) -> bool:
    """Return whether a batch needs none of the special handling of `segment_append`.

    It must not be in a transaction, replicated, uploaded to Pulsar, large or outside the log's hash range.
    """
    header = batch.header
    return (
        batch.transaction is None
        and batch.origin is None
        and batch.location is None
        and len(batch.payload) <= TOAST_THRESHOLD_BYTES
        and (header.unrouted or tail.hash_start <= header.hash_min <= header.hash_max <= tail.hash_end)
    )


def _build_row(batch: NewBatch, tail: Tail, previous: Row | None, start: int) -> Row:
    """Return the row that follows `previous`, the plan's last row for this log, or else follows the tail."""
    header = batch.header
    size = len(batch.payload)
    return Row(
        log_id=tail.log_id,
        base_offset=previous.base_offset + previous.count if previous else tail.next_offset,
        count=header.count,
        hash_min=tail.hash_start if header.unrouted else header.hash_min,
        hash_max=tail.hash_end if header.unrouted else header.hash_max,
        first_sequence=header.first_sequence,
        last_sequence=header.last_sequence,
        end_bytes=(previous or tail).end_bytes + size,
        start=start,
        size=size,
        starts_log=previous is None,
        end_entry_bytes=tail.end_entry_bytes,
        deliver_at_ms=header.deliver_at_ms or None,
    )
