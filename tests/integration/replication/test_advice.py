"""Following a problem's advice ends it, and costs no other subscription or peer a message.

Each test works on east's topic, which is replicated to west. Afterwards, the subscription `audit` of each
installation must have received every message once, and in the order of its key.
"""

from base64 import b64decode
from collections.abc import Iterator
from datetime import timedelta
from functools import partial
from typing import Any

import pytest
from django.db import connection

from scalable import replicator
from scalable.domain.diagnosis import problems as diagnosis
from scalable.domain.subscriptions import blocked_keys
from scalable.domain.timelines import LostRange
from scalable.metadata import losses, operations
from scalable.metadata.clock import database_now
from scalable.models import Namespace, Node, Operation, Peer, Subscription, TopicStats
from scalable.models.credentials import Credential
from scalable.services import quotas, retention
from scalable.services.access.authorization import mint_token
from scalable.services.controller.sessions import report_disconnected
from scalable.services.diagnosis import runs
from scalable.services.replication.peers import set_peer
from scalable.services.replication.remote import PeerConnection
from scalable.services.stats.collector import collect_stats
from scalable.storage.registry import get_storage
from scalable.storage.types import SegmentKey
from tests.support.replication import KEYS, PEER_ROLE, TOPIC, Link, Message, Site, by_key
from tests.support.rest.changes import CHANGES, change
from tests.support.rest.client import NAMESPACE, ROOT, Rest, complete_operation, drive
from tests.support.scaling import evaluate_at_rate
from tests.support.services.aged_topics import set_retention
from tests.support.services.consumer_group import Group
from tests.support.services.pending import block_keys, finish_pending

pytestmark = pytest.mark.slow

ORDERS = f"{NAMESPACE}/orders"
SUBSCRIPTION = f"{ORDERS}/subscriptions/s"
SETTINGS = "/admin/v2/namespaces/public/default"
OVERLOAD = 1_000_000


def call(site: Site, method: str, path: str, body: object = None) -> Any:
    with site:
        response = Rest().call(method, path, body)
    assert response.status_code < 300, response.content
    return response.json() if response.content else None


def peek(site: Site, subscription: str) -> list[Message]:
    page = call(site, "GET", f"{ORDERS}/subscriptions/{subscription}/peek?count=100")
    return [Message(message["key"], b64decode(message["value"])) for message in page["messages"]]


def consume(site: Site, subscription: str) -> list[Message]:
    messages = peek(site, subscription)
    call(site, "POST", f"{ORDERS}/subscriptions/{subscription}/skip-all")
    return messages


class Operator:
    """Reads east's problems and acts on them. The subscriptions `audit` only look on."""

    def __init__(self, east: Site, west: Site, link: Link) -> None:
        self.east, self.west, self.link = east, west, link
        self.sent: list[Message] = []
        self._audited: list[Message] = []
        self._seconds_passed = 0

        west.create_topic()
        for site in (east, west):
            call(site, "PUT", f"{ORDERS}/subscriptions/audit")

    def call(self, method: str, path: str, body: object = None) -> Any:
        return call(self.east, method, path, body)

    def produce(self, count: int = 20) -> None:
        self.sent += self.east.produce(count)

    def audit(self) -> None:
        """Let east's bystander catch up, so that it holds no space."""
        self._audited += consume(self.east, "audit")

    def replicate(self) -> None:
        for _ in range(3):
            self.link.drain()

    def age_messages(self) -> None:
        with connection.cursor() as cursor:
            cursor.execute("UPDATE segment_batch SET appended_at = appended_at - interval '1 hour'")

    def sweep(self) -> None:
        quotas.sweep_quotas(seconds=60)
        retention.sweep_topic(incarnation=self.east.topic.incarnation)

    def diagnose(self, kind: str) -> list[dict[str, Any]]:
        """Diagnose, ten seconds after the last time. Return the problems, apart from a bystander's."""
        self._seconds_passed += 10
        TopicStats.objects.update(due_at_ms=0)
        collect_stats()
        with pytest.MonkeyPatch.context() as patch:
            later = database_now() + timedelta(seconds=self._seconds_passed)
            patch.setattr(runs, "database_now", lambda: later)
            runs.diagnose()

        problems = self.call("GET", f"/admin/v2/scalable-problems?kind={kind}")["problems"]
        return [problem for problem in problems if problem["subscription"] != "audit"]

    def expect(self, kind: str, cause: str, advice: str) -> dict[str, Any]:
        """Return the problem with this cause, which must give the advice."""
        (problem,) = (found for found in self.diagnose(kind) if found["details"]["cause"] == cause)
        assert advice.lower() in problem["fix"].lower()
        return problem

    def check_bystanders(self) -> None:
        self.audit()
        self.replicate()
        assert by_key(self._audited) == by_key(self.sent)
        assert by_key(peek(self.west, "audit")) == by_key(self.sent)
        assert self.link.gaps == {}


