"""Reading a namespace's topic list and its changes."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta

import pytest
from django.db import connection, transaction

from scalable.domain.errors import NamespaceNotFound
from scalable.domain.names import TopicName
from scalable.metadata.watch import CHANGE_RETENTION_SECONDS
from scalable.services import policies
from scalable.services.topics import lifecycle as topics
from scalable.services.topics import namespaces, watch
from scalable.services.topics.watch import Changes, Position, TopicList

ACTOR = "test"
SPACE = "lists"
WAIT_SECONDS = 30


@pytest.fixture
def space(db: None) -> str:
    namespaces.create_namespace(tenant="public", namespace=SPACE)
    return SPACE


def listed(**filters: str) -> TopicList:
    return watch.topic_list(tenant="public", namespace=SPACE, filters=filters)


def changed(since: Position) -> Changes:
    found = watch.changes_since(position=since)
    assert found is not None
    return found


def names(changes: Changes) -> set[str]:
    return {change.name for change in changes.changes}


def create(name: str, **properties: str) -> int:
    topic = topics.create_topic(name=TopicName("public", SPACE, name), properties=properties, actor=ACTOR)
    return topic.incarnation


def test_all_filters_must_match_exactly(space: str) -> None:
    red = create("red", team="red", tier="1")
    create("blue", team="blue", tier="1")
    create("bare")
    assert listed().topics.keys() == {"red", "blue", "bare"}
    assert listed(team="red").topics == {"red": red}
    assert listed(team="red", tier="1").topics == {"red": red}
    assert listed(tier="1").topics.keys() == {"red", "blue"}
    for filters in ({"team": "re"}, {"team": "Red"}, {"team": "red", "tier": "2"}, {"other": ""}):
        assert not listed(**filters).topics


def test_unknown_namespace_is_rejected(db: None) -> None:
    with pytest.raises(NamespaceNotFound):
        listed()


@pytest.mark.django_db(transaction=True)
def test_changes_since_a_position(space: str) -> None:
    kept, gone, tagged = create("kept"), create("gone"), create("tagged")
    position = listed().position
    assert not changed(position).changes
    topics.delete_topic(name=TopicName("public", SPACE, "gone"), actor=ACTOR)
    topics.set_properties(name=TopicName("public", SPACE, "tagged"), properties={"a": "1"})
    policies.set_auto_scale_policy(scope=TopicName("public", SPACE, "kept"), override={"maxSegments": 7})
    created = create("made", b="2")
    found = changed(position)
    by_name = {change.name: (change.incarnation, dict(change.properties)) for change in found.changes}
    assert by_name == {"gone": (None, {}), "tagged": (tagged, {"a": "1"}), "made": (created, {"b": "2"})}
    assert not changed(found.position).changes
    assert kept != gone


@pytest.mark.django_db(transaction=True)
def test_unchanged_properties_record_no_change(space: str) -> None:
    create("tagged", a="1")
    position = listed().position
    topics.set_properties(name=TopicName("public", SPACE, "tagged"), properties={"a": "1"})
    assert not changed(position).changes


@contextmanager
def committing_later(name: str) -> Iterator[None]:
    """Create a topic in another transaction that commits when the block exits."""
    created, release = threading.Event(), threading.Event()

    def work() -> None:
        try:
            with transaction.atomic():
                create(name)
                created.set()
                assert release.wait(WAIT_SECONDS)
        finally:
            connection.close()

    thread = threading.Thread(target=work)
    thread.start()
    assert created.wait(WAIT_SECONDS)
    try:
        yield
    finally:
        release.set()
        thread.join(WAIT_SECONDS)


@pytest.mark.django_db(transaction=True)
def test_out_of_order_commit_is_not_missed(space: str) -> None:
    create("quick")  # A tenant's topics are created one at a time, so the later change is of another kind.
    with committing_later("slow"):
        position = listed().position
        topics.set_properties(name=TopicName("public", SPACE, "quick"), properties={"changed": "yes"})
        first = changed(position)
        assert names(first) == {"quick"}
        second = changed(first.position)
        assert not second.changes
    assert names(changed(second.position)) == {"slow"}


@pytest.mark.django_db(transaction=True)
def test_rollback_records_no_change(space: str) -> None:
    position = listed().position
    with transaction.atomic():
        create("never")
        transaction.set_rollback(True)
    assert not changed(position).changes


@pytest.mark.django_db(transaction=True)
def test_invalid_position_requires_a_reload(space: str) -> None:
    position = listed().position
    half = timedelta(seconds=CHANGE_RETENTION_SECONDS / 2 + 1)
    assert watch.changes_since(position=replace(position, at=position.at - half)) is None
    ahead = replace(position, snapshot="1000000000:1000000000:")  # As after restoring a backup.
    assert watch.changes_since(position=ahead) is None
    namespaces.delete_namespace(tenant="public", namespace=SPACE, actor=ACTOR)
    assert watch.changes_since(position=position) is None
    namespaces.create_namespace(tenant="public", namespace=SPACE)
    assert watch.changes_since(position=position) is None


def test_only_expired_changes_are_trimmed(space: str) -> None:
    create("old")
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE scalable_topicchange SET changed_at = changed_at - make_interval(secs => %s)",
            [CHANGE_RETENTION_SECONDS],
        )
    create("young")
    assert watch.trim_changes() > 0
    with connection.cursor() as cursor:
        cursor.execute("SELECT name FROM scalable_topicchange")
        assert cursor.fetchall() == [("young",)]
    assert watch.trim_changes() == 0


@pytest.mark.core
def test_property_filter_uses_an_index(space: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL session_replication_role = replica")
        cursor.execute(
            """
            INSERT INTO scalable_topic
                   (namespace_id, name, epoch, revision, next_segment_id, properties, created_at)
            SELECT namespace.id, 't' || number, 0, 1, 1, jsonb_build_object('owner', 'o' || number), now()
              FROM generate_series(1, 20000) AS number, scalable_namespace AS namespace
             WHERE namespace.name = %s
            """,
            [SPACE],
        )
        cursor.execute("SET LOCAL session_replication_role = origin")
        cursor.execute("ANALYZE scalable_topic")
    assert listed(owner="o77").topics.keys() == {"t77"}
    with connection.cursor() as cursor:
        cursor.execute(
            "EXPLAIN SELECT FROM scalable_namespace AS namespace LEFT JOIN scalable_topic AS topic"
            "   ON topic.namespace_id = namespace.id AND topic.properties @> %s::jsonb"
            " WHERE namespace.tenant = 'public' AND namespace.name = %s",
            ['{"owner": "o77"}', SPACE],
        )
        assert "topic_properties" in str(cursor.fetchall())
