"""A preview says what the sweeps then really delete or block."""

import time
from collections import Counter
from dataclasses import replace
from typing import Any

import pytest
from django.db import connection
from django.test.utils import CaptureQueriesContext

from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.configuration.changes import Change
from scalable.domain.configuration.settings import (
    BACKLOG_QUOTA,
    DEDUPLICATION,
    DELETION_PROTECTION,
    GRANT,
    MESSAGE_TTL,
    NEW_SUBSCRIPTION,
    QUOTA_ACTION,
    REPLICATED,
    RETENTION,
    ROLES,
    SCHEMA_STRATEGY,
    STORAGE_QUOTA,
    SUBSCRIPTION_EXPIRY,
    TOTAL_STORAGE_QUOTA,
)
from scalable.domain.effects import MAX_EFFECTS, Effect
from scalable.domain.errors import ChangeHarmful, QuotaExceeded
from scalable.domain.identity import MappingKind, RoleMapping
from scalable.domain.names import NamespaceName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.domain.subscriptions.dead_letters import REDRIVEN
from scalable.metadata.dependents import Write, record_writes
from scalable.metadata.topics import TopicRecord
from scalable.models import Subscription, Topic
from scalable.services import dependents, retention
from scalable.services.access import grants
from scalable.services.configuration import changes as change_service
from scalable.services.effects import dry_run, preview
from scalable.services.messages import streams
from scalable.storage.postgres import trim_preview
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from scalable.wire.records.batch import Record, encode_batch
from tests.support.services import transactional_writes
from tests.support.services.aged_topics import FOREVER, acknowledge, set_retention, split, subscribe
from tests.support.services.consumer_group import Group
from tests.support.services.quotas import BATCH_BYTES, KINDS, send, sweep
from tests.support.services.replication import add_link
from tests.support.services.subscriptions import QUARTERS
from tests.support.topology import ACTOR, append, make_topic

pytestmark = pytest.mark.django_db(transaction=True)

ADMIN = Subject("admin", superuser=True)
NAMESPACE = NamespaceName("public", "default")
QUEUE = SubscriptionType.QUEUE
HOUR = 3_600


@pytest.fixture(autouse=True)
def default_retention(settings: Any) -> None:
    settings.SCALABLE_RETENTION_SECONDS = 24 * HOUR


@pytest.fixture
def topic() -> TopicRecord:
    return make_topic("orders", segments=1)


def run_sql(statement: str) -> Any:
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None


def pass_two_hours() -> None:
    run_sql("""
        UPDATE segment_batch SET appended_at = appended_at - interval '2 h';
        UPDATE scalable_segment SET sealed_at = sealed_at - interval '2 h' WHERE sealed_at IS NOT NULL;
        UPDATE scalable_subscription SET idle_since = idle_since - interval '2 h'
    """)


def send_delayed(topic: TopicRecord) -> None:
    due_ms = int(time.time() + 24 * HOUR) * 1000
    payload = encode_batch([Record(None, b"late", 0, 0)], published_at_ms=0, deliver_at_ms=due_ms)
    streams.append(
        name=topic.name, incarnation=topic.incarnation, segment_id=0, batches=[payload], producer=None
    )


def finish_jobs(topic: TopicRecord, *ranges: tuple[int, int]) -> None:
    key = SegmentKey(topic.incarnation, 0)
    get_storage().claim(
        key,
        subscription="jobs",
        consumer="worker",
        session="session",
        max_messages=1_000,
        max_bytes=10**7,
        lease_seconds=HOUR,
    )
    get_storage().acknowledge_ranges(key, subscription="jobs", generation=None, ranges=ranges)


def find(*changes: Change, subject: Subject = ADMIN) -> list[Effect]:
    found = preview.find_effects(changes=[change.validated() for change in changes], subject=subject)
    return [effect for effects in found for effect in effects]


