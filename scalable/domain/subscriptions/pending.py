"""The rule of ordered delivery. See docs/design/ordered-delivery.md.

A message may go to a consumer if every earlier unacknowledged message of its key is already with that
consumer. Within a key range, its single owner ensures that. But ranges move, segments end and handlers fail.
If a range then waited for its last acknowledgement, one slow key would stop all the others.

The range therefore passes such a message, which becomes *pending*: still unacknowledged, but stored in a row
of its own. A pending message is *held* while a consumer has it, and *waiting* otherwise. A key is *blocked*
for its range's owner while it has waiting messages or another holder. The owner *sets aside* the messages of
a blocked key, so that they wait too, and *claims* them when the key is free.

A *key range* is the part of a segment's keys that one consumer, its *owner*, reads. Its *generation* rises
with each new owner. A *key id* stands for a key (see `identify_key`), and a *location* for a message. A
*bound* is a limit on the subscription's blocked keys or pending messages, at which its ranges stop.

This module has the requests between a consumer and the topic's leader. The consumer's side of the rule is in
`pending_messages.py`, and the leader's in `scalable.services.subscriptions.pending`.
"""

from collections.abc import Sequence
from typing import Annotated, Literal, NamedTuple

import mmh3
import msgspec

from scalable.domain.keyspace import MAX_HASH, key_hash
from scalable.domain.subscriptions.key_ranges import message_hash

MAX_BLOCKED_KEYS = 100_000
"""At this many keys with waiting messages, a subscription's ranges read no further."""
MAX_PENDING_MESSAGES = 1_000_000
"""At this many pending messages, a range stops at the next message of a blocked key."""
UNDELAYED_ROOM_MESSAGES = 100_000
"""Delayed messages are pending too, and have no bound. They always leave room for this many others."""
MAX_HELD_MESSAGES = 50_000
"""A consumer that holds this many must finish some before it claims messages or leaves a range."""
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
"""How long a range waits for acknowledgements before its messages are held. This only saves writes."""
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
"""The flag in the key id of a message without a key."""
DELAYED = 1 << 62
"""The flag in the key id of a message that waits for its delivery time."""


def identify_key(key: str | None, location: Location) -> int:
    """Return the *key id* of a message: the hash of its key, or an id of its own if it has none.

    The low 16 bits of any key id are the message's bucket hash.
    """
    if key is not None:
        return key_hash(key)

    _, offset = location
    return KEYLESS | _hash_location(location) | message_hash(None, offset)


def identify_delayed(key_id: int, location: Location) -> int:
    """Return the key id of a delayed message, which is exempt from the order of its key.

    The id is the message's own, so it blocks nothing. It keeps the bucket hash, and thus the key range.
    """
    inherited_bits = key_id & (KEYLESS | MAX_HASH)
    return DELAYED | _hash_location(location) | inherited_bits


def _hash_location(location: Location) -> int:
    """Hash a location into the bits of a key id that lie between the bucket hash and the flags."""
    middle_bits = (KEYLESS - 1) & ~MAX_HASH
    return mmh3.hash128(b"%d:%d" % location) & middle_bits


# Requests and responses

AttemptState = Literal["running", "stuck", "waiting"]


class Attempt(NamedTuple):
    """The latest attempt at a key's oldest message.

    It is `waiting` for a retry after a failure, or `stuck` if its handler has timed out but may still run. If
    a claim finds it `running`, a process has crashed.
    """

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
