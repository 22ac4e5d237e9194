"""List a queue's jobs, and run, cancel or dead-letter them."""

import json
from collections.abc import Sequence
from typing import Any

import pytest

from scalable.db.prepared import execute
from scalable.domain.access import Scope
from scalable.domain.names import TopicName
from scalable.metadata import topics
from scalable.metadata.clock import database_now, milliseconds
from scalable.models import AuditEvent
from scalable.services.access import grants
from scalable.services.queue_jobs import actions, dead_letters, search
from scalable.services.queue_jobs import listing as queue_jobs
from scalable.storage.postgres import queue_jobs as job_store
from scalable.storage.registry import get_storage
from scalable.storage.types import ClaimUpdate, SegmentKey
from tests.support.locks import race
from tests.support.rest.client import NAMESPACE, Rest, complete_operation
from tests.support.schemas import record
from tests.support.services.consumer_group import Group
from tests.support.services.pending import block_keys
from tests.support.services.transactional_writes import abort, send_open

pytestmark = pytest.mark.core

NAME = TopicName("public", "default", "orders")
TOPIC = f"{NAMESPACE}/orders"
QUEUE = f"{TOPIC}/subscriptions/q"
DEAD_LETTERS = f"{NAMESPACE}/orders-q-DLQ"
CREATE = {"deadLetterTopic": "orders-q-DLQ"}
LATER_MS = 4_000_000_000_000
HOUR_SECONDS = 3_600


class Queue:
    """The subscription `q`, as an operator and a consumer use it."""

    def __init__(self, rest: Rest) -> None:
        self.rest = rest
        rest.call("PUT", f"{TOPIC}?numInitialSegments=1")
        rest.call("PUT", f"{QUEUE}?type=QUEUE&role=worker")
        self.incarnation = topics.read(NAME).incarnation

    def publish(self, *values: object, **fields: object) -> None:
        messages = [{"key": "secret", "value": value, **fields} for value in values]
        response = self.rest.call("POST", f"{TOPIC}/messages", messages)
        assert response.status_code == 200, response.content

    def claim(self, count: int = 100, segment_id: int = 0, subscription: str = "q") -> list[int]:
        result = get_storage().claim(
            SegmentKey(self.incarnation, segment_id),
            subscription=subscription,
            consumer="mailer\tab12",
            session="s",
            max_messages=count,
            max_bytes=2**20,
            lease_seconds=HOUR_SECONDS,
        )
        return [at for batch in result.batches for run in batch.ranges for at in range(run.first, run.end)]

    def fail(self, offset: int, error: str | None = "secret error", *, may_run: bool | None = False) -> None:
        ranges = [(offset, offset + 1)]
        update = ClaimUpdate.release(
            0, "s", ranges, delay_seconds=HOUR_SECONDS, count_delivery=True, suspect=False
        )
        updates = [update._replace(error=error, may_run=may_run)]
        assert get_storage().update_claims(updates, incarnation=self.incarnation, subscription="q") == {0: 1}

    def count(self) -> list[int]:
        """Return the numbers of ready, running, retrying and scheduled jobs."""
        counts = self.rest.json(f"{QUEUE}/jobs")["counts"].values()
        assert all(count["exact"] for count in counts)
        return [count["jobs"] for count in counts]

    def list_offsets(self, state: str, query: str = "") -> list[int]:
        return [job["offset"] for job in self.rest.json(f"{QUEUE}/jobs?state={state}{query}")["jobs"]]

    def request(self, action: str, **body: object) -> Any:
        response = self.rest.call("POST", f"{QUEUE}/jobs/{action}", body)
        assert response.status_code == 200, response.content
        return response.json()

    def request_all(self, action: str, **body: object) -> list[Any]:
        pages = [self.request(action, **body)]
        while pages[-1]["cursor"]:
            pages.append(self.request(action, **body | {"cursor": pages[-1]["cursor"]}))
        return pages

    def act(self, action: str, offsets: Sequence[int] = (), **body: object) -> tuple[int, int, int]:
        """Request all pages, and return the changed, the running and the skipped jobs."""
        if offsets:
            body["jobs"] = [{"segmentId": 0, "offset": offset} for offset in offsets]
        pages = self.request_all(action, **body)
        changed, running, skipped = (
            sum(page[name] for page in pages) for name in ("changed", "running", "skipped")
        )
        return changed, running, skipped

    def list_dead_letters(self) -> list[Any]:
        return list(self.rest.json(f"{DEAD_LETTERS}/messages")["messages"])


@pytest.fixture
def queue(rest: Rest) -> Queue:
    return Queue(rest)