def list_kinds(*changes: Change) -> list[list[str]]:
    outcomes = change_service.preview(changes=changes, subject=ADMIN).outcomes
    return [[effect.kind for effect in outcome.effects if effect.is_harmful] for outcome in outcomes]


def apply(*changes: Change) -> None:
    assert change_service.apply(changes=changes, subject=ADMIN, allow_disruption=True).error is None


def count_stored() -> int:
    return int(run_sql("SELECT coalesce(sum(count), 0) FROM segment_batch"))


def count_missed() -> Counter[str]:
    return Counter(dict(Subscription.objects.exclude(name=REDRIVEN).values_list("name", "missed_messages")))


def compare(*changes: Change, deletes: int) -> list[str]:
    """Preview and apply changes, and check what the sweeps do. Return the sentences without their sizes."""
    stored_before = count_stored()
    missed_before = count_missed()
    effects = find(*changes)

    apply(*changes)
    for incarnation in Topic.objects.values_list("pk", flat=True):
        retention.sweep_topic(incarnation=incarnation)
    sweep()

    predicted: Counter[str] = Counter()
    for effect in effects:
        if effect.subscription and effect.kind.startswith("deletes"):
            predicted[effect.subscription] += effect.count or 0
    assert predicted == count_missed() - missed_before
    assert stored_before - count_stored() == deletes
    return [effect.description.partition(" (")[0] for effect in effects]


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("kind", ["stream", "queue", "checkpoint"])
def test_retention_and_ttl_count_each_message_once_across_a_split(topic: TopicRecord, kind: str) -> None:
    subscribe(topic, **KINDS[kind])
    send(topic, *range(5))
    split(topic, 0)
    send(topic, *range(5, 12), segment_id=1)
    acknowledge(topic, 5)
    acknowledge(topic, 3, segment_id=1)
    pass_two_hours()
    send(topic, 12, segment_id=1)

    changes = Change(topic.name, RETENTION, HOUR), Change(NAMESPACE, MESSAGE_TTL, HOUR)
    assert find(*changes)[0].size_bytes == 8 * BATCH_BYTES
    assert compare(*changes, deletes=12) == [
        "deletes 8 acknowledged messages",
        "deletes 4 messages that s has not acknowledged",
    ]


def test_ttl_reads_the_keys_of_a_divided_segment(topic: TopicRecord) -> None:
    subscribe(topic, divided=True)
    records = [Record(f"key-{number}", b"", number, 0) for number in range(40)]
    batches = [encode_batch(records, published_at_ms=0)]
    streams.append(
        name=topic.name, incarnation=topic.incarnation, segment_id=0, batches=batches, producer=None
    )
    acknowledge(topic, 40, hashes=QUARTERS[0])
    pass_two_hours()

    compare(Change(topic.name, MESSAGE_TTL, HOUR), deletes=40)
    assert 0 < count_missed()["s"] < 40


@pytest.mark.nightly
def test_unfinished_and_delayed_jobs_stay_until_a_stricter_rule_takes_them(topic: TopicRecord) -> None:
    subscribe(topic, "jobs", kind=QUEUE)
    send_delayed(topic)
    send(topic, *range(9))
    finish_jobs(topic, (2, 5), (6, 10))
    pass_two_hours()

    assert compare(Change(topic.name, RETENTION, HOUR), deletes=7) == ["deletes 7 acknowledged messages"]
    assert compare(Change(topic.name, MESSAGE_TTL, HOUR), deletes=2) == [
        "deletes 2 messages that jobs has not acknowledged"
    ]
    dropping = Change(topic.name, STORAGE_QUOTA, 1), Change(topic.name, QUOTA_ACTION, "drop_oldest")
    assert "1 delayed message before the delay ends" in compare(*dropping, deletes=1)[1]


