"""The REST API for transactions, and who may access them."""

from typing import Any

import pytest

from scalable.domain.access import Scope
from scalable.services.access import grants
from tests.support.rest.client import Rest
from tests.support.services.aged_topics import subscribe
from tests.support.services.transactions import OWNER, authorized, begin, hold_first_message, write
from tests.support.topology import ACTOR, append, make_topic

pytestmark = [pytest.mark.core, pytest.mark.django_db(transaction=True)]
ROOT = "/admin/v2/transactions"


def test_retried_commit_has_the_same_response() -> None:
    owner = Rest(authorized(OWNER).role)
    begun = owner.call("POST", ROOT, {"timeoutSeconds": 600, "label": "job"}).json()
    assert begun["expiresAtMs"] - begun["startedAtMs"] == 600_000
    path = f"{ROOT}/{begun['transactionId']}"
    committed = owner.call("POST", f"{path}/commit").json()
    assert owner.call("POST", f"{path}/commit").json() == committed
    assert owner.error("POST", f"{path}/abort") == (409, "transaction_committed")
    assert owner.call("GET", f"{ROOT}?state=COMMITTED").json()["transactions"] == [committed]


def test_invalid_requests_begin_nothing() -> None:
    bodies: list[Any] = [
        {"timeoutSeconds": 0},
        {"timeoutSeconds": 10_801},
        {"label": ""},
        {"label": "\0"},
        {"epoch": 1},
    ]
    for body in bodies:
        assert Rest().error("POST", ROOT, body)[0] == 400, body
    assert Rest().error("POST", f"{ROOT}/nonsense/commit") == (404, "transaction_unknown")
    assert Rest().call("GET", ROOT).json()["transactions"] == []


@pytest.mark.parametrize("action", ["commit", "abort"])
def test_only_an_admin_of_every_topic_can_access_a_foreign_transaction(action: str) -> None:
    source, sink, key = make_topic("source"), make_topic("sink"), begin()
    begin()  # This one has no topic yet, so no grant covers it.
    subscribe(source, "input")
    subscribe(sink, "output")
    append(source, 0, "input")
    hold_first_message(key, source)
    write(key, sink, 1)
    grants.grant(scope=Scope("public", "default"), role="operator", actions=["admin"], actor=ACTOR)
    grants.grant(scope=Scope("public", "default", "sink"), role="partial", actions=["admin"], actor=ACTOR)
    grants.grant(scope=Scope("public"), role="peer", actions=["produce", "consume"], actor=ACTOR)

    for caller in map(Rest, ("partial", "peer", "outsider")):
        assert caller.call("GET", ROOT).json()["transactions"] == []
        assert caller.error("GET", f"{ROOT}/{key}") == (404, "transaction_unknown")
        assert caller.error("POST", f"{ROOT}/{key}/{action}") == (404, "transaction_unknown")

    (listed,) = Rest("operator").call("GET", ROOT).json()["transactions"]
    assert [tuple(topic.values()) for topic in listed["topics"]] == [
        (str(sink.name), [1], ["output"], []),
        (str(source.name), [], [], ["input"]),
    ]
    for _ in range(2):
        assert Rest("operator").call("POST", f"{ROOT}/{key}/{action}").status_code == 200
    events = Rest().call("GET", f"/admin/v2/audit?action=transaction.{action}").json()["events"]
    assert [event["actor"] for event in events if event["outcome"] == "done"] == ["operator"]
    assert {event["target"] for event in events} == {f"transactions/{key}"}


def test_read_only_mode_rejects_changes(settings: Any) -> None:
    key = begin()
    settings.SCALABLE_READ_ONLY = True
    for path in (ROOT, f"{ROOT}/{key}/commit", f"{ROOT}/{key}/abort"):
        assert Rest().error("POST", path) == (403, "read_only")