@pytest.fixture
def operator(east: Site, west: Site, link: Link, monkeypatch: pytest.MonkeyPatch) -> Iterator[Operator]:
    monkeypatch.setattr(replicator, "EXCHANGE_SECONDS", 0)
    with east:
        operator = Operator(east, west, link)
        yield operator
        operator.check_bystanders()


def subscribe(operator: Operator, *, replicated: bool = False) -> None:
    operator.call("PUT", SUBSCRIPTION)
    if replicated:
        operator.call("PUT", f"{SUBSCRIPTION}/replication")


# Lag


def start_consumer(operator: Operator, *, replicated: bool = False, exclusive: bool = False) -> Group:
    """Give the consumer `a` two messages of each key, which are an hour old."""
    group = Group(operator.east.topic, exclusive=exclusive)
    Node.objects.update(url="http://127.0.0.1:1")  # Requests try to reach the leader.
    group.join("a")
    if replicated:
        operator.call("PUT", f"{SUBSCRIPTION}/replication")

    operator.produce(2 * KEYS)
    operator.age_messages()
    return group


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("advice", "method", "path"),
    [
        ("clear the backlog", "POST", f"{SUBSCRIPTION}/skip-all"),
        ("delete the subscription", "DELETE", SUBSCRIPTION),
    ],
    ids=["clear", "delete"],
)
def test_abandoned_subscription_is_released(operator: Operator, advice: str, method: str, path: str) -> None:
    subscribe(operator)
    operator.produce()
    operator.age_messages()
    operator.expect("lag", "no_consumers", advice)

    operator.call(method, path)
    assert operator.diagnose("lag") == []


@pytest.mark.nightly
def test_subscription_of_a_retired_job_is_deleted(operator: Operator) -> None:
    hold = {"incarnation": operator.east.topic.incarnation, "positions": {}, "engine": "spark"}
    operator.call("PUT", f"{SUBSCRIPTION}/checkpoint", hold)
    Subscription.objects.filter(name="s").update(job_seen_at=database_now() - timedelta(hours=1))
    operator.produce()
    operator.age_messages()
    operator.expect("lag", "stopped_job", "delete the subscription")

    operator.call("DELETE", SUBSCRIPTION)
    assert operator.diagnose("lag") == []


@pytest.mark.nightly
def test_stuck_message_is_tolerated_or_skipped(operator: Operator) -> None:
    start_consumer(operator).acknowledge(0, 3, ranges=[(4, 2 * KEYS)])
    operator.diagnose("lag")
    operator.expect("lag", "stuck_message", "raise the lag threshold")
    operator.call("POST", CHANGES, {"changes": [change("orders", "lagThreshold", "2 hours")]})
    assert operator.diagnose("lag") == []

    operator.call("POST", CHANGES, {"changes": [change("orders", "lagThreshold", None)]})
    operator.diagnose("lag")
    operator.expect("lag", "stuck_message", "skip the message")
    operator.call("POST", f"{SUBSCRIPTION}/skip?segmentId=0&offset=3")
    assert operator.diagnose("lag") == []


@pytest.mark.nightly
def test_skip_of_a_failing_message_reaches_the_peers_copy(operator: Operator) -> None:
    group = start_consumer(operator, replicated=True)
    block_keys(group, ["east-3"])
    operator.replicate()
    operator.diagnose("lag")
    operator.expect("lag", "failing_message", "skip the message. A skip also applies to west.")

    operator.call("POST", f"{SUBSCRIPTION}/skip?segmentId=0&offset=3")
    operator.replicate()
    assert peek(operator.west, "s")[0] == operator.sent[3 + KEYS]

    assert finish_pending(group) == [(0, 3 + KEYS)]
    assert operator.diagnose("lag") == []