def test_ttl_names_the_peer_and_leaves_out_aborted_and_open_transactions(topic: TopicRecord) -> None:
    subscribe(topic)
    add_link(topic)
    append(topic, 0, "first")
    send_delayed(topic)
    transactional_writes.abort(transactional_writes.send_open(topic, range(3)))
    append(topic, 0, "second")
    transactional_writes.send_open(topic, range(3, 5))
    acknowledge(topic, 1)
    pass_two_hours()

    assert compare(Change(topic.name, MESSAGE_TTL, HOUR), deletes=5) == [
        "deletes 2 messages that s has not acknowledged",
        "deletes 3 messages that the peer west still lacks",
        "deletes 1 acknowledged message",
    ]


def test_only_a_ttl_deletes_unhandled_dead_letters() -> None:
    letters = make_topic("orders-billing-DLQ", segments=1)
    set_retention(letters, 24 * HOUR)
    apply(Change(NAMESPACE, RETENTION, HOUR))
    send(letters, *range(5))
    pass_two_hours()
    removal = Change(letters.name, RETENTION, None)
    assert not find(removal)

    subscribe(letters, REDRIVEN, holds_pruning=False)
    acknowledge(letters, 2, cursor=REDRIVEN)
    assert compare(removal, deletes=2) == ["deletes 2 acknowledged messages"]
    effects = find(Change(letters.name, MESSAGE_TTL, HOUR))
    assert [(effect.kind, effect.count) for effect in effects] == [("deletes_dead_letters", 3)]


def test_namespace_change_counts_for_the_final_state_of_the_list(topic: TopicRecord) -> None:
    own, exempted, subscribed = (make_topic(name, segments=1) for name in ("own", "exempted", "subscribed"))
    set_retention(own, 3 * HOUR)
    for record in (topic, own, exempted, subscribed):
        send(record, 0, 1)
    pass_two_hours()

    changes = [
        Change(NAMESPACE, RETENTION, HOUR),
        Change(exempted.name, RETENTION, FOREVER),
        Change(subscribed.name, NEW_SUBSCRIPTION, {}, subscription="new"),
    ]
    assert [(effect.topic, effect.kind, effect.detail, effect.is_harmful) for effect in find(*changes)] == [
        (topic.name, "deletes_unread", "", True),
        (exempted.name, "keeps_override", "forever", False),
        (own.name, "keeps_override", "3 hours", False),
    ]

    grants.grant(
        scope=Scope("public", "default", "own"), role="team", actions=[Permission.ADMIN], actor=ACTOR
    )
    assert [effect.topic for effect in find(*changes, subject=Subject("team"))] == [own.name]
    compare(*changes, deletes=2)


def test_zero_retention_prunes_only_the_sealed_segments_of_an_unsubscribed_topic(topic: TopicRecord) -> None:
    send(topic, 0, 1)
    split(topic, 0)
    send(topic, 2, segment_id=1)
    assert compare(Change(topic.name, RETENTION, 0), deletes=2) == [
        "deletes 2 messages that no subscription has read"
    ]


def test_end_of_zero_retention_deletes_what_waited_for_a_first_subscriber(topic: TopicRecord) -> None:
    apply(Change(NAMESPACE, RETENTION, 0))
    subscribed = make_topic("subscribed", segments=1)
    subscribe(subscribed)
    for record in (topic, subscribed):
        send(record, 0, 1)
    acknowledge(subscribed, 1)  # The old retention would delete this message too.
    pass_two_hours()

    assert compare(Change(NAMESPACE, RETENTION, HOUR), deletes=3) == [
        "deletes 2 messages that no subscription has read"
    ]


def test_longer_limits_and_young_backlogs_are_harmless(topic: TopicRecord) -> None:
    subscribe(topic)
    send(topic, 0, 1, 2)
    acknowledge(topic, 1)
    set_retention(topic, 60)
    pass_two_hours()

    # The old retention would delete the first message too.
    (effect,) = find(Change(topic.name, RETENTION, HOUR), Change(topic.name, MESSAGE_TTL, 3 * HOUR))
    assert (effect.kind, effect.count, effect.is_harmful) == ("at_risk", 2, False)


