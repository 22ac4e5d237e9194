"""List, retry and release the blocked keys of a stream subscription, for an operator.

Terms (see docs/design/ordered-delivery.md):

* A *key range* is the part of a segment's message keys that one consumer, its *owner*, reads. A *handover*
  moves the range to another owner.
* A message is *pending*, or *set aside*, if it is unacknowledged but its range has passed it, so that other
  keys can go on. The consumer that has a key's oldest pending messages is the key's *holder*.
* A key is *blocked* while its next messages wait, because an earlier one has failed or is with a holder
  other than the owner. The database knows a key only by its *key id*, a hash.
* A *location* is a message's segment id and offset.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from django.db import transaction

from scalable.domain.access import Subject
from scalable.domain.errors import BatchInvalid, InvalidParameter, SegmentStoreMissing
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.blocked_keys import BlockedKey, Blocker, PendingCounts, WaitReason
from scalable.domain.subscriptions.pending import Location, PendingKey
from scalable.metadata import pending, subscriptions
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services import audit
from scalable.services.controller.sessions import V5_PREFIX
from scalable.services.decoding import Scan
from scalable.services.subscriptions.access import access_subscription
from scalable.services.subscriptions.backlog import Backlog
from scalable.services.subscriptions.counting import read_batch
from scalable.services.subscriptions.lifecycle import find_subscription
from scalable.services.subscriptions.pending import is_mostly_delayed, release_skipped_key
from scalable.storage.registry import get_storage
from scalable.storage.types import KeyScan, SegmentKey
from scalable.wire.records.slices import record_keys

COUNTED_MESSAGES = 100_000
"""The most pending messages that one request counts. Each listed key gets an equal part of this limit."""
MAX_KEY_CHARACTERS = 1_024


class KeyPage(NamedTuple):
    """A page of blocked keys. `names` has a key's text by the location of its oldest message, if readable."""

    keys: Sequence[BlockedKey]
    names: Mapping[Location, str | None]
    total: int


def list_keys(*, name: TopicName, subscription: str, limit: int, offset: int) -> KeyPage:
    """Return a page, failing keys first. Raises an error of `find_subscription` or of reading a batch."""
    record = find_subscription(name=name, subscription=subscription, kind=SubscriptionType.STREAM)
    keys = describe_keys(record, pending.list_blocked(record.subscription_id, limit=limit, offset=offset))
    total, _ = pending.count_blocked(record.subscription_id)
    return KeyPage(keys, _read_names(record, {key.oldest for key in keys if key.oldest}), total)


def describe_keys(record: SubscriptionRecord, keys: Sequence[PendingKey]) -> list[BlockedKey]:
    """Add to each stored key its oldest pending message, and the number of its pending messages."""
    limit = COUNTED_MESSAGES // max(1, len(keys))
    counts_by_key = get_storage().count_set_aside(
        incarnation=record.incarnation,
        subscription=record.name,
        scans=[KeyScan(key.key_id, after=None, max_messages=limit) for key in keys],
    )

    blocked_keys = []
    for key in keys:
        oldest_location, count = counts_by_key.get(key.key_id, (None, 0))
        is_exact = count < limit
        blocked_keys.append(BlockedKey(key, oldest_location, count, is_exact))
    return blocked_keys


def _read_names(record: SubscriptionRecord, locations: Collection[Location]) -> dict[Location, str | None]:
    """Return the key of the message at each location. Only the log has a key's text.

    A message is left out if its batch is unreadable, or once the request has spent its budget for decoding.
    """
    names: dict[Location, str | None] = {}
    scan = Scan()
    for segment_id, offset in sorted(locations):
        if (segment_id, offset) in names or scan.is_spent:
            continue

        with suppress(BatchInvalid, SegmentStoreMissing):
            batch = read_batch(SegmentKey(record.incarnation, segment_id), offset)
            if not batch:
                continue
            scan.charge(batch.payload)

            # The batch may have more of the wanted messages, which saves reading it again.
            names |= {
                (segment_id, record_offset): key[:MAX_KEY_CHARACTERS] if key else key
                for record_offset, key in enumerate(record_keys(batch.payload), batch.base_offset)
                if (segment_id, record_offset) in locations
            }
    return names


