"""Pausing writes over REST: whom a pause refuses, its end, its preview and its problem."""

from datetime import timedelta
from typing import Any

import pytest
from django.db.models import F

from scalable.domain.access import Subject
from scalable.domain.errors import WritesPaused
from scalable.domain.identity import RoleMapping
from scalable.domain.names import TopicName
from scalable.metadata.clock import database_now, milliseconds
from scalable.models import AuditEvent, Problem, WritePause
from scalable.services import write_pauses
from scalable.services.diagnosis import runs
from scalable.services.messages.publish import NewMessage, publish
from scalable.utils import log_context
from scalable.wire.records.batch import Record
from tests.support.locks import race
from tests.support.rest.client import NAMESPACE, Rest

pytestmark = pytest.mark.core

ORDERS = f"{NAMESPACE}/orders"
TOPICS = "/admin/v2/scalable-topics/public/default"
NAME = TopicName(*ORDERS.split("/")[-3:])
MESSAGE = {"key": "key", "value": "order"}
PAUSED = (409, "writes_paused")


@pytest.fixture(autouse=True)
def orders(rest: Rest) -> None:
    rest.call("PUT", ORDERS)
    for role in ("shop", "importer"):
        post(rest, f"{ORDERS}/permissions/{role}", ["produce"])


def post(rest: Rest, path: str, body: object = None) -> Any:
    response = rest.call("POST", path, body)
    assert response.status_code < 300, response.content
    return response.json() if response.content else None


def pause(rest: Rest, **body: object) -> None:
    post(rest, f"{ORDERS}/pauseWrites", body)


def can_write(role: str) -> bool:
    response = Rest(role).call("POST", f"{ORDERS}/messages", MESSAGE)
    assert response.status_code == 200 or response.json()["code"] == "writes_paused", response.content
    return bool(response.status_code == 200)


def count_stored(rest: Rest) -> int:
    return len(rest.json(f"{ORDERS}/messages")["messages"])


def test_error_names_the_pause_and_a_repeated_request_is_stored_once(rest: Rest) -> None:
    def send(key: str) -> Any:
        return rest.call("POST", f"{ORDERS}/messages", MESSAGE, **{"Idempotency-Key": key})

    stored = send("before").json()
    pause(rest, untilMs=4_102_444_800_000, reason="Bad prices")

    assert send("before").json() == stored
    assert send("during").json()["reason"] == (
        "Writes to the topic are paused until 2100-01-01 00:00:00 UTC (Bad prices)."
    )

    post(rest, f"{ORDERS}/resumeWrites", {})
    assert [send("during").status_code, send("during").status_code] == [200, 200]
    assert count_stored(rest) == 2


def test_each_role_has_its_own_pause(rest: Rest) -> None:
    pause(rest, roles=["importer"], reason="Runaway")
    assert (can_write("shop"), can_write("importer")) == (True, False)

    pause(rest)
    assert not can_write("shop")
    post(rest, f"{ORDERS}/resumeWrites", {"roles": ["*"]})
    assert (can_write("shop"), can_write("importer")) == (True, False)

    [before] = rest.json(f"{ORDERS}/writePauses")["pauses"]
    until_ms = milliseconds(database_now()) + 60_000
    post(rest, f"{ORDERS}/pauseWrites?keepLonger=false", {"roles": ["importer"], "untilMs": until_ms})
    assert rest.json(f"{ORDERS}/writePauses")["pauses"] == [{**before, "untilMs": until_ms}]

    assert rest.error("POST", f"{ORDERS}/resumeWrites", {"roles": ["imported"]}) == (400, "invalid_parameter")
    for _ in range(2):
        post(rest, f"{ORDERS}/resumeWrites", {"roles": ["importer"]})
    assert can_write("importer")
    assert AuditEvent.objects.filter(action="topic.resume_writes", outcome="done").count() == 2


def test_longer_pause_stays_with_its_author_and_reason(rest: Rest) -> None:
    def read() -> tuple[object, ...]:
        [stored] = rest.json(f"{ORDERS}/writePauses")["pauses"]
        return stored["untilMs"], stored["by"], stored["reason"]

    def warn(client: Rest, action: str, **body: object) -> list[str]:
        warnings = post(client, f"{ORDERS}/{action}?preview=true", body)["warnings"]
        return [warning["message"] for warning in warnings]

    post(rest, f"{ORDERS}/permissions/ann", ["admin"])
    ann, end_ms = Rest("ann"), 4_102_444_800_000
    pause(rest, untilMs=end_ms, reason="Corrupt data")
    by_admin = "paused by admin until 2100-01-01 at 00:00 UTC (Corrupt data)"

    assert warn(ann, "pauseWrites", untilMs=end_ms - 1) == [
        f"Writes are already {by_admin}. That pause stays."
    ]
    for client in (rest, ann):
        pause(client, untilMs=end_ms - 1, reason="Deployment")
        assert read() == (end_ms, "admin", "Corrupt data")
    assert "(Deployment)" in warn(rest, "resumeWrites")[0]

    pause(ann)
    assert read() == (None, "ann", "Deployment")
    assert warn(ann, "resumeWrites") == [f"Writes are {by_admin}. Resuming ends that pause."]
    assert not can_write("shop")


