"""A message's path ignores other subscriptions, aborted transactions, schema versions, grants and events."""

from collections.abc import Callable
from functools import cached_property, partial
from typing import Any

import pytest
from django.db import connection

from scalable.domain.access import Permission, Scope, Subject
from scalable.domain.identity import MappingKind, RoleMapping
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata.access import AccessRules, read_rules
from scalable.metadata.clock import database_now, milliseconds
from scalable.metadata.subscriptions import SubscriptionRecord
from scalable.services.access import authorization, token_use
from scalable.services.diagnosis.tokens import find_token_problems
from scalable.services.messages import streams
from scalable.services.messages.browse import Filters, browse
from scalable.services.subscriptions.lifecycle import create_subscription
from scalable.storage.types import ReadRequest, ReadResult
from scalable.wire.records.batch import Record, encode_batch
from tests.support.growth import assert_flat, count_work
from tests.support.rest.client import NAMESPACE, Rest
from tests.support.rest.masking import make_inspected, masked_path, move_new_batches, publish
from tests.support.services.consumer_group import Group
from tests.support.services.transactional_writes import abort
from tests.support.services.transactions import begin, write
from tests.support.topology import make_topic

pytestmark = [pytest.mark.django_db, pytest.mark.slow]

BATCH = encode_batch([Record(None, b"value")], published_at_ms=1)
PAGE_BATCHES = 100


def execute(statement: str, *values: Any) -> None:
    with connection.cursor() as cursor:
        cursor.execute(statement, values)


@pytest.fixture(autouse=True)
def use_indexes(db: None) -> None:
    """PostgreSQL rightly scans a whole table as long as it is as small as here."""
    execute("SET LOCAL enable_seqscan = off")
    execute("DISCARD PLANS")


class ConnectedGroup(Group):
    """Looks up its subscription by name only once, as a session does."""

    @cached_property
    def subscription(self) -> SubscriptionRecord:
        return super().subscription


def make_group(name: str) -> Group:
    group = ConnectedGroup(make_topic(name, segments=1), initial_position="earliest", exclusive=False)
    group.join("a")
    send(group, PAGE_BATCHES)
    return group


def send(group: Group, count: int = 1) -> None:
    name, incarnation = group.topic.name, group.topic.incarnation
    streams.append(name=name, incarnation=incarnation, segment_id=0, batches=[BATCH] * count, producer=None)


def send_and_abort(group: Group) -> None:
    write(transaction_id := begin(), group.topic)
    abort(transaction_id)


def read(group: Group, batches: int = PAGE_BATCHES) -> ReadResult:
    (page,) = streams.read_index(
        name=group.topic.name,
        incarnation=group.topic.incarnation,
        requests=[ReadRequest(0, 0)],
        max_bytes=2**20,
        max_batches=batches,
    )
    assert isinstance(page, ReadResult)
    return page


def assign_and_acknowledge(group: Group) -> None:
    (unit,) = group.view("a").segments
    group.acknowledge(0, 1, generation=unit.generation, hashes=unit.hashes)


def add_subscriptions(group: Group, size: int) -> None:
    for number in range(15 * size):
        create_subscription(name=group.topic.name, subscription=f"s{number}", kind=SubscriptionType.STREAM)


def add_aborted(group: Group, size: int) -> None:
    for _ in range(size):
        send(group, 300)
    execute(
        """
        WITH aborted AS (
            UPDATE segment_batch SET transaction_id = gen_random_uuid()
            WHERE log_id = (SELECT log_id FROM segment_log WHERE incarnation = %s)
              AND base_offset > %s AND mod(base_offset, 2) = 0
            RETURNING log_id, base_offset, base_offset + 1)
        INSERT INTO segment_aborted SELECT * FROM aborted""",
        group.topic.incarnation,
        PAGE_BATCHES,
    )