@pytest.fixture
def mixed(queue: Queue) -> Queue:
    """0 is retrying, 1 running, 2 and 3 are scheduled, 4 is running, 5 to 7 are ready and 8 is scheduled."""
    queue.publish("a", "b")
    queue.publish("c", "d", deliverAtMs=LATER_MS + 1)
    queue.publish("e", "f", "g", "h")
    queue.publish("i", deliverAtMs=LATER_MS)
    assert queue.claim(3) == [0, 1, 4]
    queue.fail(0)
    return queue


def test_backlog_is_divided_by_state(mixed: Queue, rest: Rest) -> None:
    assert mixed.count() == [3, 2, 1, 3]
    assert mixed.list_offsets("ready") == [5, 6, 7]
    assert mixed.list_offsets("scheduled") == [8, 2, 3]
    assert mixed.list_offsets("scheduled", "&offset=2&limit=1") == [3]

    (retry,) = rest.json(f"{QUEUE}/jobs?state=retrying&content=true")["jobs"]
    assert (retry["attempts"], retry["lastError"], retry["message"]["key"]) == (1, "secret error", "secret")
    assert retry["dueAtMs"] > milliseconds(database_now()) + HOUR_SECONDS * 500


def test_renewal_keeps_the_time_of_the_claim(queue: Queue, rest: Rest) -> None:
    queue.publish("a", "b")
    before_ms = milliseconds(database_now())
    queue.claim()
    jobs = rest.json(f"{QUEUE}/jobs?state=running")["jobs"]
    assert (jobs[0]["consumer"], jobs[0]["clientId"]) == ("mailer", "ab12")
    assert jobs[0]["heldSinceMs"] >= before_ms

    store = SegmentKey(queue.incarnation, 0)
    assert (
        get_storage().renew(store, subscription="q", session="s", lease_seconds=9_000, ranges=[(1, 2)]) == 1
    )
    assert rest.json(f"{QUEUE}/jobs?state=running")["jobs"] == jobs

    execute("UPDATE segment_pending SET session = 's'", [])  # As the last release has stored a claim.
    assert rest.json(f"{QUEUE}/jobs?state=running")["jobs"][0]["heldSinceMs"] is None
    queue.fail(0)


def test_ids_errors_keys_and_values_need_the_read_permission(mixed: Queue) -> None:
    for role, action in ("viewer", "inspect"), ("reader", "read"):
        grants.grant(scope=Scope("public"), role=role, actions=[action], actor="test")
    retrying = f"{QUEUE}/jobs?state=retrying"

    page = Rest("viewer").json(retrying)
    assert (len(page["jobs"]), "secret" in str(page)) == (1, False)
    assert (page["jobs"][0]["segmentId"], page["jobs"][0]["offset"]) == (None, None)
    assert Rest("reader").json(retrying)["jobs"][0]["segmentId"] == 0
    assert Rest("viewer").error("GET", f"{retrying}&content=true") == (403, "forbidden")

    assert "secret error" in str(Rest("reader").json(f"{retrying}&content=true"))
    assert AuditEvent.objects.filter(actor="reader", action="topic.read").exists()


def test_next_message_is_the_job_that_a_consumer_gets(mixed: Queue, rest: Rest) -> None:
    def peek() -> list[int]:
        return [message["offset"] for message in rest.json(f"{QUEUE}/peek?heads=true")["messages"]]

    assert peek() == mixed.claim(1) == [5]
    mixed.act("run", [8])
    assert peek() == mixed.claim(1) == [8]
    assert mixed.claim() == [6, 7]
    assert rest.json(f"{QUEUE}/peek?heads=true") == {"messages": [], "complete": True}


def test_partial_counts_and_pages_say_so(queue: Queue, rest: Rest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_store, "SAMPLE_RANGES", 2)
    monkeypatch.setattr(job_store, "MIN_SAMPLE_RANGES", 2)
    for number in range(5):
        queue.publish("later", deliverAtMs=LATER_MS + number)
    queue.publish("now")

    page = rest.json(f"{QUEUE}/jobs")
    assert (page["jobs"], page["complete"]) == ([], False)
    assert page["counts"]["scheduled"] == {"jobs": 3, "exact": False}
    assert not rest.json(f"{QUEUE}/peek?heads=true")["complete"]

    assert queue.claim() == [5]
    assert queue.count() == [0, 1, 0, 5]