def test_storage_quota_trims_then_rejects_then_drops(topic: TopicRecord) -> None:
    subscribe(topic)
    set_retention(topic, FOREVER)
    send(topic, *range(20))
    acknowledge(topic, 4)

    assert compare(Change(topic.name, STORAGE_QUOTA, 10 * BATCH_BYTES), deletes=0) == [
        "rejects producers, because the storage quota is already reached"
    ]
    with pytest.raises(QuotaExceeded):
        send(topic, 20)
    assert "deletes 4 acknowledged messages" in compare(Change(topic.name, RETENTION, HOUR), deletes=4)
    assert compare(Change(NAMESPACE, QUOTA_ACTION, "drop_oldest"), deletes=7) == [
        "deletes about 7 messages that s has not acknowledged"
    ]


def test_backlog_quota_rejects_or_drops_and_applies_to_a_new_subscription(topic: TopicRecord) -> None:
    subscribe(topic)
    send(topic, *range(20))
    acknowledge(topic, 4)

    assert compare(Change(topic.name, BACKLOG_QUOTA, 18 * BATCH_BYTES), deletes=0) == []
    (effect,) = find(Change(topic.name, NEW_SUBSCRIPTION, {}, subscription="new"))
    assert (effect.kind, effect.subscription) == ("rejects_producers", "new")

    changes = (
        Change(topic.name, BACKLOG_QUOTA, 10 * BATCH_BYTES),
        Change(topic.name, QUOTA_ACTION, "drop_oldest"),
    )
    assert compare(*changes, deletes=11) == [
        "deletes about 7 messages that s has not acknowledged",
        "deletes about 4 acknowledged messages",
    ]


def test_namespace_quota_trims_the_largest_topic_first(topic: TopicRecord) -> None:
    small = make_topic("small", segments=1)
    for record, count in ((topic, 8), (small, 4)):
        subscribe(record)
        send(record, *range(count))
        acknowledge(record, count - 1)

    change = Change(NAMESPACE, TOTAL_STORAGE_QUOTA, 10 * BATCH_BYTES)
    assert [(effect.topic, effect.count) for effect in find(change)] == [(topic.name, 3)]
    compare(change, deletes=3)
    assert compare(Change(NAMESPACE, TOTAL_STORAGE_QUOTA, BATCH_BYTES), deletes=7) == [
        "rejects producers, because the namespace's storage quota is already reached",
        "deletes 4 acknowledged messages",
        "deletes 3 acknowledged messages",
    ]


def test_expiry_names_the_subscriptions_without_consumers(topic: TopicRecord) -> None:
    Group(topic).join("consumer")
    subscribe(topic, "idle")
    add_link(topic)
    send(topic, 0, 1)

    sentence = "deletes the subscription idle with its backlog of 2"
    assert compare(Change(topic.name, SUBSCRIPTION_EXPIRY, 3 * HOUR), deletes=0) == [
        f"{sentence} unless a consumer connects in time"
    ]
    pass_two_hours()
    names = set(count_missed())
    assert compare(Change(topic.name, SUBSCRIPTION_EXPIRY, HOUR), deletes=0) == [f"{sentence} at once"]
    assert names - set(count_missed()) == {"idle"}


def test_expiry_follows_the_final_replication_of_a_subscription(topic: TopicRecord) -> None:
    subscribe(topic)
    expiry = Change(NAMESPACE, SUBSCRIPTION_EXPIRY, HOUR)
    start, end = (Change(topic.name, REPLICATED, is_on, subscription="s") for is_on in (True, False))
    assert list_kinds(expiry, start) == [[], []]

    apply(start)
    assert list_kinds(end) == list_kinds(expiry) == [[]]
    assert list_kinds(expiry, end) == [["expires_subscription"], []]
    apply(expiry)
    assert list_kinds(end) == [["expires_subscription"]]