def add_schemas(group: Group, versions: range) -> None:
    execute(
        """
        INSERT INTO scalable_topicschema (topic_id, version, type, data, properties, digest, size_bytes)
        SELECT %s, n, 1, '', '{}', n::text::bytea, 0 FROM unnest(%s::integer[]) AS n""",
        group.topic.incarnation,
        list(versions),
    )


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("grow", [add_subscriptions, add_aborted])
def test_message_path_is_flat(grow: Callable[[Group, int], None]) -> None:
    groups = make_group("small"), make_group("large")
    for group, size in zip(groups, (1, 10), strict=True):
        grow(group, size)
    execute("DISCARD PLANS")  # As autovacuum does once tables have grown.
    for action in send, send_and_abort, read, assign_and_acknowledge:
        assert_flat(groups, action)


def test_read_looks_up_a_schema_version_once_for_all_its_messages() -> None:
    group = make_group("orders")
    for versions in range(1), range(1, 2), range(2, 1_000):
        add_schemas(group, versions)
        send(group)

    assert_flat([1, PAGE_BATCHES], partial(read, group), counts=["examined_rows"])
    assert [each.schema_version for each in read(group, 1_000).batches[-4:]] == [0, 0, 1, 999]
    browsed = browse(name=group.topic.name, filters=Filters(), count=200).messages
    assert {each.header.attributes.schema_version for each in browsed} == {0, 1, 999}


@pytest.mark.nightly
def test_masked_page_ignores_older_messages() -> None:
    for topic, seconds in (("young", 3), ("old", 60)):
        make_inspected(topic, ["value.id"])
        for second in range(seconds):
            publish(topic, *({"value": {"id": number}} for number in range(20)))
            move_new_batches(to_second=second)

    def read_newest(topic: str) -> None:
        assert len(Rest("support").json(masked_path(topic, order="newest", count=30))["messages"]) == 30

    assert_flat(["young", "old"], read_newest, counts=["statements"])


@pytest.mark.nightly
def test_permission_check_ignores_other_grants() -> None:
    def grant(numbers: range) -> AccessRules:
        execute(
            """
            INSERT INTO scalable_grant (tenant, namespace, topic, role, actions, created_at)
            SELECT 'public', 'default', topic || n, role, '{produce,consume}', now()
            FROM unnest(%s::integer[]) AS n,
                 LATERAL (VALUES ('jobs', 'app'), ('dead', 'topic:jobs' || n)) AS granted (topic, role)""",
            list(numbers),
        )
        return read_rules()

    def check(known: AccessRules) -> None:
        for subject in Subject("app"), Subject("ada", mappings=frozenset({mapping})):
            may = partial(authorization.has_permission, subject=subject, known=known)
            for topic, expected in ("jobs0", True), ("dead0", True), ("other", False):
                assert may(permission=Permission.PRODUCE, scope=Scope("public", "default", topic)) is expected

    mapping = RoleMapping(kind=MappingKind.GROUP, name="staff", role="app")
    assert_flat([grant(range(1)), grant(range(1, 500))], check)


@pytest.mark.nightly
def test_audited_request_ignores_other_tokens_and_events() -> None:
    def create_and_list(name: str) -> None:
        assert rest.call("PUT", f"{NAMESPACE}/{name}").status_code == 204
        rest.json("/admin/v2/audit?limit=10")

    rest, rows = Rest(), 10_000
    execute(
        """
        WITH tokens AS (
            INSERT INTO scalable_servicetoken (token_id, role, created_by, created_at)
            SELECT n, 'app', 'admin', now() FROM generate_series(1, %s) AS n RETURNING token_id)
        INSERT INTO scalable_auditevent (at, actor, action, target, request_id, outcome)
        SELECT now(), 'admin', 'token.issue', token_id, '', 'done' FROM tokens""",
        rows,
    )

    assert min(count_work(partial(create_and_list, name))["examined_rows"] for name in "abc") < rows / 2


@pytest.mark.nightly
def test_recording_and_diagnosis_ignore_idle_tokens() -> None:
    def record_and_diagnose() -> None:
        token_use.used.note("1", "app")
        token_use.refused.note("2", "app")
        token_use.store()
        find_token_problems(now_ms=milliseconds(database_now()))

    execute("""
        INSERT INTO scalable_servicetoken (token_id, role, created_by, created_at, last_used_at)
        SELECT n, 'app', 'admin', now(), now() - interval '2 days' FROM generate_series(1, 10000) AS n""")
    token_use.store()  # Earlier tests may have noted tokens.

    assert count_work(record_and_diagnose)["examined_rows"] < 100
