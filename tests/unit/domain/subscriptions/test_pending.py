"""What a consumer does while a request is in flight takes precedence over the response."""

from scalable.domain.subscriptions.pending import Claim, PendingMessages, Record, SyncResponse, Verdict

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