def test_simultaneous_pauses_keep_the_longer(transactional_db: None, rest: Rest) -> None:
    def begin(actor: str, until_ms: int | None) -> None:
        write_pauses.pause(name=NAME, roles=["*"], until_ms=until_ms, reason=None, subject=Subject(actor))

    race(lambda: begin("ops", None), lambda: begin("ann", 4_102_444_800_000))

    [stored] = write_pauses.list_pauses(name=NAME)
    assert (stored.actor, stored.until_ms) == ("ops", None)


def test_upload_of_a_paused_role_can_be_repeated_afterwards(rest: Rest) -> None:
    upload = "PUT", f"{ORDERS}/uploads/prices?fileName=prices.txt", b"one\ntwo\n"
    pause(rest, roles=["importer"])
    assert Rest("importer").error(*upload) == PAUSED

    post(rest, f"{ORDERS}/resumeWrites", {})
    assert Rest("importer").call(*upload).status_code == 200
    assert count_stored(rest) == 2


def test_pause_of_a_mapped_role_applies_to_all_who_have_it(rest: Rest) -> None:
    pause(rest, roles=["importer"])
    subject = Subject("ada", mappings=frozenset({RoleMapping("group", "batch-jobs", "importer")}))

    with pytest.raises(WritesPaused, match="for role importer"):
        publish(name=NAME, messages=[NewMessage(Record("key", b"order"))], subject=subject)


def test_pause_and_append_exclude_each_other(transactional_db: None, rest: Rest) -> None:
    def append() -> None:
        publish(name=NAME, messages=[NewMessage(Record("key", b"order"))])

    def begin_pause() -> int:
        write_pauses.pause(name=NAME, roles=["*"], until_ms=None, reason=None, subject=Subject("ops"))
        return count_stored(rest)

    assert race(append, begin_pause) == 1

    write_pauses.resume(name=NAME, roles=None)
    assert race(begin_pause, append) == "writes_paused"


def test_pause_ends_by_itself(rest: Rest) -> None:
    pause(rest, untilMs=milliseconds(database_now()) + 60_000)
    assert rest.json(TOPICS)["topics"][0]["writesPaused"]
    WritePause.objects.update(paused_until=F("paused_at"))

    assert can_write("shop")
    assert not rest.json(TOPICS)["topics"][0]["writesPaused"]
    assert rest.json(f"{ORDERS}/writePauses") == {"pauses": []}
    log_context.clear()  # A node does this outside any request.
    write_pauses.remove_ended()
    assert AuditEvent.objects.get(action="topic.resume_writes").actor == "pause-end"


def test_open_transaction_commits_only_what_it_stored_before(rest: Rest) -> None:
    transaction_id = post(rest, "/admin/v2/transactions", {})["transactionId"]
    path = f"{ORDERS}/messages?transactionId={transaction_id}"
    post(rest, path, MESSAGE)
    pause(rest)

    assert rest.error("POST", path, MESSAGE) == PAUSED
    post(rest, f"/admin/v2/transactions/{transaction_id}/commit")
    assert count_stored(rest) == 1


def test_refused_redrive_keeps_its_dead_letters(rest: Rest) -> None:
    dead_letters = f"{ORDERS}-billing-DLQ"
    rest.call("PUT", f"{ORDERS}/subscriptions/billing")
    rest.call("PUT", dead_letters)
    post(rest, f"{dead_letters}/messages", MESSAGE)
    pause(rest, roles=["admin"])

    assert rest.error("POST", f"{ORDERS}/subscriptions/billing/redrive") == PAUSED
    post(rest, f"{ORDERS}/resumeWrites", {})
    assert post(rest, f"{ORDERS}/subscriptions/billing/redrive")["redriven"] == 1

    preview = post(rest, f"{dead_letters}/pauseWrites?preview=true", {})
    assert [warning["code"] for warning in preview["warnings"]] == ["dead_letters"]


def test_preview_questions_a_misspelled_role_and_pauses_nothing(rest: Rest) -> None:
    preview = post(rest, f"{ORDERS}/pauseWrites?preview=true", {"roles": ["shopp"]})

    assert [warning["code"] for warning in preview["warnings"]] == ["unknown_role"]
    assert rest.json(f"{ORDERS}/writePauses") == {"pauses": []}


@pytest.mark.parametrize(
    "body",
    [
        {"roles": []},
        {"roles": ["shop*"]},
        {"roles": [" shop"]},
        {"untilMs": 1},
        {"reason": "a\nb"},
        {"role": "shop"},
    ],
)
def test_bad_request_pauses_nothing(rest: Rest, body: dict[str, object]) -> None:
    assert rest.call("POST", f"{ORDERS}/pauseWrites", body).status_code in {400, 412}
    assert can_write("shop")


def test_producer_cannot_end_its_pause(rest: Rest) -> None:
    pause(rest, roles=["shop"])
    assert Rest("shop").error("POST", f"{ORDERS}/resumeWrites", {}) == (403, "forbidden")


def test_pause_is_a_problem_only_if_it_is_forgotten(rest: Rest) -> None:
    def diagnose() -> list[str]:
        runs.diagnose()
        return [problem.summary for problem in Problem.objects.filter(topic="orders")]

    pause(rest)
    assert diagnose() == []

    WritePause.objects.update(paused_at=F("paused_at") - timedelta(days=1))
    assert diagnose() == ["Writes have been paused for more than a day, without an end."]

    post(rest, f"{ORDERS}/pauseWrites?keepLonger=false", {"untilMs": milliseconds(database_now()) + 60_000})
    assert diagnose() == []
