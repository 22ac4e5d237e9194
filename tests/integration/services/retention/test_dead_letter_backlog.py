"""A dead letter stays until it is acknowledged, redriven or discarded, or until a TTL or quota deletes it."""

from datetime import UTC, datetime
from importlib import import_module

import pytest

from scalable.db.prepared import execute
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.replication.peers import get_installation
from scalable.models import Installation, Subscription, Topic
from scalable.services import retention
from scalable.services.decoding import Scan
from scalable.services.quotas import sweep_quotas, trim_acknowledged
from scalable.services.stats.collector import collect_stats
from scalable.services.subscriptions import failed_messages
from tests.support.rest.client import NAMESPACE
from tests.support.services.aged_topics import acknowledge, age, retained_ids, set_retention, split, subscribe
from tests.support.topology import make_topic

pytestmark = pytest.mark.core

JOBS = f"{NAMESPACE}/jobs"
ORIGIN = {"original-topic": "topic://public/default/jobs", "original-subscription": "mail"}


class Letters:
    """A dead-letter topic with a retention of a minute."""

    def __init__(self, rest, name):
        self.rest = rest
        self.topic = make_topic(name, segments=1)
        self.path = f"{NAMESPACE}/{name}"
        set_retention(self.topic, 60)

    def post(self, action, body=None, *, path=None):
        response = self.rest.call("POST", f"{path or self.path}/{action}", body)
        assert response.status_code < 300, response.content
        return response.json() if response.content else None

    def add(self, *keys, reason="", origin=ORIGIN):
        for key in keys:
            properties = {**origin, "failure-reason": reason}
            self.post("messages", [{"key": key, "value": "job", "properties": properties}])

    def redrive(self, query=""):
        action = f"subscriptions/mail/redrive?deadLetterTopic={self.topic.name.path}{query}"
        return self.post(action, path=JOBS)

    def stored(self, path=None):
        return "".join(
            message["key"] for message in self.rest.json(f"{path or self.path}/messages")["messages"]
        )

    def after_a_month(self):
        execute("UPDATE segment_batch SET appended_at = appended_at - interval '30 days' RETURNING 1")
        retention.sweep_topic(incarnation=self.topic.incarnation)
        return self.stored()


@pytest.fixture(autouse=True)
def jobs(rest):
    subscribe(make_topic("jobs", segments=1), "mail", kind=SubscriptionType.QUEUE)


@pytest.fixture
def letters(rest):
    letters = Letters(rest, "jobs-mail-DLQ")
    letters.add("a", "b", reason="Timeout")
    letters.add("c", reason="Refused")
    return letters


def test_only_redriven_dead_letters_expire(letters):
    assert letters.after_a_month() == "abc"
    trim_acknowledged(letters.topic.incarnation, target_bytes=0)

    assert letters.redrive("&maxMessages=2")["redriven"] == 2
    assert letters.after_a_month() == "c"


@pytest.mark.parametrize(
    ("origin", "kept"), [(ORIGIN, "ab"), ({"REAL_TOPIC": "persistent://public/default/jobs"}, "ab"), ({}, "")]
)
def test_topic_of_any_name_keeps_dead_letters(rest, origin, kept):
    letters = Letters(rest, "failed")
    letters.add("a", "b", origin=origin)

    assert letters.after_a_month() == kept


def fill_mixed(rest, origin=ORIGIN):
    """Return a topic of another name, with ordinary messages around the one that has the origin."""
    letters = Letters(rest, "failed")
    letters.add("a", origin={})
    letters.add("b", origin=origin)
    letters.add("c", origin={})
    return letters


def forget_failed_messages():
    """Leave the topics as 0.8 does."""
    Topic.objects.update(has_failed_messages=False)


def test_published_dead_letter_stays_between_ordinary_messages(rest):
    letters = fill_mixed(rest)
    Topic.objects.update(checked_offsets={0: 3})

    assert letters.after_a_month() == "abc"


@pytest.mark.parametrize(
    ("origin", "kept"), [(ORIGIN, "abc"), ({"original-topic": "failed"}, ""), ({"x": "original-topic"}, "")]
)
def test_messages_of_the_last_release_are_read_before_they_expire(rest, origin, kept):
    letters = fill_mixed(rest, origin)
    forget_failed_messages()

    assert letters.after_a_month() == kept


def test_dead_letters_of_the_last_release_can_be_discarded(rest):
    letters = fill_mixed(rest)
    forget_failed_messages()

    assert letters.post("discardDeadLetters")["discarded"] == 3


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(("origin", "kept"), [(ORIGIN, "bc"), ({}, "")])
def test_sweep_deletes_only_what_it_had_time_to_read(rest, monkeypatch, origin, kept):
    letters = fill_mixed(rest, origin)
    forget_failed_messages()
    split(letters.topic, 0)
    age(letters.topic, seconds=3_600)
    execute("UPDATE segment_batch SET appended_at = appended_at - interval '30 days' RETURNING 1")
    monkeypatch.setattr(failed_messages, "Scan", lambda: Scan(batches=1))

    retention.sweep_topic(incarnation=letters.topic.incarnation, seconds=0)
    assert letters.stored() == "bc"

    for _ in range(2):
        retention.sweep_topic(incarnation=letters.topic.incarnation, seconds=0)
    assert (letters.stored(), 0 in retained_ids(letters.topic)) == (kept, bool(kept))


def test_messages_that_a_node_has_checked_are_not_read_again(rest):
    letters = fill_mixed(rest)
    forget_failed_messages()
    long_ago = datetime(2020, 1, 1, tzinfo=UTC)
    Topic.objects.update(created_at=long_ago)
    get_installation()
    Installation.objects.update(checked_since=long_ago)

    assert letters.after_a_month() == ""


