"""The rule of ordered delivery. See docs/design/ordered-delivery.md.

A message may go to a consumer if every earlier unacknowledged message of its key is already with that
consumer. Within a key range, its single owner ensures that. But ranges move, segments end and handlers fail.
If a range then waited for its last acknowledgement, one slow key would stop all the others.

The range therefore passes such a message, which becomes *pending*: still unacknowledged, but stored in a row
of its own. A pending message is *held* while a consumer has it, and *waiting* otherwise. A key is *blocked*
for its range's owner while it has waiting messages or another holder. The owner *sets aside* the messages of
a blocked key, so that they wait too, and *claims* them when the key is free.

This module has the requests between a consumer and the topic's leader, and the consumer's side of the rule,
`PendingMessages`. The leader's side is in `scalable.services.subscriptions.pending`.

Invariants:

* A key has at most one holder, which has its oldest pending messages. One location thus says which are held.
* A consumer blocks a key at once when it gives messages back, but only a response unblocks it.
* One request is in flight at a time. Changes made meanwhile go into the next one. The response knows nothing
  of them, so they take precedence over it.

Example: the key "alice" has offsets 0 and 3, and "carol" has offset 2. Their range moves from consumer A to B
while A is still working on offset 0. Changes reach the leader through `start_request`.

    A: hold(0)                      0 is held, so A can release the range.
    B: load_keys()                  The response lists alice as foreign, which blocks her.
    B: decide(carol) -> DELIVER     2 does not wait for alice.
    B: decide(alice) -> SET_ASIDE
    B: set_aside(3)                 3 is waiting.
    A: acknowledge(0)               alice has no holder any more.
    B: on_response() -> [claim]     B holds 3. Nothing else of alice waits, so she is unblocked.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from math import inf
from typing import Annotated, Literal, NamedTuple

import mmh3
import msgspec

from scalable.domain.keyspace import MAX_HASH, key_hash
from scalable.domain.subscriptions.key_ranges import message_hash

MAX_BLOCKED_KEYS = 100_000
"""At this many keys with waiting messages, a subscription's ranges read no further."""
MAX_PENDING_MESSAGES = 1_000_000
"""At this many, a range stops at the next message of a blocked key."""
UNDELAYED_ROOM_MESSAGES = 100_000
"""Delayed messages are pending too, and have no bound. They always leave room for this many others."""
MAX_HELD_MESSAGES = 50_000
"""A consumer with more finishes some before it claims messages or leaves a range."""
MAX_UNSENT_RECORDS = 10_000
MAX_LOOK_AHEAD = 10_000
"""A consumer stops reading after this many messages in a row whose keys are with other consumers."""
MIN_CLAIMED_MESSAGES = 16
MAX_CLAIMED_MESSAGES = 4_096
MAX_CLAIMED_RETRIES = 256
MAX_ERROR_LENGTH = 500

NEW_SHARE = 0.8
"""The part of a consumer that the messages of its ranges get while pending messages wait too."""
NEW_PER_CLAIMED = round(NEW_SHARE / (1 - NEW_SHARE))
CLAIM_SECONDS = 1.0
"""A claim is sized to last about this long, because other messages wait for it."""

HOLD_AFTER_SECONDS = 1.0
"""How long a range waits for acknowledgements before it is left. This only saves writes."""
SYNC_INTERVAL_SECONDS = 0.1
POLL_SECONDS = 1.0
POLLED_KEYS_PER_SECOND = 10_000

# Keys

Number = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Milliseconds = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
BucketHash = Annotated[int, msgspec.Meta(ge=0, le=MAX_HASH)]
Location = tuple[Number, Number]
"""A segment id and an offset. A key's messages are in this order, because parents have lower ids."""

MAX_KEY_HASH = 2**32 - 1
KEYLESS = 1 << 61
DELAYED = 1 << 62


def identify_key(key: str | None, location: Location) -> int:
    """Return the *key id* of a message: the hash of its key, or an id of its own if it has none.

    The low 16 bits of any key id are the message's bucket hash.
    """
    if key is not None:
        return key_hash(key)
    return KEYLESS | _hash_location(location) | message_hash(None, location[1])


def identify_delayed(key_id: int, location: Location) -> int:
    """Return the key id of a delayed message, which is exempt from the order of its key."""
    return DELAYED | _hash_location(location) | key_id & (KEYLESS | MAX_HASH)


def _hash_location(location: Location) -> int:
    return mmh3.hash128(b"%d:%d" % location) & KEYLESS - 1 & ~MAX_HASH


# Requests and responses