@pytest.mark.nightly
@pytest.mark.parametrize("cause", ["failing_keys", "blocked_limit"])
def test_failing_keys_are_retried(operator: Operator, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    if cause == "blocked_limit":
        monkeypatch.setattr(blocked_keys, "MAX_BLOCKED_KEYS", KEYS)
    group = start_consumer(operator, replicated=True)
    block_keys(group, {message.key for message in operator.sent})
    operator.replicate()
    operator.diagnose("lag")
    operator.expect("lag", cause, "retry them")
    assert finish_pending(group) == []

    operator.call("POST", f"{SUBSCRIPTION}/blockedKeys/retry")
    operator.replicate()
    assert peek(operator.west, "s") == operator.sent

    finished = finish_pending(group) + finish_pending(group)
    assert sorted(finished) == [(0, offset) for offset in range(2 * KEYS)]
    assert operator.diagnose("lag") == []


@pytest.mark.nightly
@pytest.mark.parametrize("obstacle", ["exclusive", "range_limit"])
def test_idle_consumer_gets_work(operator: Operator, obstacle: str) -> None:
    group = start_consumer(operator, exclusive=obstacle == "exclusive")
    if obstacle == "range_limit":
        operator.call("POST", f"{SETTINGS}/limits", {"cursors": 1})
    group.join("b")
    operator.diagnose("lag")
    group.acknowledge(0, 1)

    if obstacle == "exclusive":
        operator.expect("lag", "idle_consumers", "share segments")
        operator.call("PUT", f"{SUBSCRIPTION}/exclusive", {"exclusive": False})
    else:
        operator.expect("lag", "idle_consumers", "raise the tenant's or namespace's cursors limit")
        operator.call("POST", f"{SETTINGS}/limits", {"cursors": 100})
        group.join("c")
    group.release_all("a")

    assert group.units("b")
    assert "idle_consumers" not in [problem["details"]["cause"] for problem in operator.diagnose("lag")]
    assert by_key(peek(operator.east, "s")) == by_key(operator.sent[1:])


@pytest.mark.nightly
def test_consumers_on_both_installations_are_stopped_on_one(
    operator: Operator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnosis, "MOVE_WAIT_MS", 15_000)
    group = start_consumer(operator, replicated=True)
    operator.replicate()
    with operator.west:
        Group(operator.west.topic, exclusive=False).join("b")
    operator.replicate()
    assert operator.diagnose("replication") == []

    report_disconnected(leader=group.leader, consumers={group.subscription_id: ["a"]})
    operator.diagnose("lag")
    operator.expect("lag", "disconnected_consumer", "do not restart it here")
    operator.expect("replication", "consumed_twice", "stop the consumers on all installations but one")

    group.leave("a")
    operator.replicate()
    assert operator.diagnose("replication") == operator.diagnose("lag") == []
    assert peek(operator.west, "s") == operator.sent


# Transactions and losses


def write_in_transaction(operator: Operator) -> str:
    """Return the path of an open transaction that has sent a message."""
    transaction_id = operator.call("POST", "/admin/v2/transactions", {"timeoutSeconds": 300})["transactionId"]
    operator.call("POST", f"{ORDERS}/messages?transactionId={transaction_id}", {"key": "k", "value": "half"})
    return f"/admin/v2/transactions/{transaction_id}"


@pytest.mark.nightly
def test_blocking_transaction_is_aborted(operator: Operator) -> None:
    transaction = write_in_transaction(operator)
    operator.produce()
    operator.age_messages()
    problem = operator.expect("transaction", "open", "abort it")
    assert "Do not commit it" in problem["fix"]

    operator.call("POST", f"{transaction}/abort")
    assert operator.diagnose("transaction") == []


@pytest.mark.nightly
def test_loss_names_the_peer_that_may_have_the_messages(operator: Operator) -> None:
    operator.produce()
    losses.write(operator.east.topic.incarnation, 1, [LostRange(0, 20, 24)])
    problem = operator.expect("loss", "rolled_back", "acknowledge the loss")
    assert "may still be on west" in problem["fix"]

    operator.call("POST", f"{ORDERS}/acknowledgeLoss")
    assert operator.diagnose("loss") == []


# Quotas


def fill_quota(operator: Operator, limit: str, *, scope: str = f"{ORDERS}/quota", **options: str) -> int:
    """Send ten batches, and set a limit to their size in bytes. Return that size."""
    for _ in range(10):
        operator.produce(2)
    size_bytes: int = operator.call("GET", f"{ORDERS}/quota")["usage"]["storageBytes"]
    operator.call("POST", scope, {limit: size_bytes, **options})
    return size_bytes


def expect_room(operator: Operator) -> None:
    operator.sweep()
    assert operator.diagnose("quota") == []
    operator.produce(1)


LIMITS = {
    "storage": (f"{ORDERS}/quota", "storageBytes"),
    "backlog": (f"{ORDERS}/quota", "backlogBytes"),
    "total_storage": (f"{SETTINGS}/quota", "totalStorageBytes"),
    "tenant_storage": ("/admin/v2/tenants/public/limits", "storageBytes"),
}


@pytest.mark.nightly
@pytest.mark.parametrize("cause", LIMITS)
def test_quota_that_a_link_fills_is_raised_or_the_link_catches_up(operator: Operator, cause: str) -> None:
    scope, limit = LIMITS[cause]
    size_bytes = fill_quota(operator, limit, scope=scope)
    problem = operator.expect("quota", cause, "raise the")
    assert "clear" not in problem["fix"].lower()
    operator.call("POST", scope, {limit: 2 * size_bytes})
    assert operator.diagnose("quota") == []

    operator.call("POST", scope, {limit: size_bytes})
    operator.audit()
    operator.sweep()
    is_of_topic = problem["topic"] is not None
    operator.expect("quota", cause, "replication to west catch up" if is_of_topic else "replication catch up")
    operator.replicate()
    expect_room(operator)


@pytest.mark.nightly
@pytest.mark.parametrize("cause", ["storage", "backlog"])
def test_abandoned_backlog_that_fills_a_quota_is_cleared(operator: Operator, cause: str) -> None:
    subscribe(operator)
    fill_quota(operator, LIMITS[cause][1])
    operator.audit()
    operator.replicate()
    problem = operator.expect("quota", cause, "clear its backlog")
    assert problem["summary"].endswith("Subscription s has the largest backlog.")

    operator.call("POST", f"{SUBSCRIPTION}/skip-all")
    expect_room(operator)


@pytest.mark.nightly
def test_replicated_backlog_that_fills_a_quota_is_consumed_on_the_peer(operator: Operator) -> None:
    subscribe(operator, replicated=True)
    fill_quota(operator, "backlogBytes")
    operator.audit()
    operator.replicate()
    problem = operator.expect("quota", "backlog", "catch up on the installation where they run")
    assert "would discard the messages on its peers" in problem["fix"]

    assert consume(operator.west, "s") == operator.sent
    operator.replicate()
    expect_room(operator)


@pytest.mark.nightly
def test_quota_that_drops_a_backlog_is_raised(operator: Operator) -> None:
    subscribe(operator)
    size_bytes = fill_quota(operator, "backlogBytes", action="drop_oldest")
    operator.audit()
    operator.replicate()
    operator.sweep()
    assert operator.expect("quota", "dropping", "raise the quota")["details"]["subscription"] == "s"

    operator.call("POST", f"{ORDERS}/quota", {"backlogBytes": 2 * size_bytes})
    expect_room(operator)


@pytest.mark.nightly
def test_quota_that_history_fills_needs_a_retention_period(operator: Operator) -> None:
    set_retention(operator.east.topic, -1)
    fill_quota(operator, "storageBytes")
    operator.audit()
    operator.replicate()
    operator.sweep()
    operator.expect("quota", "storage", "set a retention period")

    set_retention(operator.east.topic, 86_400)
    operator.expect("quota", "storage", "to keep them for the whole retention period")
    expect_room(operator)


@pytest.mark.nightly
def test_quota_of_a_topic_without_subscriptions_needs_a_consumer(operator: Operator) -> None:
    inbox = f"{ROOT}/public/local/inbox"
    operator.call("PUT", "/admin/v2/namespaces/public/local")
    operator.call("PUT", inbox)
    operator.call("POST", f"{inbox}/messages", [{"value": "v"}])
    operator.call("POST", f"{inbox}/quota", {"storageBytes": 1})
    operator.expect("quota", "storage", "consume the messages with a subscription")

    operator.call("PUT", f"{inbox}/subscriptions/s")
    operator.call("POST", f"{inbox}/subscriptions/s/skip-all")
    expect_room(operator)


@pytest.mark.nightly
@pytest.mark.parametrize(("limit", "value"), [("segments", 3), ("cursors", 9)])
def test_each_keeper_of_a_sealed_segment_is_released(operator: Operator, limit: str, value: int) -> None:
    subscribe(operator)
    set_retention(operator.east.topic, 3_600)
    operator.produce()
    transaction = write_in_transaction(operator)
    complete_operation(Rest(), f"{ORDERS}/split/0")
    operator.call("POST", f"{SETTINGS}/limits", {limit: value})
    operator.expect("quota", limit, "raise the limit")
    operator.call("POST", f"{SETTINGS}/limits", {limit: 2 * value})
    assert operator.diagnose("quota") == []

    operator.call("POST", f"{SETTINGS}/limits", {limit: value})
    operator.expect("quota", "sealed_segments", "shorten the retention")
    set_retention(operator.east.topic, 0)
    operator.sweep()
    operator.expect("quota", "sealed_segments", "abort the transaction")
    operator.call("POST", f"{transaction}/abort")
    operator.expect("quota", "sealed_segments", "let replication to west catch up")
    operator.replicate()
    operator.audit()
    operator.expect("quota", "sealed_segments", "clear its backlog")
    operator.call("POST", f"{SUBSCRIPTION}/skip-all")
    operator.expect("quota", "sealed_segments", "check that the retention sweep runs")
    expect_room(operator)


@pytest.mark.nightly
def test_finished_job_releases_its_sealed_segment(operator: Operator) -> None:
    operator.call("PUT", f"{SUBSCRIPTION}?type=QUEUE")
    operator.produce()
    claim = partial(get_storage().claim, SegmentKey(operator.east.topic.incarnation, 0), subscription="s")
    claim(consumer="c", session="c", max_messages=100, max_bytes=2**20, lease_seconds=600)
    complete_operation(Rest(), f"{ORDERS}/split/0")
    operator.audit()
    operator.replicate()
    operator.call("POST", f"{SETTINGS}/limits", {"segments": 3})
    operator.expect("quota", "sealed_segments", "let the job finish")

    operator.call("POST", f"{SUBSCRIPTION}/skip-all")
    expect_room(operator)


# Replication links


@pytest.mark.nightly
def test_stopped_link_resumes_once_its_reason_is_corrected(operator: Operator) -> None:
    operator.produce()
    operator.replicate()
    call(operator.west, "POST", f"{ORDERS}/quota", {"storageBytes": 1})
    operator.produce()
    operator.replicate()
    operator.expect("replication", "stopped", "resume it")

    call(operator.west, "DELETE", f"{ORDERS}/quota")
    operator.call("POST", f"{ORDERS}/replication/peers/west/resume")
    operator.link.take_over()
    operator.replicate()
    assert operator.diagnose("replication") == []


@pytest.mark.nightly
def test_expired_token_is_critical_from_its_refusal_until_it_is_replaced(operator: Operator) -> None:
    Peer.objects.update(token=Credential.encrypt(mint_token(role=PEER_ROLE, ttl_seconds=-3_600)))
    assert operator.diagnose("credential") == []

    operator.produce()
    operator.replicate()
    assert operator.expect("credential", "peer_token_expired", "save the peer")["severity"] == "critical"

    set_peer(name="west", connection=PeerConnection(operator.west.url, mint_token(role=PEER_ROLE)))
    operator.link.take_over()
    assert operator.diagnose("credential") == []


# Scaling


def overload(operator: Operator, **policy: object) -> None:
    operator.produce()
    operator.call("POST", f"{ORDERS}/autoScalePolicy", policy)
    evaluate_at_rate(str(TOPIC), OVERLOAD)


def find_unfinished_operation() -> str:
    return str(Operation.objects.get(outcome=None).pk)


def expect_split(operator: Operator, segment_id: int = 0) -> None:
    drive(find_unfinished_operation())
    assert not operator.east.topic.layout.get(segment_id).is_active
    assert operator.diagnose("overload") == []
    operator.produce()


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("cause", "policy", "advice"),
    [
        ("DISABLED", {"enabled": False}, "turn on autoscaling"),
        ("MAX_SEGMENTS", {"maxSegments": 1}, "raise maxSegments"),
    ],
    ids=["disabled", "max_segments"],
)
def test_policy_that_forbids_a_split_is_changed(
    operator: Operator, cause: str, policy: dict[str, object], advice: str
) -> None:
    overload(operator, **policy)
    fix = operator.expect("overload", cause, advice)["fix"]
    assert "Keep one segment if" in fix
    assert "classic" not in fix
    get_storage().start_commit_timestamps(incarnation=operator.east.topic.incarnation, parents={0: []})
    operator.expect("overload", cause, "does not spread the topic's classic Pulsar clients")

    overload(operator, enabled=True, maxSegments=8)
    expect_split(operator)


