"""The consumer's side of ordered delivery. `pending.py` has the rule and its terms.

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

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple

from scalable.domain.subscriptions.pending import (
    CLAIM_SECONDS,
    MAX_CLAIMED_MESSAGES,
    MAX_CLAIMED_RETRIES,
    MAX_ERROR_LENGTH,
    MAX_HELD_MESSAGES,
    MAX_LOOK_AHEAD,
    MAX_UNSENT_RECORDS,
    MIN_CLAIMED_MESSAGES,
    NEW_PER_CLAIMED,
    NEW_SHARE,
    POLL_SECONDS,
    POLLED_KEYS_PER_SECOND,
    SYNC_INTERVAL_SECONDS,
    Attempt,
    BlockedKeys,
    Bound,
    Claim,
    Holding,
    Location,
    RangeProgress,
    Record,
    SyncRequest,
    SyncResponse,
)


class Verdict(Enum):
    """What to do with the next message of a range."""

    DELIVER = auto()
    SET_ASIDE = auto()
    WAIT = auto()
    """The range stops until the next response."""


@dataclass(slots=True)
class _Changes:
    """What a consumer has done between two requests.

    Attributes:
        records: The messages that have become pending.
        holdings: The keys whose `Holding` has changed, each with its new attempt and due time, or with None.
        acknowledged: The held messages that are finished, each after its key id.
        set_aside: The keys of which a message was set aside.
        given_back: The keys whose messages were given back.
    """

    records: list[Record] = field(default_factory=list)
    holdings: dict[int, tuple[Attempt, float] | None] = field(default_factory=dict)
    acknowledged: list[tuple[int, Location]] = field(default_factory=list)
    set_aside: set[int] = field(default_factory=set)
    given_back: set[int] = field(default_factory=set)

    def __bool__(self) -> bool:
        # The other fields need no check, because each of their changes also adds a record or a holding.
        return bool(self.records or self.holdings)


class _LastClaim(NamedTuple):
    """The outcome of the latest request for messages."""

    message_count: int
    received_at: float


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
        """The version of the consumer's membership. It changes when the consumer loses all that it holds."""

        # The unsent changes are void. Their request counts as confirmed, so that nobody waits for it.
        self.confirmed_id = self._next_id
        """The id of the latest request whose changes the server has stored."""
        self._next_id += 1
        self.request: SyncRequest | None = None
        """The request without a response. Send it again after a reconnect."""
        self._sent = _Changes()
        """The changes in the latest request."""
        self._changes = _Changes()
        """The changes for the next request."""

        self.blocked: set[int] = set()
        """The ids of the keys whose messages the ranges may not deliver."""
        self._foreign: Collection[int] = ()
        """The blocked keys that another consumer holds."""
        self._looked_ahead = 0
        """How many messages of those keys were set aside since the last delivery."""
        self.bound: Bound | None = None
        self.is_awaited = False
        """Whether another consumer waits for a key that this one holds."""

        self._held: dict[int, set[Location]] = {}
        self.held_count = 0
        self._paused: set[int] = set()
        """The held keys for which the caller wants no more messages for now."""
        self._retries: dict[int, Location] = {}
        """The held messages that were claimed with an earlier attempt, by key id."""
        self.keeps_keys = False
        """While the caller sets this, it also gets the later messages of held keys that have moved."""

        self._catching_up: set[int] = set()
        """The keys that catch up: their messages are being claimed, but more of them are waiting."""
        self._catching_up_room = 0
        """How many of their messages may be set aside. It is less than was claimed, so they do catch up."""
        self.owed_messages = 0
        """How many messages the ranges may deliver before the next claim, if they have any."""
        self._claim_limit = MIN_CLAIMED_MESSAGES
        self._last_claim: _LastClaim | None = None

        self._requested_at: float | None = None
        """When the latest request was made, if there was one."""
        self._is_urgent = False
        """Whether the next request is due at once, without the usual interval."""
        self._needs_keys = False
        self._poll_at: float | None = None
        """When to ask for the blocked keys again. None while nothing is pending in the consumer's ranges."""
        self._claim_at: float | None = None
        """When to ask for messages again. None unless the leader may have some before the next poll."""
        self._is_claim_urgent = False
        """Whether more messages are ready, so that the next claim is due as soon as the caller has room."""

    # The rule

    def decide(self, key_id: int) -> Verdict:
        """Return what to do with a range's next message, which has this key id.

        The message is normally delivered, or set aside if its key is blocked. Each such message costs a row
        in the database, so the range waits instead where more rows would do harm.
        """
        # At the bound on keys, even a free key must wait, because it could become one more blocked key.
        if key_id not in self.blocked:
            return Verdict.WAIT if self.bound == "keys" else Verdict.DELIVER

        # The subscription, or the next request, has no room for another pending message.
        if self.bound or not self.can_record:
            return Verdict.WAIT
        # This key's waiting messages are being claimed. Adding to them at the same rate would never end that.
        if self._catching_up_room <= 0 and key_id in self._catching_up:
            return Verdict.WAIT
        # The range seems to have nothing but the keys of other holders, so reading on helps nobody.
        if self._looked_ahead >= MAX_LOOK_AHEAD and key_id in self._foreign:
            return Verdict.WAIT
        return Verdict.SET_ASIDE

    @property
    def can_record(self) -> bool:
        """Whether the next request has room for another message that is set aside."""
        return len(self._changes.records) < MAX_UNSENT_RECORDS

    def on_delivered(self) -> None:
        """Note that a range has delivered a message, which counts towards the ranges' share."""
        self._looked_ahead = 0
        if self.owed_messages:
            self.owed_messages -= 1
            self._on_change()

    def set_aside(self, record: Record) -> None:
        """Make a message of a blocked key, or a delayed one, pending without a holder."""
        self._changes.records.append(record)
        self._changes.set_aside.add(record.key_id)

        if record.key_id in self._foreign:
            self._looked_ahead += 1
        if record.key_id in self._catching_up:
            self._catching_up_room -= 1

        if not self.can_record:
            self._is_urgent = True
        self._on_change()

    # Held messages

    def hold(self, record: Record) -> None:
        """Make a message pending that the application has received."""
        self._changes.records.append(record)
        self._add_held(record.key_id, [record.location])

    def acknowledge(self, key_id: int, location: Location) -> None:
        """Finish a held message. A message that is no longer held is ignored."""
        if location in self._held.get(key_id, ()):
            self._changes.acknowledged.append((key_id, location))
            self._remove_held(key_id, [location])

    def give_back(self, key_id: int, first: Location) -> list[Location]:
        """Block a key, and stop holding its messages from `first` on. Return their locations."""
        locations = [location for location in self._held.get(key_id, ()) if location >= first]
        self._remove_held(key_id, locations)

        self._changes.given_back.add(key_id)
        self._catching_up.discard(key_id)
        self.blocked.add(key_id)
        return locations

    def pause(self, key_id: int, last: Location) -> list[Location]:
        """Give back a held key's messages after `last`, and claim none until `resume`."""
        self._paused.add(key_id)
        segment_id, offset = last
        return self.give_back(key_id, (segment_id, offset + 1))

    def resume(self, key_id: int) -> None:
        if key_id in self._paused:
            self._paused.remove(key_id)
            self._touch(key_id)

    def record_attempt(self, key_id: int, attempt: Attempt, due_at: float) -> None:
        """Store an attempt at a held message for whoever claims it next, no sooner than `due_at`."""
        # An exception's text can be anything, but the server refuses a long error or one with a NUL.
        one_line = " ".join(attempt.error.split())
        printable_error = "".join(filter(str.isprintable, one_line[:MAX_ERROR_LENGTH]))

        self._changes.holdings[key_id] = attempt._replace(error=printable_error), due_at
        self._on_change()

    def _add_held(self, key_id: int, locations: Collection[Location]) -> None:
        self._held.setdefault(key_id, set()).update(locations)
        self.held_count += len(locations)
        self._touch(key_id)

    def _remove_held(self, key_id: int, locations: Collection[Location]) -> None:
        """Stop holding these messages of a key. With its last held message, a key's pause ends too."""
        held_locations = self._held.get(key_id, set())
        held_locations.difference_update(locations)
        self.held_count -= len(locations)

        if self._retries.get(key_id) in locations:
            del self._retries[key_id]
        if not held_locations:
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
        has_changes_in_flight = self.request and self._sent
        return not (self._changes or has_changes_in_flight)

    @property
    def covering_id(self) -> int:
        """The `confirmed_id` at which the changes so far are stored."""
        if self._changes:
            return self._next_id
        if self.request and self._sent:
            return self.request.request_id
        return self.confirmed_id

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

    def seconds_until_request(self, now: float, *, has_room: bool) -> float | None:
        """Return how long to wait before `start_request`, or None if no request is planned.

        `has_room` says whether the caller could take claimed messages. Ask again after `on_change`.
        """
        if self.request is not None:
            return None

        can_claim = has_room and self.held_count < MAX_HELD_MESSAGES
        if self._is_urgent or (can_claim and self._is_claim_urgent):
            return 0.0

        due_times = []
        if self._changes:
            due_times.append(now)
        if self._poll_at is not None:
            due_times.append(self._poll_at)
        if self._claim_at is not None and can_claim:
            due_times.append(self._claim_at)
        if not due_times:
            return None

        # Keep requests `SYNC_INTERVAL_SECONDS` apart, so that each carries many changes.
        due_at = min(due_times)
        if self._requested_at is not None:
            due_at = max(due_at, self._requested_at + SYNC_INTERVAL_SECONDS)
        return max(0.0, due_at - now)

    def start_request(self, ranges: Sequence[RangeProgress], *, max_messages: int, now: float) -> SyncRequest:
        """Return the next request, with all changes so far. It counts as in flight until its response.

        `ranges` must have all owned ranges, with all of their unconfirmed progress. `max_messages` is the
        number of claimed messages that the caller has room for, or 0 to claim none.
        """
        self._sent = self._changes
        self._changes = _Changes()

        if max_messages:
            self._resize_claims(now)
        claim_size = min(max_messages, self._claim_limit, MAX_HELD_MESSAGES - self.held_count)
        is_poll_due = self._poll_at is not None and now >= self._poll_at

        self.request = SyncRequest(
            request_id=self._next_id,
            member_epoch=self.member_epoch,
            ranges=ranges,
            records=self._sent.records,
            holdings=[self._describe_holding(key_id, now) for key_id in self._sent.holdings],
            acknowledged=self._sent.acknowledged,
            max_messages=max(0, claim_size),
            max_retries=max(0, MAX_CLAIMED_RETRIES - len(self._retries)),
            wants_keys=self._needs_keys or is_poll_due,
            keeps_keys=self.keeps_keys,
        )

        self._next_id += 1
        self._requested_at = now
        self._is_urgent = self._needs_keys = False
        return self.request

    def _resize_claims(self, now: float) -> None:
        """Size the next claim to last `CLAIM_SECONDS`, at the rate at which the last claim was consumed."""
        if self._last_claim is None:
            return

        # However fast the last claim was consumed, the limit at most doubles.
        limit: float = min(2 * self._claim_limit, MAX_CLAIMED_MESSAGES)
        elapsed_seconds = now - self._last_claim.received_at
        if elapsed_seconds > 0:
            limit = min(limit, self._last_claim.message_count * CLAIM_SECONDS / elapsed_seconds)
        self._claim_limit = max(MIN_CLAIMED_MESSAGES, int(limit))

    def _describe_holding(self, key_id: int, now: float) -> Holding:
        """Return what the request says about a key: its last held message, and any new attempt."""
        last_held = max(self._held.get(key_id, ()), default=None)
        is_paused = key_id in self._paused

        new_attempt = self._sent.holdings[key_id]
        if new_attempt is None:
            return Holding(key_id, last_held, is_paused)

        attempt, due_at = new_attempt
        delay_ms = round(max(0, due_at - now) * 1_000)
        return Holding(key_id, last_held, is_paused, attempt, delay_ms)

    # Responses

    def on_response(self, response: SyncResponse, now: float) -> list[Claim]:
        """Apply the response to `request`, and return the claims whose messages the consumer now holds.

        If the response `is_fenced`, call `reset` instead. If it has `lost` records, drop their ranges.
        """
        request = self.request
        assert request is not None
        self.request = None
        self._on_change()

        if response.lost:
            self._repeat_without(response.lost)
            return []
        self.confirmed_id = request.request_id

        # These keys got waiting messages after the request left, so the response cannot unblock them.
        newly_waiting = self._changes.set_aside | self._changes.given_back
        if response.keys is not None:
            self._replace_blocked_keys(response.keys, newly_waiting)
        self._plan_poll(response.keys, now)

        claims = self._accept_claims(response.claims, newly_waiting)

        # If the request asked for messages, pace the next claim. A `wait_ms` of 0 means that more are ready.
        if request.max_messages:
            message_count = sum(len(claim.locations) for claim in claims)
            self._last_claim = _LastClaim(message_count, received_at=now)
            self._plan_share_of_ranges(claims, has_more=response.wait_ms == 0)
        self._plan_claim(request, response, now)
        return claims

    def _replace_blocked_keys(self, keys: BlockedKeys, newly_waiting: set[int]) -> None:
        """Adopt the leader's list, but keep the paused keys blocked, and those that it cannot know of yet."""
        self.blocked = {*keys.waiting, *keys.foreign, *newly_waiting, *self._paused}
        self._foreign = set(keys.foreign)
        self.bound = keys.bound
        self.is_awaited = keys.is_awaited

    def _plan_poll(self, keys: BlockedKeys | None, now: float) -> None:
        """Decide when to ask for the blocked keys again. `keys` is None if the response does not list them.

        Nobody announces that a key is free, so the consumer polls until a response shows that nothing is
        pending in its ranges.
        """
        # This response says nothing about the keys, so the planned poll stands.
        if keys is None and self._poll_at is not None:
            return

        may_have_pending = keys is None or keys.has_pending or self.blocked or self._held
        if may_have_pending or self.keeps_keys:
            self._poll_at = now + max(POLL_SECONDS, len(self.blocked) / POLLED_KEYS_PER_SECOND)
        else:
            self._poll_at = None

    def _accept_claims(self, offered: Sequence[Claim], newly_waiting: set[int]) -> list[Claim]:
        """Hold the claimed messages, and unblock the keys that have no more waiting messages.

        Suppose that the consumer gave back offset 3 of a key while the request was in flight. The leader did
        not know that, and may offer offset 5. That claim would skip 3, so the consumer lets it lapse.
        """
        claims = [claim for claim in offered if claim.key_id not in self._changes.given_back]

        for claim in claims:
            self._add_held(claim.key_id, claim.locations)
            if claim.attempt:
                self._retries[claim.key_id] = claim.attempt.location
            if claim.is_complete and claim.key_id not in newly_waiting:
                self.blocked.discard(claim.key_id)

        self._catching_up &= self.blocked  # An unblocked key has caught up.
        return claims

    def _plan_share_of_ranges(self, claims: Sequence[Claim], *, has_more: bool) -> None:
        """Decide what the ranges may do until the next claim. `has_more` means that the leader has more now.

        Suppose that a busy key has claimed 100 messages, and more are waiting. The ranges may then deliver
        400 messages before the next claim, which is their share. They may set only 80 more of that key aside,
        so its waiting messages get fewer with each claim. Retries count for neither number.
        """
        counts_by_key = {claim.key_id: len(claim.locations) for claim in claims if not claim.attempt}
        claimed_count = sum(counts_by_key.values())

        # If the leader has more, the keys that this claim left out are still catching up. They come next.
        if not (counts_by_key and has_more):
            self._catching_up.clear()
        self._catching_up |= self.blocked.intersection(counts_by_key)
        self._catching_up_room = int(NEW_SHARE * claimed_count)

        are_messages_waiting = self._catching_up or has_more
        self.owed_messages = NEW_PER_CLAIMED * claimed_count if are_messages_waiting else 0

    def _plan_claim(self, request: SyncRequest, response: SyncResponse, now: float) -> None:
        """Decide when to ask for messages again: as soon as the caller has room, if more are ready."""
        if request.max_messages:
            self._claim_at = None if response.wait_ms is None else now + response.wait_ms / 1_000
            self._is_claim_urgent = False
        elif self._claim_at is None or self._claim_at > now:
            # The request asked for no messages, so some may be due. Ask when there is room.
            self._claim_at = now

        if self._catching_up or response.wait_ms == 0:
            self._is_claim_urgent = True

    def _repeat_without(self, lost: Sequence[Record]) -> None:
        """Prepare to send a refused request again, without its `lost` records, whose ranges have moved on.

        The server stored nothing, so the request's other changes go back, before those made since.
        """
        lost_records = set(lost)
        remaining_records = [record for record in self._sent.records if record not in lost_records]
        self._changes.records = remaining_records + self._changes.records
        self._changes.acknowledged = self._sent.acknowledged + self._changes.acknowledged
        for key_id, sent_attempt in self._sent.holdings.items():
            if self._changes.holdings.get(key_id) is None:  # A newer attempt replaces the sent one.
                self._changes.holdings[key_id] = sent_attempt

        for record in lost:
            if record.location in self._held.get(record.key_id, ()):
                self._remove_held(record.key_id, [record.location])

        # This makes the next request due at once. It asks for the keys, as the refused one may have done.
        self.load_keys()