def read_counts(record: SubscriptionRecord, set_aside: int) -> PendingCounts:
    """Return the counts of blocked and failing keys, for a subscription with `set_aside` pending messages.

    A key's row can outlive its messages, so the keys are not counted if there are no messages.
    """
    if not set_aside:
        return PendingCounts()
    counts = PendingCounts(set_aside, *pending.count_blocked(record.subscription_id))
    # Delayed messages can lift the limit on pending ones. That check is slow, so it runs only at the limit.
    return counts._replace(is_mostly_delayed=counts.bound == "messages" and is_mostly_delayed(record))


def list_waits(record: SubscriptionRecord, backlog: Backlog) -> list[Blocker]:
    """Return the consumers for whose acknowledgements others wait, with one entry for each reason.

    * "keys": The consumer holds messages of keys that now belong to another consumer.
    * "handover": It must release a range, but has to acknowledge the range's messages first.
    * "segment": It must acknowledge the messages of a sealed segment before the children can be read.

    The list is empty unless the subscription is a STREAM.
    """
    if record.type is not SubscriptionType.STREAM:
        return []

    subscription_id = record.subscription_id
    owned = subscriptions.current_ownerships(subscription_id).owned
    layout = subscriptions.read_layout(record.incarnation, {key_range.segment_id for key_range in owned})

    # Most consumers leave a range at once, by making its unfinished messages pending. Those of an exclusive
    # subscription (PIP-468) and those of Pulsar's V5 client never do that, so a handover or a child
    # segment waits for them. V5 consumers cannot share a subscription with others: if one is V5, all are.
    must_acknowledge_first = record.exclusive or pending.has_member(subscription_id, session_prefix=V5_PREFIX)

    ranges_by_owner = defaultdict(list)
    counts = Counter[tuple[str, WaitReason]]()
    for key_range, ownership in owned.items():
        if not ownership.owner or key_range.segment_id not in layout.segments:
            continue
        ranges_by_owner[ownership.owner].append(key_range)
        if must_acknowledge_first and ownership.in_hand_over:
            counts[ownership.owner, "handover"] += 1
        elif must_acknowledge_first and not layout.get(key_range.segment_id).is_active:
            counts[ownership.owner, "segment"] += 1

    if backlog.set_aside:
        # Count the blocked keys that each consumer holds outside the ranges that it owns.
        for holder, count in pending.count_awaited(subscription_id, layout, ranges_by_owner).items():
            counts[holder, "keys"] = count

    return sorted(Blocker(consumer, reason, count) for (consumer, reason), count in counts.items())


@transaction.atomic
def retry(*, name: TopicName, subscription: str, key_id: int | None, subject: Subject | None = None) -> int:
    """End the retry delay of one key, or of all if `key_id` is None. Return the number of such keys.

    A key whose handler has timed out keeps its delay, because that handler may still be running.

    Raises an error of `find_subscription`.
    """
    locked = _lock(name, subscription, subject)
    count = pending.retry_now(locked.subscription_id, key_id)
    if count:
        after = {"keyId": None if key_id is None else format_key_id(key_id), "retried": count}
        audit.record("subscription.retry_keys", f"{name}/subscriptions/{subscription}", after=after)
    return count


@transaction.atomic
def release(*, name: TopicName, subscription: str, key_id: int, subject: Subject | None = None) -> None:
    """Take a key from a holder whose messages have all expired or been skipped, so that the key can go on.

    This does nothing if the key has no holder, and is refused while a held message is still in the backlog.

    Raises InvalidParameter or an error of `find_subscription`.
    """
    locked = _lock(name, subscription, subject)
    key_id_text = format_key_id(key_id)
    for key in describe_keys(locked, pending.read_keys(locked.subscription_id, [key_id])):
        if key.state == "held":
            problem = "its holder has messages that are still in the backlog, so skip those instead"
            raise InvalidParameter(parameter="keyId", value=key_id_text, problem=problem)
        if key.stored.holder:
            release_skipped_key(locked, key_id)
            audit.record(
                "subscription.release_key",
                f"{name}/subscriptions/{subscription}",
                after={"keyId": key_id_text},
            )


def format_key_id(key_id: int) -> str:
    return f"{key_id:08x}"


def _lock(name: TopicName, subscription: str, subject: Subject | None) -> SubscriptionRecord:
    locked = access_subscription(name, subscription, subject, lock=True)
    subscriptions.check_type(locked, SubscriptionType.STREAM)
    return locked
