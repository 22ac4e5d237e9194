"""Leave pending messages behind, as a consumer does."""

from collections.abc import Collection
from typing import Any, Literal

from scalable.domain.subscriptions.key_ranges import message_hash
from scalable.domain.subscriptions.pending import (
    Attempt,
    Holding,
    Location,
    RangeProgress,
    Record,
    SyncRequest,
    SyncResponse,
    identify_key,
)
from scalable.metadata.pending import read_member
from scalable.services.subscriptions.pending import sync
from scalable.storage.registry import get_storage
from scalable.wire.records.slices import record_keys
from tests.support.services.consumer_group import Group


def block_keys(
    group: Group, keys: Collection[str | None], state: Literal["waiting", "stuck", "held", "due"] = "waiting"
) -> None:
    """Let the consumer `a` acknowledge all other keys. It holds the first message of these, or that fails.

    If they are `due`, it has only set them aside.
    """
    ranges, records = [], []
    for unit, generation in group.units("a").items():
        page = get_storage().read(group.key(unit.segment_id), offset=0, max_bytes=2**30, max_batches=1_000)
        stored = [key for batch in page.batches for key in record_keys(batch.payload)]
        ranges.append(RangeProgress(*unit, generation, len(stored)))
        records += [
            Record((unit.segment_id, at), generation, identify_key(key, (unit.segment_id, at)))
            for at, key in enumerate(stored)
            if key in keys and unit.has_hash(message_hash(key, at))
        ]
    holdings = [
        Holding(key_id, first)
        if state == "held"
        else Holding(key_id, None, attempt=Attempt(first, state, 2, "secret error"), delay_ms=3_600_000)
        for key_id, first in {each.key_id: each.location for each in reversed(records)}.items()
        if state != "due"
    ]
    member = read_member(group.subscription_id, "a")
    assert member is not None
    request = SyncRequest(
        request_id=member.request_id + 1,
        member_epoch=member.epoch,
        ranges=ranges,
        records=records,
        holdings=holdings,
    )
    response, _ = sync(subscription_id=group.subscription_id, consumer="a", request=request)
    assert (response.is_fenced, list(response.lost)) == (False, [])


def finish_pending(group: Group) -> list[Location]:
    """Let the consumer `a` claim and acknowledge the pending messages that are due. Return those."""
    ranges = [RangeProgress(*unit, generation) for unit, generation in group.units("a").items()]

    def send(**changes: Any) -> SyncResponse:
        member = read_member(group.subscription_id, "a")
        assert member is not None
        request = SyncRequest(
            request_id=member.request_id + 1, member_epoch=member.epoch, ranges=ranges, **changes
        )
        response, _ = sync(subscription_id=group.subscription_id, consumer="a", request=request)
        return response

    claims = send(max_messages=100, max_retries=100).claims
    acknowledged = [(claim.key_id, location) for claim in claims for location in claim.locations]
    send(acknowledged=acknowledged, holdings=[Holding(claim.key_id, None) for claim in claims])
    return sorted(location for _, location in acknowledged)