AttemptState = Literal["running", "stuck", "waiting"]


class Attempt(NamedTuple):
    """The latest attempt at a key's oldest message. If a claim finds it `running`, a process has crashed."""

    location: Location
    state: AttemptState
    failures: Number
    error: Annotated[str, msgspec.Meta(max_length=MAX_ERROR_LENGTH, pattern=r"^[^\x00]*\Z")]


class Record(NamedTuple):
    """Makes a message of a range pending. A delayed one has a delivery time, and the hash of its key."""

    location: Location
    generation: Number
    key_id: Number
    deliver_at_ms: Number = 0
    key_hash: Annotated[int, msgspec.Meta(ge=0, le=MAX_KEY_HASH)] | None = None


class Holding(NamedTuple):
    """The consumer has a key's pending messages up to and including `until`, or none.

    It claims no more of them while the key `is_paused`. After an `attempt`, nobody does for `delay_ms`.
    """

    key_id: Number
    until: Location | None
    is_paused: bool = False
    attempt: Attempt | None = None
    delay_ms: Milliseconds = 0


class RangeProgress(NamedTuple):
    """A range that the consumer owns. It has passed the offsets below `position` and those in `ranges`."""

    segment_id: Number
    hashes: tuple[BucketHash, BucketHash]
    generation: Number
    position: Number = 0
    ranges: Sequence[tuple[Number, Number]] = ()


class SyncRequest(msgspec.Struct, forbid_unknown_fields=True, frozen=True, kw_only=True):
    """A consumer's changes, which are stored atomically, and its wish for more pending messages.

    Attributes:
        request_id: Rises with each new request. The changes of a repeated one are not stored again.
        member_epoch: From the assignment. It changes when the consumer loses all that it holds.
        acknowledged: Pending messages, each after its key id.
        max_retries: How many of the `max_messages` may have had an attempt.
        wants_keys: Whether the response must list the blocked keys of the `ranges`.
        keeps_keys: Whether to claim also for the held keys that are outside the `ranges`.
    """

    request_id: Number
    member_epoch: Number
    ranges: Sequence[RangeProgress] = ()
    records: Sequence[Record] = ()
    holdings: Sequence[Holding] = ()
    acknowledged: Sequence[tuple[Number, Location]] = ()
    max_messages: Annotated[int, msgspec.Meta(ge=0, le=MAX_CLAIMED_MESSAGES)] = 0
    max_retries: Annotated[int, msgspec.Meta(ge=0, le=MAX_CLAIMED_RETRIES)] = 0
    wants_keys: bool = False
    keeps_keys: bool = False

    @property
    def has_changes(self) -> bool:
        return bool(self.records or self.holdings or self.acknowledged)


class Claim(NamedTuple):
    """A key's next pending messages. It lapses unless the next request has a `Holding` for them.

    `is_complete` means that no more are waiting, and `is_suspect` that the key's last holder has vanished.
    """

    key_id: int
    locations: Sequence[Location]
    is_complete: bool
    is_suspect: bool = False
    attempt: Attempt | None = None


Bound = Literal["keys", "messages"]


class BlockedKeys(msgspec.Struct, frozen=True, kw_only=True):
    """The hashes of the keys that have `waiting` messages, or whose holder is a `foreign` consumer.

    `has_pending` also counts keyless and delayed messages. The consumer `is_awaited` if it holds a key whose
    next messages are for another. The subscription may have reached a `bound`.
    """

    waiting: Sequence[int] = ()
    foreign: Sequence[int] = ()
    has_pending: bool = False
    is_awaited: bool = False
    bound: Bound | None = None


