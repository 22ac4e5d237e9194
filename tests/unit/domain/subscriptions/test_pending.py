"""What a consumer does while a request is in flight takes precedence over the response."""

import pytest

from scalable.domain.subscriptions.pending import BlockedKeys, Claim, Record, SyncResponse
from scalable.domain.subscriptions.pending_messages import PendingMessages, Verdict

ALICE, BOB = 1, 2


def test_claim_that_would_skip_a_message_given_back_lapses() -> None:
    pending = PendingMessages()
    pending.hold(Record((0, 3), generation=1, key_id=ALICE))
    request = pending.start_request([], max_messages=10, now=0)
    pending.give_back(ALICE, (0, 3))

    overtaking = Claim(ALICE, [(0, 5)], is_complete=True)
    unrelated = Claim(BOB, [(0, 6)], is_complete=True)
    response = SyncResponse(request_id=request.request_id, claims=[overtaking, unrelated])

    assert pending.on_response(response, now=0) == [unrelated]
    assert pending.decide(ALICE) is Verdict.SET_ASIDE


@pytest.mark.parametrize(
    ("claims", "keys"),
    [([Claim(ALICE, [(0, 3)], is_complete=True)], None), ([], BlockedKeys())],
    ids=["complete claim", "no blocked keys"],
)
def test_key_stays_blocked_behind_a_message_just_set_aside(
    claims: list[Claim], keys: BlockedKeys | None
) -> None:
    pending = PendingMessages()
    request = pending.start_request([], max_messages=0, now=0)
    pending.on_response(SyncResponse(request_id=request.request_id, keys=BlockedKeys(foreign=[ALICE])), now=0)

    request = pending.start_request([], max_messages=10, now=1)
    pending.set_aside(Record((0, 5), generation=1, key_id=ALICE))
    pending.on_response(SyncResponse(request_id=request.request_id, claims=claims, keys=keys), now=1)

    assert pending.decide(ALICE) is not Verdict.DELIVER