def test_job_runs_now_only_on_this_subscription(mixed: Queue, rest: Rest) -> None:
    rest.call("PUT", f"{TOPIC}/subscriptions/other?type=QUEUE")
    assert mixed.act("run", [0, 1, 3, 5, 99]) == (2, 1, 2)
    assert mixed.claim() == [0, 3, 5, 6, 7]
    assert mixed.claim(subscription="other") == [0, 1, 4, 5, 6, 7]
    assert AuditEvent.objects.get(action="subscription.run_jobs").after == {
        "jobs": 2,
        "first": "0:0",
        "last": "0:3",
    }


@pytest.mark.parametrize("may_run", [True, None])
def test_job_whose_handler_may_still_run_keeps_its_delay(queue: Queue, may_run: bool | None) -> None:
    queue.publish("a")
    queue.claim()
    queue.fail(0, None, may_run=may_run)
    assert queue.act("run", all=True) == (0, 1, 0)
    assert queue.claim() == []

    execute("UPDATE segment_failure SET busy_until = busy_until - interval '61 seconds'", [])
    assert queue.act("run", all=True) == ((0, 1, 0) if may_run else (1, 0, 0))


def test_cancellation_leaves_running_jobs_unless_it_includes_them(mixed: Queue, rest: Rest) -> None:
    preview = mixed.request("cancel?preview=true", all=True)
    assert (preview["changed"], preview["running"]) == (7, 2)
    assert "cannot be undone" in preview["warnings"][0]
    assert mixed.count() == [3, 2, 1, 3]

    assert mixed.act("cancel", [2, 6]) == (2, 0, 0)
    assert mixed.act("cancel", [2, 6]) == (0, 0, 2)
    assert mixed.act("cancel", state="scheduled") == (2, 0, 0)
    assert mixed.claim(1) == [5]
    assert mixed.act("cancel", all=True) == (2, 3, 0)

    execute("UPDATE segment_pending SET due_at = '9999-01-01' WHERE first_offset = 1", [])  # A reservation
    assert mixed.act("cancel", all=True, includeRunning=True) == (2, 1, 0)
    assert rest.json(QUEUE)["skippedMessages"] == 8


