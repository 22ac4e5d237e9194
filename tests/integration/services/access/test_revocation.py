"""A revocation also ends the work and the tokens that came from the revoked access."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from uuid import UUID

import pytest
from django.contrib.auth.models import User
from django.db import connections, transaction
from django.test import Client

from scalable.domain.access import Scope, Subject
from scalable.domain.errors import TransactionAborted, Unauthenticated
from scalable.domain.jobs import Counts, JobState
from scalable.domain.names import TopicName
from scalable.metadata.migration import MigrationDetails
from scalable.models import Subscription
from scalable.node.notifier import notifier
from scalable.services import jobs, transactions
from scalable.services.access import grants, tokens, users
from scalable.services.access.authorization import authenticate, check_current, rules, sign
from scalable.services.jobs import JobAction
from scalable.services.migration import requests as migrations
from scalable.services.migration.requests import Plan
from scalable.services.migration.runner import advance_migrations
from scalable.services.subscriptions import lifecycle
from tests.support.locks import wait_for_lock_waiters
from tests.support.rest.client import NAMESPACE, Rest, drive
from tests.support.services.aged_topics import subscribe
from tests.support.services.transactions import OWNER, hold_first_message, write
from tests.support.topology import ACTOR, append, make_topic

pytestmark = [pytest.mark.core, pytest.mark.django_db(transaction=True)]

ROOT = Subject("admin", superuser=True)
TOKENS, VERA = "/admin/v2/tokens", "/admin/v2/users/vera"


def grant(topic: str, *actions: str) -> None:
    grants.grant(scope=Scope("public", "default", topic), role=OWNER.role, actions=actions, actor=ACTOR)


# Transactions


def take_subscription(subject: Subject) -> None:
    name = TopicName.resolve("source")
    lifecycle.set_roles(name=name, subscription="input", roles=["other"], subject=ROOT)


REVOCATIONS: dict[str, Callable[[Subject], object]] = {
    "token": lambda subject: tokens.revoke_token(token_id=subject.token_id, actor=ACTOR),
    "produce": lambda subject: grant("sink", "consume"),
    "consume": lambda subject: grant("source", "produce"),
    "subscription": take_subscription,
    "only for admins": lambda subject: Subscription.objects.update(roles=[]),
}


@pytest.fixture
def subject() -> Subject:
    return authenticate(token=tokens.issue_token(role=OWNER.role, actor=ACTOR).token)


@pytest.fixture
def key(subject: Subject) -> UUID:
    """An open transaction that has acknowledged a message of `source` and written one to `sink`."""
    source, sink = make_topic("source"), make_topic("sink")
    grant("source", "consume")
    grant("sink", "produce")
    subscribe(source, "input")
    lifecycle.set_roles(name=source.name, subscription="input", roles=[OWNER.role], subject=ROOT)
    append(source, 0, "input")
    begun = transactions.begin(subject=subject, timeout_seconds=900).transaction_id
    hold_first_message(begun, source)
    write(begun, sink)
    return begun


@pytest.mark.parametrize("revoked", REVOCATIONS)
def test_sweep_aborts_a_transaction_that_lost_its_access(subject: Subject, key: UUID, revoked: str) -> None:
    transactions.abort_failed()
    assert transactions.get_transaction(subject=ROOT, transaction_id=key).state == "OPEN"
    REVOCATIONS[revoked](subject)
    transactions.abort_failed()
    assert transactions.get_transaction(subject=ROOT, transaction_id=key).abort_reason == "revoked"


def test_transaction_cannot_commit_before_the_sweep(subject: Subject, key: UUID) -> None:
    grant("sink", "consume")
    with pytest.raises(TransactionAborted, match="lost a token or a permission"):
        transactions.commit(subject=subject, transaction_id=key)


# Tokens and logins


@pytest.fixture
def vera() -> Client:
    """The session of a superuser."""
    client = Client()
    client.force_login(User.objects.create_superuser("vera"))
    return client


def issue(caller: Rest, role: str = "admin") -> tuple[str, Rest]:
    issued = caller.call("POST", TOKENS, {"role": role}).json()
    return issued["id"], Rest(token=issued["token"])


def is_valid(caller: Rest) -> bool:
    return bool(caller.call("GET", "/admin/v2/identity").status_code == 200)


@pytest.mark.parametrize("keep", [False, True])
def test_revocation_includes_the_tokens_issued_with_a_token(keep: bool) -> None:
    parent_id, parent = issue(Rest())
    _, child = issue(parent)
    _, grandchild = issue(child, "app")
    _, sibling = issue(Rest())
    assert Rest().call("DELETE", f"{TOKENS}/{parent_id}?keepIssued={str(keep).lower()}").status_code == 204
    assert list(map(is_valid, (parent, child, grandchild, sibling))) == [False, keep, keep, True]


def test_list_and_audit_log_show_the_origin_of_a_rotated_token() -> None:
    root_id, root = issue(Rest())
    old_id, old = issue(root)
    new_id, new = issue(old)
    new.call("DELETE", f"{TOKENS}/{old_id}?keepIssued=true")
    listed = root.call("GET", TOKENS).json()["tokens"][0]
    assert (listed["id"], listed["issuer"], listed["issuerMappings"]) == (new_id, root_id, [])
    revoked, issued, *_ = root.call("GET", "/admin/v2/audit").json()["events"]
    assert (issued["tokenId"], issued["after"]["issuer"]) == (old_id, old_id)
    assert (revoked["tokenId"], revoked["before"]["issuer"]) == (new_id, root_id)


def test_denied_request_is_audited_with_its_token() -> None:
    token_id, app = issue(Rest(), "app")
    app.call("POST", TOKENS, {"role": "admin"})
    event = Rest().call("GET", "/admin/v2/audit").json()["events"][0]
    assert (event["outcome"], event["tokenId"]) == ("forbidden", token_id)


def test_revocation_finds_a_token_that_is_being_rotated() -> None:
    root_id, root = issue(Rest())
    old_id, old = issue(root)
    _, new = issue(old)
    with ThreadPoolExecutor(1) as pool, transaction.atomic():
        tokens.revoke_token(token_id=old_id, keep_issued=True, actor=ACTOR)
        revocation = pool.submit(tokens.revoke_token, token_id=root_id, actor=ACTOR)
        pool.submit(connections.close_all)
        wait_for_lock_waiters()
    revocation.result()
    assert not is_valid(new)


def test_user_cannot_detach_tokens_by_revoking_her_role_as_an_id(vera: Client) -> None:
    issued = Rest(token=vera.post(TOKENS, {"role": "admin"}, "application/json").json()["token"])
    assert vera.delete(f"{TOKENS}/user:vera?role=any&keepIssued=true").status_code == 204
    Rest().call("POST", VERA, {"active": False})
    assert not is_valid(issued)


def test_work_of_an_expired_token_ends_only_with_its_revocation() -> None:
    token_id = tokens.issue_token(role="app", ttl_seconds=-60, actor=ACTOR).token_id
    subject = Subject("app", token_id=token_id, expires_at_seconds=1)
    check_current(subject=subject, known=rules.refresh())
    tokens.revoke_token(token_id=token_id, actor=ACTOR)
    with pytest.raises(Unauthenticated, match="revoked"):
        check_current(subject=subject, known=rules.refresh())


def test_new_token_survives_revoking_its_issuer() -> None:
    old_id, old = issue(Rest())
    _, new = issue(old)
    new.call("DELETE", f"{TOKENS}/{old_id}")
    assert (is_valid(old), is_valid(new)) == (False, True)


def test_request_that_was_authorized_before_a_revocation_issues_no_token(subject: Subject) -> None:
    tokens.revoke_token(token_id=subject.token_id, actor=ACTOR)
    with pytest.raises(Unauthenticated):
        tokens.issue_token(role="app", actor=ACTOR, issuer=subject)


@pytest.mark.parametrize(
    ("method", "body", "is_kept"),
    [
        ("POST", {"active": False}, False),
        ("POST", {"superuser": False}, False),
        ("DELETE", None, False),
        ("POST", {"active": False, "keepIssued": True}, True),
    ],
)
def test_tokens_end_with_the_user_who_issued_them(
    vera: Client, method: str, body: object, is_kept: bool
) -> None:
    issued = Rest(token=vera.post(TOKENS, {"role": "admin"}, "application/json").json()["token"])
    assert Rest().call(method, VERA, body).status_code == 204
    assert is_valid(issued) is is_kept


def test_reactivation_restores_neither_logins_nor_tokens(vera: Client) -> None:
    _, recorded = issue(Rest(), "user:vera")
    unrecorded = Rest("user:vera")
    link = users.issue_login_link(user=User.objects.get(username="vera"), ttl_seconds=900)
    assert is_valid(unrecorded)
    Rest().call("POST", VERA, {"active": False})
    assert not is_valid(unrecorded)
    Rest().call("POST", VERA, {"active": True})
    assert vera.get(TOKENS).status_code == 401
    assert not is_valid(recorded)
    assert not is_valid(unrecorded)
    assert not is_valid(Rest(token=sign({"sub": "user:vera", "iat": 0})))
    assert users.redeem_login_link(token=link) is None
    assert is_valid(issue(Rest(), "user:vera")[1])


def test_new_user_with_the_same_name_does_not_restore_a_token(vera: Client) -> None:
    unrecorded = Rest("user:vera")
    Rest().call("POST", VERA, {"active": False})
    Rest().call("DELETE", VERA)
    User.objects.create(username="vera")
    assert (is_valid(unrecorded), is_valid(Rest("user:vera"))) == (False, True)


# Jobs, migrations and waiting requests


def test_queued_job_is_cancelled_with_its_token() -> None:
    token_id, caller = issue(Rest())
    job_id = caller.call("POST", "/admin/v2/jobs", {"kind": "compact"}).json()["jobId"]
    tokens.revoke_token(token_id=token_id, actor=ACTOR)
    assert jobs.claim_job(job_id=job_id, runner="a") is None
    assert jobs.get_job(job_id=job_id).state is JobState.CANCELLED


@pytest.mark.parametrize("change", [{"active": False}, {"superuser": False}])
def test_running_job_is_cancelled_with_its_user(vera: Client, change: object) -> None:
    job_id = vera.post("/admin/v2/jobs", {"kind": "compact"}, "application/json").json()["jobId"]
    assert jobs.claim_job(job_id=job_id, runner="a")
    assert jobs.report_job(job_id=job_id, runner="a", counts=Counts()) is JobAction.CONTINUE
    Rest().call("POST", VERA, change)
    assert jobs.report_job(job_id=job_id, runner="a", counts=Counts()) is JobAction.CANCEL


def test_migration_is_blocked_with_its_token(subject: Subject) -> None:
    name = TopicName.resolve("orders")
    migrations.start_migration(
        Plan(name, name, 0, MigrationDetails(ACTOR, "hold", 1, {}, [])), subject=subject
    )
    tokens.revoke_token(token_id=subject.token_id, actor=ACTOR)
    advance_migrations()
    blocked = migrations.get_migration(name=name)
    assert (blocked.is_blocked, (blocked.details.error or {})["code"]) == (True, "unauthenticated")
    assert migrations.resume_migration(name=name, subject=ROOT).details.subject == ROOT


def test_waiting_deletion_is_authorized_again(monkeypatch: pytest.MonkeyPatch) -> None:
    def finish_and_revoke(*_: object, **__: object) -> None:
        drive(operation["operationId"])
        grant("orders", "lookup")

    make_topic("orders")
    grant("orders", "admin")
    operation = Rest().call("POST", f"{NAMESPACE}/orders/split/0", Prefer="respond-async").json()
    monkeypatch.setattr(notifier, "wait_blocking", finish_and_revoke)
    assert Rest(OWNER.role).error("DELETE", f"{NAMESPACE}/orders") == (403, "forbidden")
    assert Rest().call("GET", f"{NAMESPACE}/orders").status_code == 200
