"""The lock order for access changes: access rows, the rules' version, then the idempotency key."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import connection, connections, transaction
from django.test.utils import CaptureQueriesContext

from scalable.domain.access import Scope, Subject
from scalable.domain.names import TopicName
from scalable.domain.subscriptions.assignment import SubscriptionType
from scalable.metadata import access
from scalable.metadata.clock import to_datetime
from scalable.services import idempotency
from scalable.services.access import grants, tenants, tokens, users
from scalable.services.subscriptions.lifecycle import create_subscription
from scalable.services.topics import dead_letters, namespaces
from scalable.services.topics import lifecycle as topics
from tests.support.locks import wait_for_lock_waiters

pytestmark = pytest.mark.django_db

ACTOR, ROLE, NEW_ROLE = "test", "user:somebody", "user:heir"
NAME = TopicName("acme", "shop", "orders")
NAMESPACE, TOPIC = Scope("acme", "shop"), Scope("acme", "shop", "orders")
KEYS = "scalable_idempotentrequest"
BEFORE_KEYS = ("scalable_tenant", "scalable_namespace", "scalable_grant", "scalable_servicetoken")

LATEST_FIRST = """
CREATE INDEX latest_first ON {table} (id DESC);
CLUSTER {table} USING latest_first;
DROP INDEX latest_first
"""
"""Reorders a table so that a query without ORDER BY returns the newest row first."""


@pytest.fixture(autouse=True)
def access_rows() -> None:
    tenants.create_tenant(tenant="acme", admin_roles=[ROLE])
    tenants.create_tenant(tenant="bolt", admin_roles=[ROLE])
    grants.grant(scope=Scope("bolt"), role=ROLE, actions=["produce"], actor=ACTOR)
    namespaces.create_namespace(tenant="acme", namespace="shop")
    topics.create_topic(name=NAME, actor=ACTOR)
    grants.grant(scope=TOPIC, role=ROLE, actions=["produce"], actor=ACTOR)
    tokens.issue_token(role=ROLE, actor=ACTOR)


def revoke_token() -> None:
    (token,), _ = tokens.list_tokens(limit=1)
    tokens.revoke_token(token_id=token.token_id, actor=ACTOR)


CHANGES: dict[str, Callable[[], object]] = {
    "tenant created": lambda: tenants.create_tenant(tenant="coil", admin_roles=[ROLE]),
    "tenant changed": lambda: tenants.update_tenant(tenant="acme", admin_roles=["other"], actor=ACTOR),
    "tenant deleted": lambda: tenants.delete_tenant(tenant="bolt", actor=ACTOR),
    "granted": lambda: grants.grant(scope=NAMESPACE, role=ROLE, actions=["consume"], actor=ACTOR),
    "grant replaced": lambda: grants.grant(scope=TOPIC, role=ROLE, actions=["consume"], actor=ACTOR),
    "grant removed": lambda: grants.revoke(scope=TOPIC, role=ROLE, actor=ACTOR),
    "token issued": lambda: tokens.issue_token(role=ROLE, actor=ACTOR),
    "token revoked": revoke_token,
    "namespace created": lambda: namespaces.create_namespace(tenant="acme", namespace="new"),
    "topic deleted": lambda: topics.delete_topic(name=NAME, actor=ACTOR),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_idempotency_key_is_locked_last(change: Callable[[], object]) -> None:
    row_id = idempotency.begin(role=ROLE, key="a key", fingerprint="a request")
    assert isinstance(row_id, int)
    idempotency.activate(row_id, key="a key")
    try:
        with CaptureQueriesContext(connection) as executed:
            change()
    finally:
        idempotency.finish(row_id, status=204, body="", headers={})
    statements = [query["sql"] for query in executed]
    (marked,) = [number for number, statement in enumerate(statements) if KEYS in statement]
    late = [query for query in statements[marked:] if any(table in query for table in BEFORE_KEYS)]
    assert late == []


def delete_role() -> None:
    users.delete_role(role=ROLE, actor=ACTOR)


def delete_grants() -> None:
    with transaction.atomic():
        grants.delete_within(scope=NAMESPACE)


def lock(role: str) -> str:
    return f"SELECT FROM scalable_grant WHERE topic <> '' AND role = '{role}' FOR UPDATE NOWAIT"


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize(
    ("change", "held"), [(delete_role, ROLE), (delete_grants, ROLE), (delete_grants, NEW_ROLE)]
)
def test_grants_are_locked_in_order_before_the_rules_version(
    change: Callable[[], None], held: str, second_connection: Callable[[str], None]
) -> None:
    grants.grant(scope=TOPIC, role=NEW_ROLE, actions=["produce"], actor=ACTOR)
    with connection.cursor() as cursor:
        cursor.execute(LATEST_FIRST.format(table="scalable_grant"))
    second_connection(lock(held))

    def run() -> None:
        try:
            change()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool:
        changed = pool.submit(run)
        try:
            wait_for_lock_waiters()
            if held == ROLE:
                second_connection(lock(NEW_ROLE))
            second_connection("UPDATE scalable_accessstamp SET stamp = gen_random_uuid()")
        finally:
            second_connection("ROLLBACK")
        changed.result()


def grant() -> None:
    grants.grant(scope=TOPIC, role=NEW_ROLE, actions=["consume"], actor=ACTOR)


def create_dead_letter_topic() -> None:
    dead_letters.create_default_topic(name=NAME, subscription="work", subject=Subject(ROLE))


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("change", [create_dead_letter_topic, grant])
def test_limits_are_locked_before_the_rules_version(
    change: Callable[[], None], second_connection: Callable[[str], None]
) -> None:
    create_subscription(name=NAME, subscription="work", kind=SubscriptionType.QUEUE)
    second_connection("SELECT pg_advisory_xact_lock('scalable_tenant'::regclass::integer, hashtext('acme'))")

    def run() -> None:
        try:
            change()
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool:
        changed = pool.submit(run)
        try:
            wait_for_lock_waiters()
            second_connection("SELECT FROM scalable_accessstamp FOR UPDATE NOWAIT")
        finally:
            second_connection("ROLLBACK")
        changed.result()


def lock_token(token_id: str) -> str:
    return f"SELECT FROM scalable_servicetoken WHERE token_id = '{token_id}' FOR UPDATE NOWAIT"


@pytest.mark.django_db(transaction=True)
def test_expired_tokens_are_locked_in_order(
    second_connection: Callable[[str], None],
) -> None:
    for token_id in ("first", "second"):
        access.insert_token(token_id, role=ROLE, created_by=ACTOR, expires_at=to_datetime(1))
    with connection.cursor() as cursor:
        cursor.execute(LATEST_FIRST.format(table="scalable_servicetoken"))
    second_connection(lock_token("first"))

    def forget_expired() -> None:
        try:
            with transaction.atomic():
                access.delete_expired_tokens(before=to_datetime(2))
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as pool:
        deletion = pool.submit(forget_expired)
        try:
            wait_for_lock_waiters()
            second_connection(lock_token("second"))
        finally:
            second_connection("ROLLBACK")
        deletion.result()
    assert not access.token_exists("second")