@pytest.mark.nightly
def test_limit_that_rejects_a_split_is_raised(operator: Operator) -> None:
    operator.call("POST", f"{SETTINGS}/limits", {"segments": 1})
    overload(operator)
    operator.expect("overload", "REJECTED", "segment limit")

    operator.call("POST", f"{SETTINGS}/limits", {"segments": 100})
    overload(operator)
    expect_split(operator)


@pytest.mark.nightly
def test_failed_split_is_retried(operator: Operator) -> None:
    overload(operator)
    operation_id = find_unfinished_operation()
    leased = operations.take_lease(operation_id, runner="test", seconds=60)
    assert leased is not None
    operations.fail(leased.lease, {"code": "internal"})
    overload(operator)
    operator.expect("overload", "OPERATION_FAILED", "retry it")

    Rest().call("POST", f"{ORDERS}/operations/{operation_id}/retry", Prefer="respond-async")
    expect_split(operator)


@pytest.mark.nightly
def test_aborted_split_is_made_by_hand(operator: Operator) -> None:
    overload(operator)
    operator.call("POST", f"{ORDERS}/operations/{find_unfinished_operation()}/abort")
    overload(operator)
    operator.expect("overload", "OPERATION_ABORTED", "split the segment manually")

    Rest().call("POST", f"{ORDERS}/split/0", Prefer="respond-async")
    expect_split(operator)