@pytest.mark.parametrize(
    ("change", "weaker"),
    [
        (Change(NAMESPACE, DELETION_PROTECTION, new=True), False),
        (Change(NAMESPACE, DEDUPLICATION, new=True), False),
        (Change(NAMESPACE, SCHEMA_STRATEGY, "FULL_TRANSITIVE"), "BACKWARD_TRANSITIVE"),
    ],
)
def test_safeguard_is_not_lost_by_an_omission(topic: TopicRecord, change: Change, weaker: Any) -> None:
    assert list_kinds(replace(change, new=weaker)) == list_kinds(change) == [[]]
    apply(change)
    assert list_kinds(replace(change, new=weaker)) == [["removes_safeguard"]]
    with pytest.raises(ChangeHarmful):
        change_service.apply(changes=[replace(change, new=None)], subject=ADMIN)

    if "topic" in change.setting.levels:
        own = replace(change, scope=topic.name)
        assert list_kinds(replace(own, new=weaker)) == [["removes_safeguard"]]
        apply(own)
        assert list_kinds(replace(own, new=None)) == [[]]
        apply(replace(change, new=None))
        assert list_kinds(replace(own, new=None)) == [["removes_safeguard"]]
        assert list_kinds(replace(own, new=None), change) == [[], []]


def test_end_of_shared_progress_is_harmful_if_the_topic_has_a_peer(topic: TopicRecord) -> None:
    subscribe(topic)
    add_link(topic)
    apply(Change(topic.name, REPLICATED, new=True, subscription="s"))
    assert list_kinds(Change(topic.name, REPLICATED, new=False, subscription="s")) == [["removes_safeguard"]]