class SyncResponse(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of a request. Nothing was stored if the consumer `is_fenced` or has `lost` records.

    Attributes:
        generation: The subscription's, which lets a client notice that the database was rolled back.
        is_fenced: Whether the member epoch is outdated.
        lost: The records whose ranges have a new generation.
        wait_ms: The time until more messages can be claimed, if that is before the next poll.
    """

    request_id: int
    generation: int = 0
    is_fenced: bool = False
    lost: Sequence[Record] = ()
    claims: Sequence[Claim] = ()
    keys: BlockedKeys | None = None
    wait_ms: int | None = None


class PendingKey(msgspec.Struct):
    """What the server knows of a key with pending messages. Those after `held_until` are *waiting*.

    The owner of the range with `key_hash` can claim them from `due_at_ms` on, unless another consumer is the
    `holder`. `has_waiting` stays set after a skip or an eviction, until a claim finds nothing.
    """

    key_id: int
    key_hash: int
    due_at_ms: int
    holder: str | None = None
    held_until: Location | None = None
    has_waiting: bool = True
    is_paused: bool = False
    is_suspect: bool = False
    attempt: Attempt | None = None


# The consumer's side


class Verdict(Enum):
    """What to do with the next message of a range."""

    DELIVER = auto()
    SET_ASIDE = auto()
    WAIT = auto()
    """The range stops until the next response."""


@dataclass(slots=True)
class _Changes:
    """What has happened since the last request. `holdings` has each key's new attempt and its due time."""

    records: list[Record] = field(default_factory=list)
    holdings: dict[int, tuple[Attempt, float] | None] = field(default_factory=dict)
    acknowledged: list[tuple[int, Location]] = field(default_factory=list)
    set_aside: set[int] = field(default_factory=set)
    given_back: set[int] = field(default_factory=set)

    def __bool__(self) -> bool:
        return bool(self.records or self.holdings)


class PendingMessages:
    """One consumer's blocked keys, and the pending messages that it holds. Times are monotonic seconds.

    The caller has three duties:

    * It delivers claimed messages before those of its ranges, and nothing from a new range until the request
      of `load_keys` is confirmed.
    * It makes a message pending only together with the earlier unfinished ones of its key.
    * Its ranges pass a pending message as if it were acknowledged. Unless `is_confirmed`, their progress may
      therefore reach the server only in a request of this class.
    """

    def __init__(self, on_change: Callable[[], None] = lambda: None) -> None:
        self._on_change = on_change
        self._next_id = 1
        self.reset(0)

    def reset(self, member_epoch: int) -> None:
        """Forget everything. The caller drops its ranges and its held messages."""
        self.member_epoch = member_epoch
        self.confirmed_id, self._next_id = self._next_id, self._next_id + 1
        self.request: SyncRequest | None = None
        """The request without a response. Send it again after a reconnect."""
        self.blocked: set[int] = set()
        self.bound: Bound | None = None
        self.is_awaited = False
        self.held_count = 0
        self.keeps_keys = False
        """While the caller sets this, it also gets the later messages of held keys that have moved."""
        self._held: dict[int, set[Location]] = {}
        self._changes = self._sent = _Changes()
        self._foreign: Collection[int] = ()
        """The blocked keys that another consumer holds."""
        self._paused: set[int] = set()
        self._catching_up: set[int] = set()
        """The keys that catch up: their messages are being claimed, but more of them are waiting."""
        self._catching_up_room = 0
        """How many of their messages may be set aside. It is less than was claimed, so they do catch up."""
        self.owed_messages = 0
        """How many messages the ranges may deliver before the next claim, if they have any."""
        self._claim_limit = MIN_CLAIMED_MESSAGES
        self._claimed_count, self._claimed_at = 0, -inf
        self._retries: dict[int, Location] = {}
        """The held messages that were claimed with an earlier attempt, by key id."""
        self._looked_ahead = 0
        # A claim asks for messages, and a poll for the blocked keys. -inf means at once, and inf never.
        self._requested_at, self._claim_at, self._poll_at = -inf, inf, inf
        self._is_urgent = self._needs_keys = False

    # The rule

    def decide(self, key_id: int) -> Verdict:
        """Judge the next message of a range. Without `blocked` keys or a `bound`, all are delivered.

        A blocked key's message is normally set aside. The range waits instead if more rows would do harm: the
        subscription has reached a bound, the key would never catch up, the next request is full, or the
        consumer finds nothing but the keys of other holders.
        """
        if key_id not in self.blocked:
            return Verdict.WAIT if self.bound == "keys" else Verdict.DELIVER
        must_wait = (
            self.bound
            or (self._catching_up_room <= 0 and key_id in self._catching_up)
            or not self.can_record
            or (self._looked_ahead >= MAX_LOOK_AHEAD and key_id in self._foreign)
        )
        return Verdict.WAIT if must_wait else Verdict.SET_ASIDE

    @property
    def can_record(self) -> bool:
        """Whether the next request has room for another message that is set aside."""
        return len(self._changes.records) < MAX_UNSENT_RECORDS

    def on_delivered(self) -> None:
        self._looked_ahead = 0
        if self.owed_messages:
            self.owed_messages -= 1
            self._on_change()

    def set_aside(self, record: Record) -> None:
        """Make a message of a blocked key, or a delayed one, pending without a holder."""
        self._changes.records.append(record)
        self._changes.set_aside.add(record.key_id)
        self._looked_ahead += record.key_id in self._foreign
        self._catching_up_room -= record.key_id in self._catching_up
        self._is_urgent |= not self.can_record
        self._on_change()

    # Held messages

    def hold(self, record: Record) -> None:
        """Make a message pending that the application has received."""
        self._changes.records.append(record)
        self._add_held(record.key_id, [record.location])

    def acknowledge(self, key_id: int, location: Location) -> None:
        if location in self._held.get(key_id, ()):
            self._changes.acknowledged.append((key_id, location))
            self._remove_held(key_id, [location])

    def give_back(self, key_id: int, first: Location) -> list[Location]:
        """Block a key, and stop holding its messages from `first` on. Return them."""
        locations = [each for each in self._held.get(key_id, ()) if each >= first]
        self._remove_held(key_id, locations)
        self._changes.given_back.add(key_id)
        self._catching_up.discard(key_id)
        self.blocked.add(key_id)
        return locations

    def pause(self, key_id: int, last: Location) -> list[Location]:
        """Give back a held key's messages after `last`, and claim none until `resume`."""
        self._paused.add(key_id)
        return self.give_back(key_id, (last[0], last[1] + 1))

    def resume(self, key_id: int) -> None:
        if key_id in self._paused:
            self._paused.remove(key_id)
            self._touch(key_id)

    def record_attempt(self, key_id: int, attempt: Attempt, due_at: float) -> None:
        """Store an attempt at a held message for whoever claims it next, no sooner than `due_at`."""
        error = "".join(filter(str.isprintable, " ".join(attempt.error.split())[:MAX_ERROR_LENGTH]))
        self._changes.holdings[key_id] = attempt._replace(error=error), due_at
        self._on_change()

    def _add_held(self, key_id: int, locations: Collection[Location]) -> None:
        self._held.setdefault(key_id, set()).update(locations)
        self.held_count += len(locations)
        self._touch(key_id)

    def _remove_held(self, key_id: int, locations: Collection[Location]) -> None:
        held = self._held.get(key_id, set())
        held.difference_update(locations)
        self.held_count -= len(locations)
        if self._retries.get(key_id) in locations:
            del self._retries[key_id]
        if not held:
            self._held.pop(key_id, None)
            self._paused.discard(key_id)
        self._touch(key_id)

    def _touch(self, key_id: int) -> None:
        """Have the next request say what the consumer holds of a key. Keep any unsent attempt."""
        self._changes.holdings.setdefault(key_id)
        self._on_change()

    # Requests

    @property
    def is_confirmed(self) -> bool:
        """Whether the server has stored all changes."""
        return not (self._changes or (self.request and self._sent))

    @property
    def covering_id(self) -> int:
        """The `confirmed_id` at which the changes so far are stored."""
        if self._changes:
            return self._next_id
        return self.request.request_id if self.request and self._sent else self.confirmed_id

    def flush(self) -> int:
        """Have the changes sent without delay, and return the `covering_id`."""
        if self._changes:
            self._is_urgent = True
            self._on_change()
        return self.covering_id

    def load_keys(self) -> int:
        """Ask for the blocked keys of new ranges. Return the `confirmed_id` at which they are known."""
        self._is_urgent = self._needs_keys = True
        self._on_change()
        return self._next_id

    def next_request_at(self, *, has_room: bool) -> float:
        """Return when to call `start_request`. `has_room` says if the caller could take claimed messages."""
        if self.request is not None:
            return inf
        claim_at = self._claim_at if has_room and self.held_count < MAX_HELD_MESSAGES else inf
        if self._is_urgent or claim_at == -inf:
            return -inf
        earliest = self._requested_at + SYNC_INTERVAL_SECONDS
        return earliest if self._changes else max(earliest, min(claim_at, self._poll_at))

    def start_request(self, ranges: Sequence[RangeProgress], *, max_messages: int, now: float) -> SyncRequest:
        """Build the next request from all owned ranges, with all of their unconfirmed progress."""
        self._sent, self._changes = self._changes, _Changes()
        if max_messages:
            self._resize_claims(now)
        self.request = SyncRequest(
            request_id=self._next_id,
            member_epoch=self.member_epoch,
            ranges=ranges,
            records=self._sent.records,
            holdings=[self._describe(key_id, now) for key_id in self._sent.holdings],
            acknowledged=self._sent.acknowledged,
            max_messages=max(0, min(max_messages, self._claim_limit, MAX_HELD_MESSAGES - self.held_count)),
            max_retries=max(0, MAX_CLAIMED_RETRIES - len(self._retries)),
            wants_keys=self._needs_keys or now >= self._poll_at,
            keeps_keys=self.keeps_keys,
        )
        self._next_id, self._requested_at = self._next_id + 1, now
        self._is_urgent = self._needs_keys = False
        return self.request

    def _resize_claims(self, now: float) -> None:
        """Size the next claim by how long the last one lasted. The limit at most doubles each time."""
        seconds = now - self._claimed_at
        fitting = self._claimed_count * CLAIM_SECONDS / seconds if seconds > 0 else inf
        limit = min(fitting, 2 * self._claim_limit, MAX_CLAIMED_MESSAGES)
        self._claim_limit = max(MIN_CLAIMED_MESSAGES, int(limit))

    def _describe(self, key_id: int, now: float) -> Holding:
        attempt, due_at = self._sent.holdings[key_id] or (None, now)
        until, delay_ms = max(self._held.get(key_id, ()), default=None), round(max(0, due_at - now) * 1_000)
        return Holding(key_id, until, key_id in self._paused, attempt, delay_ms)

    def on_response(self, response: SyncResponse, now: float) -> list[Claim]:
        """Apply the response to `request`, and return the claims whose messages the consumer now holds.

        If the response `is_fenced`, call `reset` instead. If it has `lost` records, drop their ranges.
        """
        request, self.request = self.request, None
        assert request is not None
        self._on_change()
        if response.lost:
            self._repeat_without(response.lost)
            return []
        self.confirmed_id = request.request_id
        # These keys got waiting messages after the request left, so the response cannot unblock them.
        changed = self._changes.set_aside | self._changes.given_back
        if keys := response.keys:
            self.blocked = {*keys.waiting, *keys.foreign, *changed, *self._paused}
            self._foreign, self._poll_at = set(keys.foreign), inf
            self.bound, self.is_awaited = keys.bound, keys.is_awaited
        # Nobody announces that a key is free. Poll until a response shows that nothing is pending here.
        if self._poll_at == inf and (
            keys is None or keys.has_pending or self.blocked or self.keeps_keys or self._held
        ):
            self._poll_at = now + max(POLL_SECONDS, len(self.blocked) / POLLED_KEYS_PER_SECOND)
        # The server did not know what was given back meanwhile, so these would skip messages.
        claims = [each for each in response.claims if each.key_id not in self._changes.given_back]
        for claim in claims:
            self._add_held(claim.key_id, claim.locations)
            if claim.attempt:
                self._retries[claim.key_id] = claim.attempt.location
            if claim.is_complete and claim.key_id not in changed:
                self.blocked.discard(claim.key_id)
        self._catching_up &= self.blocked
        if request.max_messages:
            self._plan_turn(claims, now, has_more=response.wait_ms == 0)
            self._claim_at = inf if response.wait_ms is None else now + response.wait_ms / 1_000
        else:
            # The request asked for no messages, so some may be due. Ask when there is room.
            self._claim_at = min(self._claim_at, now)
        if self._catching_up or response.wait_ms == 0:
            self._claim_at = -inf
        return claims

    def _plan_turn(self, claims: Sequence[Claim], now: float, *, has_more: bool) -> None:
        """Decide what the ranges may do until the next claim.

        Suppose that a busy key has claimed 100 messages, and more are waiting. The ranges may then deliver
        400 messages before the next claim, which is their share. They may set only 80 more of that key aside,
        so its waiting messages get fewer with each claim. Retries count for neither number.
        """
        self._claimed_count, self._claimed_at = sum(len(each.locations) for each in claims), now
        counts = {each.key_id: len(each.locations) for each in claims if not each.attempt}
        if not (counts and has_more):  # Otherwise, the keys that were left out only wait for their turn.
            self._catching_up.clear()
        self._catching_up |= self.blocked.intersection(counts)
        self._catching_up_room = int(NEW_SHARE * sum(counts.values()))
        self.owed_messages = NEW_PER_CLAIMED * sum(counts.values()) if self._catching_up or has_more else 0

    def _repeat_without(self, lost: Sequence[Record]) -> None:
        """The server stored nothing. Put the request's other changes back, before those made since."""
        sent, changes, dropped = self._sent, self._changes, set(lost)
        changes.records[:0] = (each for each in sent.records if each not in dropped)
        changes.acknowledged[:0] = sent.acknowledged
        changes.holdings |= {key: changes.holdings.get(key) or each for key, each in sent.holdings.items()}
        for each in lost:
            if each.location in self._held.get(each.key_id, ()):
                self._remove_held(each.key_id, [each.location])
        self.load_keys()