@pytest.mark.nightly
def test_long_cooldown_is_shortened(operator: Operator) -> None:
    complete_operation(Rest(), f"{ORDERS}/split/0")
    overload(operator, profile="pip-483", splitCooldownSeconds=3_600)
    problem = operator.expect("overload", "SPLIT_COOLDOWN", "shorten splitCooldownSeconds")

    overload(operator, profile="pip-483", splitCooldownSeconds=0)
    expect_split(operator, problem["details"]["segmentId"])


@pytest.mark.nightly
def test_threshold_of_a_single_key_is_raised(operator: Operator) -> None:
    complete_operation(Rest(), f"{ORDERS}/split/0", {"boundaries": [1]})
    overload(operator, enabled=False)
    operator.expect("overload", "SEGMENT_TOO_NARROW", "raise the split threshold")

    overload(operator, splitMsgRateInThreshold=2 * OVERLOAD)
    assert operator.diagnose("overload") == []


@pytest.mark.nightly
def test_invalid_policy_is_corrected(operator: Operator) -> None:
    operator.produce()
    operator.call("POST", f"{ORDERS}/autoScalePolicy", {"minSegments": 4})
    Namespace.objects.filter(name="default").update(auto_scale_policy={"maxSegments": 2})
    operator.expect("autoscaling", "POLICY_INVALID", "correct the topic's policy")

    operator.call("POST", f"{ORDERS}/autoScalePolicy", {"minSegments": 2})
    assert operator.diagnose("autoscaling") == []


# Services


@pytest.mark.nightly
def test_commits_that_do_not_wait_for_the_disk_are_a_problem(operator: Operator) -> None:
    def restart_with(setting: str) -> list[str]:
        with connection.cursor() as cursor:
            cursor.execute(f"ALTER DATABASE {operator.east.database} SET synchronous_commit = {setting}")
        operator.east.disconnect()
        problems = operator.diagnose("service")
        return [problem["fix"] for problem in problems if problem["details"]["cause"] == "postgres"]

    (fix,) = restart_with("off")
    assert "synchronous_commit is off" in fix
    assert restart_with("on") == []