@pytest.mark.parametrize(("origin", "kept"), [(ORIGIN, "ab"), ({}, "")])
@pytest.mark.parametrize("query", ["initialPosition=latest", "type=CHECKPOINT"])
def test_topic_of_any_name_keeps_dead_letters_that_its_readers_have_not_handled(rest, query, origin, kept):
    letters = Letters(rest, "failed")
    letters.add("a", "b", origin=origin)
    assert rest.call("PUT", f"{letters.path}/subscriptions/reader?{query}").status_code < 300
    acknowledge(letters.topic, 2, cursor="reader")

    assert letters.after_a_month() == kept


@pytest.mark.django_db(transaction=True)
def test_sealed_segment_stays_until_its_dead_letters_are_discarded(letters):
    split(letters.topic, 0)
    age(letters.topic, seconds=3_600)
    assert letters.after_a_month() == "abc"

    letters.post("discardDeadLetters")
    letters.after_a_month()
    assert retained_ids(letters.topic) == {1, 2}


def test_consumer_frees_only_what_it_has_acknowledged(letters):
    letters.rest.call("PUT", f"{letters.path}/subscriptions/late?initialPosition=latest")
    subscribe(letters.topic, "job", kind=SubscriptionType.CHECKPOINT)
    letters.add("d")
    for cursor in ("late", "job"):
        acknowledge(letters.topic, 4, cursor=cursor)
    assert letters.after_a_month() == "abcd"

    letters.post("subscriptions/late/seek?timestamp=0")
    acknowledge(letters.topic, 1, cursor="late")
    assert letters.after_a_month() == "bcd"


def test_upgrade_keeps_the_dead_letters_that_a_subscription_has_started_after(letters):
    letters.rest.call("PUT", f"{letters.path}/subscriptions/late?initialPosition=latest")
    Subscription.objects.update(start_offsets=None)

    execute(import_module("scalable.migrations.0136_dead_letter_starts").RECORD_STARTS + " RETURNING 1")

    assert letters.after_a_month() == "abc"


def test_deleted_subscription_frees_nothing(letters):
    subscribe(letters.topic)
    letters.rest.call("DELETE", f"{letters.path}/subscriptions/s")

    trim_acknowledged(letters.topic.incarnation, target_bytes=0)

    assert letters.stored() == "abc"


@pytest.mark.parametrize("limit", ["messageTtlSeconds", "storageBytes", "backlogBytes"])
def test_ttl_and_quotas_delete_dead_letters(letters, limit):
    letters.after_a_month()
    letters.post("quota", {limit: 1, "action": "drop_oldest"})

    sweep_quotas(seconds=60)

    assert letters.stored() == ""


def test_discard_leaves_dead_letters_that_came_after_its_preview(letters):
    letters.redrive("&maxMessages=1")
    preview = letters.post("discardDeadLetters?preview=true")
    execute("UPDATE segment_batch SET appended_at = appended_at - interval '1 hour' RETURNING 1")
    letters.add("d")
    discard = f"discardDeadLetters?beforeMs={preview['beforeMs'] - 60_000}"

    assert [preview["discarded"], letters.post(discard)["discarded"], letters.post(discard)["discarded"]] == [
        2,
        2,
        0,
    ]
    assert letters.after_a_month() == "d"


@pytest.mark.parametrize(
    ("action", "body", "redriven"),
    [
        ("discardDeadLetters", None, ""),
        ("discardDeadLetters?reason=Timeout", None, "c"),
        ("discardSelectedDeadLetters", {"messages": [{"segmentId": 0, "offset": 1}]}, "ac"),
    ],
)
def test_discarded_dead_letters_are_not_redriven(letters, action, body, redriven):
    assert letters.post(action, body)["discarded"] == 3 - len(redriven)

    result = letters.redrive()

    assert (result["redriven"], result["remaining"], letters.stored(JOBS)) == (len(redriven), 0, redriven)
    reasons = letters.rest.json(f"{letters.path}/failureReasons")["reasons"]
    totals = [sum(reason[field] for reason in reasons) for field in ("redriven", "discarded")]
    assert totals == [len(redriven), 3 - len(redriven)]
    assert letters.after_a_month() == ""


def test_discard_refuses_an_ordinary_topic_and_a_missing_message(letters):
    letters.post("messages", [{"key": "x", "value": "job"}], path=JOBS)
    selection = {"messages": [{"segmentId": 0, "offset": 0}, {"segmentId": 0, "offset": 3}]}

    assert letters.rest.call("POST", f"{JOBS}/discardDeadLetters").status_code == 400
    assert (
        letters.rest.call("POST", f"{letters.path}/discardSelectedDeadLetters", selection).status_code == 400
    )
    assert letters.after_a_month() == "abc"


def test_dead_letter_says_what_became_of_it_and_is_no_backlog(rest, letters):
    assert rest.json(f"{letters.path}/messages")["handled"] == {}

    letters.post("discardSelectedDeadLetters", {"messages": [{"segmentId": 0, "offset": 0}]})
    letters.redrive("&maxMessages=1")
    assert rest.json(f"{letters.path}/messages")["handled"] == {"0:0": "discarded", "0:1": "redriven"}

    letters.add("d")
    letters.post("discardDeadLetters")
    handled = rest.json(f"{letters.path}/messages")["handled"]
    assert [handled[f"0:{offset}"] for offset in (0, 1, 3)] == ["discarded", "redriven", "discarded"]

    collect_stats()
    records = rest.json(f"{letters.path}/stats/summary")["subscriptions"]
    assert {(row["msgBacklog"], row["lagMs"], row["suggestedConsumers"]) for row in records} == {(0, 0, 0)}
    assert rest.json(f"{letters.path}/backlogs")["totals"] == {}
