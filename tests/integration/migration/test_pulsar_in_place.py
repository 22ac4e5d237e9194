"""A worker migrates a classic topic within a real broker, whatever happens meanwhile."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import httpx
import pytest
from django.test import override_settings

from scalable.domain.errors import PulsarRefused, PulsarUnavailable
from scalable.metadata.clock import database_now
from scalable.models import AuditEvent
from tests.support.attached import find_problems, poll
from tests.support.cli import Command
from tests.support.in_place_migration import CLUSTER, STEPS, ClassicTopic, after_step, crash_after, run_worker
from tests.support.native_topics import Fault, network
from tests.support.rest.client import ROOT, Rest
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True)

Call = Callable[[], httpx.Response]
POLICIES = {
    "retention": {"retentionTimeInMinutes": 30, "retentionSizeInMB": -1},
    "messageTTL": 3_600,
    "maxMessageSize": 10_000,
    "delayedDelivery": {"active": False, "tickTime": 2_000, "maxDeliveryDelayInMillis": 0},
    "persistence": {"bookkeeperEnsemble": 1, "bookkeeperWriteQuorum": 1, "bookkeeperAckQuorum": 1},
}


def at_migration(act: Callable[[Call], httpx.Response]) -> Fault:
    return lambda _method, path, call: act(call) if path.endswith("/migrate") else call()


# The main path


@pytest.mark.sweep(rest="nightly")
@pytest.mark.parametrize("partitions", [0, 1, 3])
def test_subscription_keeps_its_backlog_and_gets_new_messages(classic: ClassicTopic, partitions: int) -> None:
    topic = ClassicTopic(
        classic.rest, classic.cluster, classic.admin, f"{classic.path}2", partitions=partitions
    )
    count = max(partitions, 1)
    topic.publish_classic(5)
    topic.start()
    run_worker()

    assert (topic.migration["state"], topic.migration["inPlace"]["findings"]) == ("COMPLETED", [])
    last_segment = 2 * count - 1
    topic.publish(last_segment, 3)
    assert topic.consume(0, 5) == [0, 1, 2, 3, 4]
    assert topic.consume(last_segment, 3) == [0, 1, 2]


@pytest.mark.nightly
def test_topic_appears_with_its_partitions_as_parents(rest: Rest, classic: ClassicTopic) -> None:
    classic.start()
    run_worker()

    segments = rest.json(classic.mirror)["segments"]
    assert {key: (each["state"], each["parentIds"]) for key, each in segments.items()} == {
        "0": ("SEALED", []),
        "1": ("SEALED", []),
        "2": ("ACTIVE", [0, 1]),
        "3": ("ACTIVE", [0, 1]),
    }
    poll()
    assert find_problems(rest) == {}
    assert rest.error("POST", f"{classic.mirror}/migrate?preview=true") == (409, "topic_exists")


@pytest.mark.nightly
def test_own_policies_are_copied(classic: ClassicTopic) -> None:
    classic.set_namespace_retention(minutes=60)
    for policy, value in POLICIES.items():
        classic.classic("POST", f"/{policy}?messageTTL=3600", value)
    wait_until(lambda: "persistence" in str(classic.preview()["inPlace"]["kept"]), "the policies")
    before = {policy: classic.admin.get(f"persistent/{classic.path}/{policy}") for policy in POLICIES}

    classic.start()
    run_worker()
    assert {policy: classic.admin.get(f"topic/{classic.path}/{policy}") for policy in POLICIES} == before
    assert classic.migration["inPlace"]["findings"] == []


@pytest.mark.nightly
def test_global_policy_is_copied(classic: ClassicTopic) -> None:
    classic.set_own_ttl("&isGlobal=true")
    classic.start()
    run_worker()
    assert classic.admin.get(f"topic/{classic.path}/messageTTL") == 3_600


@pytest.mark.nightly
def test_each_step_is_audited_under_the_superusers_name(classic: ClassicTopic) -> None:
    classic.start()
    run_worker()

    events = AuditEvent.objects.filter(action__startswith="migration.").order_by("pk")
    assert {(event.actor, event.target) for event in events} == {("admin", f"topic://{classic.name}")}
    assert [(event.action.removeprefix("migration."), event.outcome) for event in events] == [
        ("start", "done"),
        ("prepare", "requested"),
        ("prepare", "done"),
        ("migrate", "requested"),
        ("migrate", "done"),
        ("copy_policies", "done"),
        ("complete", "done"),
    ]


@pytest.mark.nightly
def test_preview_says_what_changes_and_changes_nothing(classic: ClassicTopic) -> None:
    classic.publish_classic(5)
    classic.classic("PUT", "-billing-DLQ")
    classic.classic("POST", "/maxProducers", 7)
    wait_until(lambda: "limit of producers" in str(classic.preview()["inPlace"]["lost"]), "the policy")

    def only_reads(method: str, _path: str, call: Call) -> httpx.Response:
        assert method == "GET"
        return call()

    with network(only_reads):
        preview = classic.preview()
    assert (preview["partitions"], preview["subscriptions"]) == (2, {"billing": None})
    assert "(5 entries)" in str(preview["inPlace"]["kept"])
    assert f"{classic.path}-billing-DLQ stays classic" in str(preview["inPlace"]["applications"])


@pytest.mark.nightly
@pytest.mark.parametrize(("partitions", "advice"), [(0, "can switch"), (1, "can switch"), (2, "Stop the")])
def test_producers_may_switch_early_only_if_their_hash_cannot_matter(
    classic: ClassicTopic, partitions: int, advice: str
) -> None:
    topic = ClassicTopic(
        classic.rest, classic.cluster, classic.admin, f"{classic.path}2", partitions=partitions
    )
    changes = topic.preview()["inPlace"]["applications"]
    assert [advice in text for text in changes if "producers" in text.lower()] == [True]


@pytest.mark.nightly
def test_command_asks_and_then_follows_the_migration(command: Command, classic: ClassicTopic) -> None:
    with classic.classic_producer():
        refused = command("migrations", "start", classic.name, "--yes")
    assert (refused.status, "producer checkout" in refused.err) == (1, True)

    assert command("migrations", "start", classic.name, "--dry-run").status == 0
    assert "PREPARING" in command("migrations", "start", classic.name, "--yes", "--no-wait").out
    run_worker()
    assert "COMPLETED" in command("migrations", "watch", classic.name).out
    assert "in place" in command("migrations", "list").text


# Crashes


@pytest.mark.nightly
@pytest.mark.parametrize("step", STEPS)
def test_next_worker_finishes_after_a_crash(classic: ClassicTopic, step: str) -> None:
    classic.set_own_ttl()
    classic.publish_classic(5)
    classic.start()
    crash_after(step)

    run_worker()
    assert (classic.migration["state"], classic.migration["inPlace"]["findings"]) == ("COMPLETED", [])
    assert classic.backlogs() == {"billing": {0: 5, 1: 0, 2: 0, 3: 0}}
    assert classic.admin.get(f"topic/{classic.path}/messageTTL") == 3_600


@pytest.mark.nightly
def test_messages_survive_while_no_worker_runs(classic: ClassicTopic) -> None:
    classic.start()
    crash_after("migrate")
    classic.publish(2, 3)
    assert classic.consume(2, 3) == [0, 1, 2]


@pytest.mark.nightly
@pytest.mark.parametrize(
    "error",
    [PulsarUnavailable(problem="timed out"), PulsarRefused(request="POST", status=404, problem="gone")],
)
def test_migration_goes_on_if_pulsar_has_migrated_despite_an_error(
    classic: ClassicTopic, error: Exception
) -> None:
    def lose_answer(call: Call) -> httpx.Response:
        call()
        raise error

    classic.start()
    with network(at_migration(lose_answer)):
        run_worker()
    assert classic.migration["state"] == "COMPLETED"


@pytest.mark.nightly
def test_unanswered_request_is_repeated_and_cannot_be_cancelled(rest: Rest, classic: ClassicTopic) -> None:
    def time_out(_call: Call) -> httpx.Response:
        raise PulsarUnavailable(problem="timed out")

    classic.start()
    with network(at_migration(time_out)):
        run_worker()
    assert (classic.migration["state"], classic.migration["error"]["code"]) == (
        "MIGRATING",
        "pulsar_unavailable",
    )
    assert b"scalable_migration_failing{" in rest.call("GET", "/metrics").content
    assert rest.error("POST", f"{classic.mirror}/migration/cancel") == (409, "migration_state_conflict")

    run_worker()
    assert (classic.migration["state"], classic.migration["error"]) == ("COMPLETED", None)


def delay_request(topic: ClassicTopic) -> Call:
    """Start a migration whose request times out. The result lets that request reach Pulsar."""

    def time_out(_call: Call) -> httpx.Response:
        raise PulsarUnavailable(problem="timed out")

    topic.start()
    with network(at_migration(time_out)):
        run_worker()
    return lambda: topic.call("POST", "/migrate")


@pytest.mark.nightly
def test_pulsars_answer_during_a_slow_request_does_not_fail_the_migration(classic: ClassicTopic) -> None:
    topic = ClassicTopic(classic.rest, classic.cluster, classic.admin, f"{classic.path}2", partitions=32)
    topic.classic("DELETE", "/subscription/billing")  # Pulsar must then create the segments, which is slow.
    topic.set_own_ttl()
    answers: list[BaseException] = []

    def send_twice(method: str, path: str, call: Call) -> httpx.Response:
        if answers and path == f"scalable/{topic.path}":  # The first request outlasts every reading.
            return httpx.Response(404, json={"reason": "Scalable topic not found"})
        if not path.endswith("/migrate"):
            return call()

        with ThreadPoolExecutor() as threads:
            requests = [threads.submit(call), threads.submit(call)]
        answers.extend(error for request in requests if (error := request.exception()))
        raise answers[0]

    topic.start()
    with network(send_twice):
        run_worker()
    assert topic.migration["state"] == "MIGRATING", answers

    topic.complete()
    assert topic.admin.get(f"topic/{topic.path}/messageTTL") == 3_600


@pytest.mark.nightly
def test_failed_check_does_not_fail_a_migration_that_pulsar_then_completes(classic: ClassicTopic) -> None:
    classic.set_own_ttl()
    complete_request = delay_request(classic)
    with classic.classic_producer():
        run_worker()
    assert classic.migration["state"] == "MIGRATING"
    assert "Classic clients" in classic.migration["error"]["reason"]

    complete_request()
    run_worker()
    assert classic.migration["state"] == "COMPLETED"
    assert "Classic clients" in classic.migration["inPlace"]["findings"][0]
    assert classic.admin.get(f"topic/{classic.path}/messageTTL") == 3_600


@pytest.mark.nightly
def test_failed_check_ends_the_migration_once_no_request_can_be_open(
    classic: ClassicTopic, monkeypatch: pytest.MonkeyPatch
) -> None:
    delay_request(classic)
    with classic.classic_producer():
        run_worker()
    run_worker()
    assert (classic.migration["state"], classic.is_scalable) == ("MIGRATING", False)

    later = database_now() + timedelta(minutes=16)
    monkeypatch.setattr("scalable.services.in_place_migration.runner.database_now", lambda: later)
    run_worker()
    assert (classic.migration["state"], classic.migration["error"]["fields"]["kinds"]) == (
        "FAILED",
        ["clients"],
    )


@pytest.mark.nightly
def test_policy_that_was_set_meanwhile_stays_and_is_reported(classic: ClassicTopic) -> None:
    classic.set_own_ttl()
    classic.start()
    crash_after("migrate")
    path = f"topic/{classic.path}/messageTTL"
    classic.admin.request("POST", f"{path}?messageTTL=7200")
    wait_until(lambda: classic.admin.get(path), "the policy")

    run_worker()
    assert classic.admin.get(path) == 7_200
    assert classic.migration["inPlace"]["findings"] == ["The topic lacks its former TTL, which was 3600."]


@pytest.mark.nightly
def test_deleted_topic_ends_the_migration(classic: ClassicTopic) -> None:
    classic.start()
    crash_after("verify")
    classic.call("DELETE", "?force=true")

    run_worker()
    assert (classic.migration["state"], classic.migration["error"]["code"]) == ("FAILED", "topic_deleted")


@pytest.mark.nightly
@pytest.mark.parametrize("step", ["prepare", "migrate"])
def test_new_topic_with_the_same_name_does_not_get_the_policies(classic: ClassicTopic, step: str) -> None:
    classic.set_own_ttl()
    classic.start()
    crash_after(step)
    if classic.is_scalable:
        classic.call("DELETE", "?force=true")
    classic.classic("DELETE", "/partitions?force=true")
    classic.call("PUT", "")

    run_worker()
    assert classic.migration["state"] == "FAILED"
    assert not classic.admin.request("GET", f"topic/{classic.path}/messageTTL").content


@pytest.mark.nightly
def test_later_migration_of_the_same_name_does_not_get_the_policies(classic: ClassicTopic) -> None:
    classic.set_own_ttl()
    classic.start()
    crash_after("copy_policies")
    classic.call("DELETE", "?force=true")
    classic.classic("POST", "/createMissedPartitions")
    classic.call("POST", "/migrate")

    run_worker()
    assert classic.migration["state"] == "FAILED"
    assert not classic.admin.request("GET", f"topic/{classic.path}/messageTTL").content


@pytest.mark.nightly
@pytest.mark.timeout(400)
def test_topics_without_their_first_segments_do_not_get_the_policies(classic: ClassicTopic) -> None:
    migrated, recreated = (
        ClassicTopic(classic.rest, classic.cluster, classic.admin, f"{classic.path}{number}", partitions=0)
        for number in range(2)
    )
    for topic in (migrated, recreated):
        topic.set_own_ttl()
        topic.start()
    crash_after("migrate", workers=2)

    recreated.call("DELETE", "?force=true")
    recreated.call("PUT")
    recreated.call("POST", "/split/0")
    migrated.call("POST", "/split/1")
    recreated.wait_for_pruning(0)
    migrated.wait_for_pruning(1)

    run_worker()
    assert (migrated.migration["state"], recreated.migration["state"]) == ("COMPLETED", "FAILED")
    assert "lacks its former TTL" in migrated.migration["inPlace"]["findings"][1]
    assert [classic.admin.get(f"topic/{topic.path}/messageTTL") for topic in (migrated, recreated)] == [
        None
    ] * 2


@pytest.mark.nightly
def test_name_of_a_deleted_topic_is_free_after_following_the_hint(rest: Rest, classic: ClassicTopic) -> None:
    rest.call("POST", CLUSTER, {"allows": ["migrations", "topics"]})
    classic.start()
    run_worker()
    assert rest.call("DELETE", f"{classic.mirror}?force=true").status_code == 204

    assert "delete-partitioned-topic" in rest.call("PUT", classic.mirror).json()["hint"]
    classic.classic("DELETE", "/partitions")
    assert rest.call("PUT", classic.mirror).status_code == 204


@pytest.mark.nightly
def test_misspelled_name_leads_to_the_list(rest: Rest, classic: ClassicTopic) -> None:
    error = rest.call("POST", f"{classic.mirror}s/migrate?preview=true").json()
    assert (error["code"], "pulsar classic list" in error["hint"]) == ("source_not_found", True)


# Changes after the confirmation


@pytest.mark.nightly
def test_checks_run_again_after_the_segments_are_prepared(classic: ClassicTopic) -> None:
    classic.start()
    with network(
        after_step("prepare", lambda: classic.set_namespace_policy("subscriptionExpirationTime", 5))
    ):
        run_worker()

    assert (classic.migration["state"], classic.migration["error"]["fields"]["kinds"]) == (
        "FAILED",
        ["expiry"],
    )
    assert not classic.is_scalable


@pytest.mark.nightly
def test_new_subscription_stops_the_migration_which_can_start_again(classic: ClassicTopic) -> None:
    classic.start()
    crash_after("prepare")
    classic.classic("PUT", "/subscription/audit")
    run_worker()
    assert classic.migration["error"]["fields"]["kinds"] == ["changed"]

    classic.start()
    run_worker()
    assert classic.backlogs() == {name: {0: 0, 1: 0, 2: 0, 3: 0} for name in ("audit", "billing")}


def test_classic_client_at_the_last_moment_stops_the_migration(classic: ClassicTopic) -> None:
    def connect_first(call: Call) -> httpx.Response:
        with classic.classic_producer():
            return call()

    classic.start()
    with network(at_migration(connect_first)):
        run_worker()
    assert (classic.migration["state"], classic.is_scalable) == ("FAILED", False)
    classic.publish_classic(1)


def test_subscription_from_the_last_moment_gets_cursors_and_is_reported(classic: ClassicTopic) -> None:
    def subscribe_first(call: Call) -> httpx.Response:
        classic.classic("PUT", "/subscription/late")
        return call()

    classic.start()
    with network(at_migration(subscribe_first)):
        run_worker()
    assert classic.backlogs()["late"] == {0: 0, 1: 0, 2: 0, 3: 0}
    assert [finding.endswith(": late.") for finding in classic.migration["inPlace"]["findings"]] == [
        True,
        True,
    ]


@pytest.mark.nightly
def test_subscription_that_was_deleted_at_the_last_moment_is_reported(
    rest: Rest, classic: ClassicTopic
) -> None:
    def unsubscribe_first(call: Call) -> httpx.Response:
        classic.classic("DELETE", "/subscription/billing")
        return call()

    rest.call("POST", CLUSTER, {"allows": ["migrations", "subscriptions"]})
    classic.start()
    with network(at_migration(unsubscribe_first)):
        run_worker()
    (finding,) = classic.migration["inPlace"]["findings"]
    assert finding.endswith("delete them again: billing.")

    assert rest.call("DELETE", f"{classic.mirror}/subscriptions/billing").status_code == 204
    assert classic.backlogs() == {}


@pytest.mark.nightly
def test_partition_that_pulsar_has_left_open_is_terminated(classic: ClassicTopic) -> None:
    posted = []

    def leave_open(method: str, path: str, call: Call) -> httpx.Response:
        response = call()
        if method == "POST":
            posted.append(path)
        return httpx.Response(
            response.status_code,
            content=response.content.replace(b'"terminated":true', b'"terminated":false', 1),
        )

    classic.start()
    with network(leave_open):
        run_worker()
    assert posted[-1] == f"persistent/{classic.path}-partition-0/terminate"
    assert "had not terminated" in classic.migration["inPlace"]["findings"][0]


@pytest.mark.nightly
def test_withdrawn_allowance_stops_the_migration(rest: Rest, classic: ClassicTopic) -> None:
    classic.start()
    rest.call("POST", CLUSTER, {"allows": []})
    run_worker()
    assert (classic.migration["error"]["fields"]["kinds"], classic.is_scalable) == (["allowance"], False)


@pytest.mark.nightly
def test_cancelling_while_a_worker_prepares_keeps_the_topic_classic(
    rest: Rest, classic: ClassicTopic
) -> None:
    classic.start()
    with network(after_step("prepare", lambda: rest.call("POST", f"{classic.mirror}/migration/cancel"))):
        run_worker()
    assert (classic.migration["state"], classic.is_scalable) == ("CANCELLED", False)


@pytest.mark.nightly
def test_detaching_waits_for_a_migration_unless_forced(rest: Rest, classic: ClassicTopic) -> None:
    classic.start()
    assert rest.error("DELETE", CLUSTER) == (409, "attachment_conflict")

    assert rest.call("DELETE", f"{CLUSTER}?force=true").status_code == 202
    run_worker()
    assert (classic.migration["state"], classic.is_scalable) == ("FAILED", False)


@pytest.mark.nightly
def test_migrated_topic_cannot_be_copied(rest: Rest, classic: ClassicTopic) -> None:
    classic.start()
    run_worker()

    urls = {"PULSAR_URL": classic.cluster.service_url, "PULSAR_ADMIN_URL": classic.cluster.admin_url}
    with override_settings(**urls):
        refusal = rest.error("POST", f"{ROOT}/public/default/orders/migrate", {"source": classic.path})
    assert refusal == (412, "source_not_migratable")