@pytest.mark.parametrize(
    "body",
    [
        {},
        {"text": ""},
        {"jobs": []},
        {"feild": ["id=1"]},
        {"includeRunning": True},
        {"sinceMs": LATER_MS // 1_000},
    ],
)
def test_slip_does_not_select_the_whole_backlog(mixed: Queue, rest: Rest, body: object) -> None:
    assert rest.error("POST", f"{QUEUE}/jobs/cancel", body)[0] == 400


def test_search_spans_a_split_and_leaves_later_jobs(
    queue: Queue, rest: Rest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(actions, "MAX_JOBS", 1)
    monkeypatch.setattr(search, "RANGES_PER_QUERY", 2)
    abort(send_open(topics.read(NAME), range(1)))
    for _ in range(2):
        queue.publish({"run": "bad"}, {"run": "good"}, {"run": "bad"})
    complete_operation(rest, f"{TOPIC}/split/0")
    queue.publish({"run": "bad"}, deliverAtMs=LATER_MS)
    queue.publish('{"run": "bad", "cut off')

    conditions = {"field": ["run=bad"]}
    preview = queue.request("cancel?preview=true", **conditions)
    assert (preview["changed"], preview["undecoded"], preview["cursor"]) == (5, 1, None)

    queue.publish({"run": "bad"})
    assert queue.act("cancel", cursor=preview["startCursor"], field=["run=bad"]) == (5, 0, 0)
    assert (queue.count(), queue.claim()) == ([4, 0, 0, 0], [2, 5])

    other_search = {"field": ["run=good"], "cursor": preview["startCursor"]}
    assert rest.error("POST", f"{QUEUE}/jobs/cancel", other_search) == (400, "invalid_parameter")


def test_action_takes_the_jobs_that_had_the_state_when_they_were_counted(
    queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(search, "RANGES_PER_QUERY", 2)
    monkeypatch.setattr(search, "MAX_QUERIES", 1)
    queue.publish(*"abcdefgh")
    queue.claim(7)
    for offset in (0, 2, 4, 6):
        queue.fail(offset)

    pages = queue.request_all("cancel?preview=true", state="retrying")
    assert [page["changed"] for page in pages[:4]] == [1, 1, 1, 1]

    queue.claim()
    for offset in (1, 7):
        queue.fail(offset)
    queue.act("run", [2])
    assert queue.act("cancel", state="retrying", cursor=pages[-1]["startCursor"]) == (4, 0, 0)
    assert (queue.count(), queue.list_offsets("retrying")) == ([0, 2, 2, 0], [1, 7])


def test_count_of_scattered_jobs_ends_with_a_warning(mixed: Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(search, "RANGES_PER_QUERY", 1)
    monkeypatch.setattr(search, "MAX_QUERIES", 1)
    monkeypatch.setattr(search, "MAX_GAPS", 1)

    last = mixed.request_all("cancel?preview=true", state="running")[-1]
    assert "Repeat this for the rest" in last["warnings"][-1]
    assert mixed.act("cancel", state="running", includeRunning=True, cursor=last["startCursor"]) == (2, 0, 0)


def test_action_says_that_it_leaves_out_the_jobs_behind_an_open_transaction(queue: Queue) -> None:
    def is_warned(**selection: object) -> bool:
        return "open transaction" in str(queue.request("cancel?preview=true", **selection)["warnings"])

    queue.publish("a")
    transaction_id = send_open(topics.read(NAME), range(1))
    queue.publish("b")
    assert is_warned(all=True)
    assert [is_warned(jobs=[{"segmentId": 0, "offset": offset}]) for offset in (0, 2)] == [False, True]

    abort(transaction_id)
    assert not is_warned(all=True)


def test_distant_job_is_reached_in_steps(queue: Queue, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(actions, "APPROACH_BATCHES", 1)
    monkeypatch.setattr(actions, "APPROACH_SECONDS", 0)
    for value in "abcde":
        queue.publish(value)

    first_page = queue.request("cancel", jobs=[{"segmentId": 0, "offset": 4}])
    assert (first_page["changed"], first_page["skipped"], first_page["remaining"]) == (0, 0, 1)
    assert queue.act("cancel", [4]) == (1, 0, 0)
    assert queue.claim() == [0, 1, 2, 3]


def test_dead_letter_is_stored_once_and_can_be_redriven(
    mixed: Queue, rest: Rest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(actions, "MAX_COPIES", 2)
    path = f"{QUEUE}/jobs/deadLetter"
    assert rest.error("POST", path, {"all": True}) == (409, "dead_letter_topic_unknown")
    assert rest.error("POST", path, {"all": True, "deadLetterTopic": "typo"}) == (404, "topic_not_found")
    assert mixed.act("deadLetter?preview=true", all=True, deadLetterTopic="orders-q-DLQ") == (7, 2, 0)
    assert rest.call("GET", DEAD_LETTERS).status_code == 404

    assert mixed.act("deadLetter", [0], **CREATE) == (1, 0, 0)
    assert mixed.act("deadLetter", [0]) == (0, 0, 1)
    assert mixed.act("deadLetter", all=True) == (6, 2, 0)

    letters = mixed.list_dead_letters()
    assert [letter["value"] for letter in letters] == list("acdfghi")
    assert letters[0]["properties"] == {
        "original-topic": str(NAME),
        "original-subscription": "q",
        "original-message-id": "0:0",
        "deliveries": "1",
        "failure-reason": "secret error",
    }
    assert rest.call("POST", f"{QUEUE}/redrive").json()["redriven"] == 7
    assert mixed.count() == [7, 2, 0, 0]


def test_job_is_searched_and_kept_with_its_schema(queue: Queue, rest: Rest) -> None:
    schema = {"type": "AVRO", "schema": json.dumps(record("Job", run="string"))}
    assert rest.call("POST", "/admin/v2/schemas/public/default/orders/schema", schema).status_code == 200
    queue.publish({"run": "good"}, {"run": "bad"})

    assert queue.act("deadLetter", field=["run=bad"], deadLetterTopic="orders-q-DLQ") == (1, 0, 0)
    (letter,) = rest.json(f"{DEAD_LETTERS}/messages?decode=true")["messages"]
    assert json.loads(letter["decoded"]) == {"run": "bad"}


def test_reset_forgets_errors_and_a_new_subscription_refuses_the_cursor(mixed: Queue, rest: Rest) -> None:
    rest.call("POST", f"{QUEUE}/seek?timestamp=0")
    assert mixed.claim(1) == [0]
    assert rest.json(f"{QUEUE}/jobs?state=running&content=true")["jobs"][0]["lastError"] is None

    body = {"all": True, "cursor": mixed.request("cancel?preview=true", all=True)["startCursor"]}
    rest.call("DELETE", QUEUE)
    rest.call("PUT", f"{QUEUE}?type=QUEUE")
    assert rest.error("POST", f"{QUEUE}/jobs/cancel", body) == (400, "invalid_parameter")


def test_action_leaves_the_jobs_that_a_reset_has_brought_back(
    queue: Queue, rest: Rest, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue.publish("a", "b", "c")
    queue.act("cancel", [1, 2])
    preview = queue.request("cancel?preview=true", all=True)
    assert preview["changed"] == 1

    path, refusal = f"{QUEUE}/jobs/cancel", (400, "invalid_parameter")
    assert rest.error("POST", path, {"sinceMs": LATER_MS, "cursor": preview["startCursor"]}) == refusal
    rest.call("POST", f"{QUEUE}/seek?timestamp=0")
    assert rest.error("POST", path, {"all": True, "cursor": preview["startCursor"]}) == refusal

    # This reset comes between the search and the lock.
    def reset(*_: object) -> bool:
        execute("UPDATE scalable_subscription SET seek_id = seek_id + 1", [])
        return True

    monkeypatch.setattr(actions.JobAction, "_approach", reset)
    assert rest.error("POST", path, {"all": True}) == refusal
    assert queue.count() == [3, 0, 0, 0]


def test_job_stays_if_its_dead_letter_is_refused(mixed: Queue, rest: Rest) -> None:
    rest.call("PUT", DEAD_LETTERS)
    grants.grant(scope=Scope("public"), role="worker", actions=["consume"], actor="test")
    assert Rest("worker").error("POST", f"{QUEUE}/jobs/deadLetter", {"all": True}) == (403, "forbidden")

    rest.call("POST", f"{DEAD_LETTERS}/pauseWrites", {})
    assert rest.error("POST", f"{QUEUE}/jobs/deadLetter", {"all": True})[1] == "writes_paused"
    assert mixed.count() == [3, 2, 1, 3]


def test_job_that_is_claimed_meanwhile_gets_no_dead_letter(
    queue: Queue, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue.publish("a", "b", "c")
    store = dead_letters.DeadLetterTopic.store
    claimed = []

    def store_after_a_claim(*arguments: Any) -> object:
        claimed.extend(queue.claim(1))
        return store(*arguments)

    monkeypatch.setattr(dead_letters.DeadLetterTopic, "store", store_after_a_claim)
    assert queue.act("deadLetter", all=True, deadLetterTopic="orders-q-DLQ") == (2, 1, 0)
    assert (claimed, [letter["value"] for letter in queue.list_dead_letters()]) == ([0], ["b", "c"])


@pytest.mark.django_db(transaction=True)
def test_cancellation_waits_for_a_claim_and_leaves_its_job() -> None:
    queue = Queue(Rest())
    queue.publish("a")
    # This is the lock of the change itself, and not the earlier one of the approach.
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(actions.JobAction, "_approach", lambda *_: True)
        assert race(queue.claim, lambda: queue.act("cancel", [0])) == (0, 1, 0)


def test_errors_of_finished_jobs_are_deleted(queue: Queue) -> None:
    queue.publish("a", "b")
    queue.claim()
    queue.fail(0)
    queue.fail(1)
    queue.act("cancel", [1])

    execute("UPDATE segment_failure SET check_at = now() - interval '1 second'", [])
    queue_jobs.expire_failures()
    assert execute("SELECT job_offset, check_at > now() FROM segment_failure", []) == [(0, True)]


@pytest.mark.parametrize(
    ("state", "outcome", "key_after"),
    [
        ("waiting", "kept", ("ready", 1)),
        ("stuck", "kept", ("timed_out", 1)),
        ("held", "running", ("held", 2)),
    ],
)
def test_blocked_key_goes_on_only_if_no_handler_may_run(
    rest: Rest, state: Any, outcome: str, key_after: tuple[str, int]
) -> None:
    rest.call("PUT", f"{TOPIC}?numInitialSegments=1")
    rest.call("POST", f"{TOPIC}/messages", [{"key": "k", "value": value} for value in "ab"])
    rest.call("PUT", f"{NAMESPACE}/orders-s-DLQ")
    group = Group(topics.read(NAME), exclusive=False)
    group.join("a")
    block_keys(group, ["k"], state)
    blocked = f"{TOPIC}/subscriptions/s/blockedKeys"

    def keep(query: str) -> str:
        return str(rest.call("POST", f"{blocked}/deadLetter?segmentId=0&{query}").json().get("outcome"))

    assert keep("offset=1") != "kept"
    assert keep("offset=0&preview=true") == keep("offset=0") == outcome
    assert keep("offset=0") == ("finished" if outcome == "kept" else outcome)

    (key,) = rest.json(blocked)["keys"]
    assert (key["state"], key["msgPending"]) == key_after
    letters = rest.json(f"{NAMESPACE}/orders-s-DLQ/messages")["messages"]
    reasons = [(letter["value"], letter["properties"]["failure-reason"]) for letter in letters]
    assert reasons == ([("a", "secret error")] if outcome == "kept" else [])