def test_end_of_forever_is_harmful_on_a_full_disk(
    topic: TopicRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_retention(topic, FOREVER)
    assert list_kinds(Change(topic.name, RETENTION, HOUR)) == [[]]
    monkeypatch.setattr("scalable.storage.postgres.disk.is_tight", lambda: True)
    assert list_kinds(Change(topic.name, RETENTION, HOUR)) == [["unknown"]]


def test_writer_loses_a_permission_that_two_revoked_roles_gave_it(topic: TopicRecord) -> None:
    revocations = [Change(NAMESPACE, GRANT, None, role=role) for role in ("shop", "sales")]
    apply(*(replace(change, new=["produce"]) for change in revocations))
    mappings = frozenset({RoleMapping(MappingKind.GROUP, "sellers", "sales")})
    record_writes([Write(topic.incarnation, "shop", mappings, Permission.PRODUCE)])

    assert list_kinds(revocations[0]) == [[]]
    assert list_kinds(*revocations) == [["revokes_permission"]] * 2


@pytest.mark.nightly
def test_one_limit_and_one_deadline_cover_all_grants(
    topic: TopicRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    count = 25
    revocations = [Change(NAMESPACE, GRANT, None, role=f"app-{number}") for number in range(count)]
    apply(
        *(replace(change, new=["consume"]) for change in revocations),
        *(Change(topic.name, NEW_SUBSCRIPTION, {"roles": ["*"]}, subscription=f"s{n}") for n in range(count)),
    )

    outcomes = change_service.preview(changes=revocations, subject=ADMIN).outcomes
    effects = [effect for outcome in outcomes for effect in outcome.effects]
    listed_count = sum(effect.kind == "revokes_permission" for effect in effects)
    assert all(outcome.effects[0].kind == "revokes_permission" for outcome in outcomes)
    assert listed_count == MAX_EFFECTS + count
    assert listed_count + sum(effect.count or 0 for effect in effects if effect.kind == "more") == count**2

    monkeypatch.setattr(dependents, "MAX_EXAMINED_USES", 1)
    assert list_kinds(revocations[0]) == [["revokes_permission", "unknown"]]

    monkeypatch.setattr(preview, "BUDGET_SECONDS", 0)
    addition = Change(NAMESPACE, GRANT, ["consume"], role="new")
    assert list_kinds(addition, *revocations) == [[]] + [["unknown"]] * count
    with pytest.raises(ChangeHarmful):
        change_service.apply(changes=revocations, subject=ADMIN)


def test_shared_limit_that_is_not_examined_in_time_is_unknown(
    topic: TopicRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    send(topic, 0, 1)
    monkeypatch.setattr(preview, "BUDGET_SECONDS", 0)
    assert list_kinds(Change(NAMESPACE, TOTAL_STORAGE_QUOTA, BATCH_BYTES)) == [["unknown"]]


def test_permission_is_lost_only_if_it_is_used_and_the_list_does_not_replace_it(topic: TopicRecord) -> None:
    def find_losers(*changes: Change) -> list[str]:
        outcomes = change_service.preview(changes=changes, subject=ADMIN).outcomes
        return [effect.detail.partition(",")[0] for outcome in outcomes for effect in outcome.effects]

    subscribe(topic)
    apply(
        Change(NAMESPACE, GRANT, ["produce"], role="shop"),
        Change(topic.name, ROLES, ["billing"], subscription="s"),
    )
    revocation = Change(NAMESPACE, GRANT, None, role="shop")
    handover = Change(topic.name, ROLES, ["audit"], subscription="s")
    assert find_losers(revocation, handover) == []

    record_writes([Write(topic.incarnation, "shop", frozenset(), Permission.PRODUCE)])
    Group(topic).join("consumer")
    assert find_losers(revocation, handover) == ["shop", "billing"]
    assert find_losers(revocation, Change(topic.name, GRANT, ["produce"], role="shop")) == []


def test_long_log_is_sampled_without_missing_a_small_backlog(
    topic: TopicRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trim_preview, "EXAMINED_BATCHES", 1)
    monkeypatch.setattr(trim_preview, "SAMPLES", 1)
    subscribe(topic)
    send(topic, *range(70))
    acknowledge(topic, 69)
    pass_two_hours()

    assert compare(Change(topic.name, MESSAGE_TTL, HOUR), deletes=70) == [
        "deletes about 1 message that s has not acknowledged",
        "deletes about 69 acknowledged messages",
    ]


def test_what_a_sample_misses_is_not_called_harmless(
    topic: TopicRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trim_preview, "EXAMINED_BATCHES", 1)
    monkeypatch.setattr(trim_preview, "SAMPLES", 1)
    subscribe(topic, "jobs", kind=QUEUE)
    send(topic, *range(50))
    finish_jobs(topic)
    pass_two_hours()
    change = Change(topic.name, RETENTION, HOUR)
    assert find(change) == []

    finish_jobs(topic, (22, 23))
    assert compare(change, deletes=1) == ["may delete or block messages that were not counted"]


@pytest.mark.nightly
def test_many_topics_share_statements_and_only_suspects_go_uncounted(monkeypatch: pytest.MonkeyPatch) -> None:
    def add_topics(numbers: range) -> None:
        for number in numbers:
            record = make_topic(f"topic-{number}", segments=1)
            subscribe(record)
            append(record, 0, "unacknowledged")
        pass_two_hours()

    def count_statements() -> int:
        with CaptureQueriesContext(connection) as statements:
            find(Change(NAMESPACE, MESSAGE_TTL, HOUR), Change(NAMESPACE, BACKLOG_QUOTA, 1))
        return len(statements)

    add_topics(range(2))
    few_statements = count_statements()
    add_topics(range(2, 150))
    assert count_statements() == few_statements

    monkeypatch.setattr(preview, "BUDGET_SECONDS", 0)
    assert find(Change(NAMESPACE, RETENTION, HOUR)) == []

    monkeypatch.setattr(dry_run, "TOPICS_PER_PAGE", 100)
    assert not any(effect.is_harmful for effect in find(Change(NAMESPACE, MESSAGE_TTL, 5 * HOUR)))
    effects = find(Change(NAMESPACE, MESSAGE_TTL, HOUR))
    assert Counter(effect.precision for effect in effects if effect.is_harmful) == {
        "exact": 100,
        "not_counted": 50,
    }
