"""Every endpoint that replaces or deletes something refuses a caller who has missed a colleague's change."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import pytest
from django.db import connections, transaction

from scalable.domain.access import Permission, Subject
from scalable.domain.names import TopicName
from scalable.domain.preconditions import GUARDS, Snapshot
from scalable.domain.timelines import LostRange
from scalable.metadata.clock import database_now
from scalable.models import Schedule
from scalable.pulsar.admin import PulsarAdmin
from scalable.services import losses
from scalable.services.replication.remote import RemotePeer
from scalable.services.topics import lifecycle
from scalable.utils import log_context
from scalable.wire.preconditions import PRECONDITION_HEADER, SNAPSHOT_HEADER
from tests.integration.api.rest.test_attached_problems import Cluster
from tests.support.attached import poll
from tests.support.locks import wait_for_lock_waiters
from tests.support.rest.client import NAMESPACE, Rest, snapshot_rows
from tests.support.rest.endpoints import ENDPOINTS

pytestmark = pytest.mark.django_db(transaction=True)

ORDERS = f"{NAMESPACE}/orders"
CHANGES = "/admin/v2/configuration/changes"
CONFLICT = (409, "change_conflict")

EXCEPTIONS = {
    "It only adds something.": """
        namespace.create pulsar.attach schema.import schema.register segment.create segment.cursor.create
        silence.create subscription.create tenant.create token.issue topic.create topic.publish user.create
        webhook.allow_origin webhook.create webhook.test job.start schedule.run transaction.begin
    """,
    "It names the old value, or the exact version of what it changes.": """
        configuration.apply user.password setScalingWindow setNamespaceScalingWindow removeScalingWindow
        removeNamespaceScalingWindow operation.merge operation.rebucket operation.split
    """,
    "It ends or advances one thing, which has an id and cannot be edited.": """
        job.cancel operation.abort operation.retry segment.cursor.delete segment.delete segment.terminate
        silence.end subscription.disconnect subscription.release_key subscription.skip token.revoke
        topic.skip_corrupt_batch transaction.abort transaction.commit webhook.remove_origin
    """,
    "It acts on messages and traffic, which change without anybody's request.": """
        producer.delete replication.acknowledge_gaps schema.prune subscription.redrive subscription.retry_keys
        topic.discard_dead_letters topic.move topic.skip_lost_batches
        subscription.run_jobs subscription.cancel_jobs subscription.dead_letter_jobs
        subscription.dead_letter_key
    """,
    "Its state allows only the next step.": """
        migration.cancel migration.cut_over migration.resume migration.start replication.forget
        replication.rebind
    """,
    "Only a peer's replicator sends it.": "replication.receive exchangeProgress summarizeProgress",
    "It changes nothing.": "unloadClassicTopic",
}
"""By reason, the audit actions and operations that conflict only if their target has been recreated."""


@dataclass(frozen=True)
class Call:
    operation: str
    body: object = None
    query: str = ""


@dataclass(frozen=True)
class Race:
    """After `given`, the caller takes a snapshot, a colleague makes `theirs`, and the caller tries `ours`."""

    theirs: Call
    ours: Call
    given: tuple[Call, ...] = ()


def replace(setter: str, first: object, second: object, *others: str | Call, given: Any = ()) -> list[Race]:
    """A colleague sets `first`. The caller sets `second`, or calls one of `others`."""
    calls = [Call(setter, second), *(Call(other) if isinstance(other, str) else other for other in others)]
    return [Race(Call(setter, first), call, given) for call in calls]


def set_field(name: str, field: str) -> list[Race]:
    return replace(f"set{name}", {field: 7_200}, {field: 9_000}, f"remove{name}")


def set_pulsar_retention(name: str) -> list[Race]:
    first, second = ({"retentionTimeInMinutes": minutes, "retentionSizeInMB": -1} for minutes in (60, 90))
    return replace(f"set{name}", first, second, f"remove{name}")


def race_for_webhook(owner: str) -> list[Race]:
    given = (Call(f"create{owner}Webhook", {"url": "http://127.0.0.1:1/hook"}),)
    update = f"update{owner}Webhook"
    return [
        *replace(update, {"kinds": ["lag"]}, {"kinds": ["quota"]}, f"delete{owner}Webhook", given=given),
        *replace(f"mute{owner}Webhook", {"seconds": 600}, {"seconds": 0}, given=given),
        *replace(f"rotate{owner}WebhookSecret", None, None, given=given),
    ]


def race_for_rule(level: str) -> list[Race]:
    enable, pause, resume = (f"{verb}{level}Replication" for verb in ("enable", "pause", "resume"))
    first, second = ({"backlogQuotaBytes": size} for size in (2**30, 2**20))
    return [
        *replace(enable, first, second, f"remove{level}Replication", given=(PEER,)),
        Race(Call(pause), Call(resume), (PEER, Call(enable))),
        Race(Call(resume), Call(pause), (PEER, Call(enable), Call(pause))),
    ]


PEER = Call("setPeer", {"url": "http://127.0.0.1:1", "token": "token"})
USER = Call("createUser", {"password": "correct horse battery"})
MAPPING = {"kind": "group", "name": "developers"}
SEEK = Call("seek", query="timestamp=1")
CLEAR = Call("clearBacklog")
REPLICATE = Call("enableSubscriptionReplication")
STOP_REPLICATING = Call("disableSubscriptionReplication")
LOSS = Call("loseMessages")

RACES = [
    *(
        race
        for level in ("", "Namespace")
        for race in (
            *set_field(f"{level}Retention", "retentionSeconds"),
            *set_field(f"{level}SessionGrace", "sessionGraceSeconds"),
            *set_field(f"{level}Quota", "messageTtlSeconds"),
            *replace(f"set{level}Policy", {"maxSegments": 20}, {"minSegments": 2}, f"remove{level}Policy"),
            *replace(f"set{level}SchemaStrategy", "FORWARD", "BACKWARD"),
            *race_for_rule(level),
        )
    ),
    *set_field("TenantLimits", "topics"),
    *set_field("NamespaceLimits", "topics"),
    *set_pulsar_retention("ClassicRetention"),
    *set_pulsar_retention("PulsarRetention"),
    *replace("setDeduplication", True, False, "removeDeduplication"),
    *replace(
        "setAutoCreation", *({"allowAutoTopicCreation": on} for on in (True, False)), "removeAutoCreation"
    ),
    *replace(
        "setProperties",
        {"team": "sales"},
        {"tier": "gold"},
        Call("updateClassicProperties", {"team": "ops"}),
        Call("removeClassicProperty", query="key=team"),
        *("deleteTopic", "deleteClassicTopic", "deletePartitionedTopic"),
    ),
    *replace("setPartitions", 4, 8, given=(Call("setProperties", {"pulsar.partitions": "2"}),)),
    *replace("pauseWrites", {}, {"reason": "mine"}, Call("resumeWrites", {})),
    Race(LOSS, Call("acknowledgeLoss")),
    Race(Call("registerSchema", {"type": "STRING", "schema": ""}), Call("deleteSchemas", query="force=true")),
    *replace(
        "setSubscriptionRoles", ["shop"], ["billing"], "deleteSubscription", "deleteClassicSubscription"
    ),
    *replace("setSubscriptionExclusive", {"exclusive": True}, {"exclusive": False}),
    *replace("pauseSubscription", None, None, "resumeSubscription"),
    *(Race(CLEAR, move) for move in (SEEK, Call("undoSeek"), Call("seekSegment", query="timestamp=1"))),
    *(Race(SEEK, move, (CLEAR,)) for move in (CLEAR, Call("clearSegmentBacklog"))),
    Race(REPLICATE, STOP_REPLICATING),
    Race(STOP_REPLICATING, REPLICATE, (REPLICATE,)),
    *replace("setPeer", PEER.body, PEER.body, "deletePeer"),
    *replace("updateAttachedCluster", {"mode": "manage"}, {"mode": "observe"}, "detachCluster"),
    *replace("setAttachmentMode", {"mode": "observe"}, {"mode": None}),
    *replace("updateTenant", {"adminRoles": ["ann"]}, {"adminRoles": ["bob"]}, "deleteTenant"),
    Race(Call("createTopic"), Call("deleteNamespace", query="force=true"), (Call("deleteTopic"),)),
    *(
        race
        for scope in ("Tenant", "Namespace", "Topic", "ClassicTopic")
        for race in replace(f"grantOn{scope}", ["read"], ["admin"], f"revokeOn{scope}")
    ),
    *replace("grantOnInstallation", ["metrics"], ["metrics"], "revokeOnInstallation"),
    *replace("updateUser", {"active": False}, {"active": True}, "deleteUser", given=(USER,)),
    *replace(
        "setRoleMapping",
        MAPPING | {"role": "shop"},
        MAPPING | {"role": "billing"},
        Call("removeRoleMapping", query="kind=group&name=developers"),
    ),
    Race(Call("pauseSchedule"), Call("resumeSchedule")),
    Race(Call("resumeSchedule"), Call("pauseSchedule"), (Call("pauseSchedule"),)),
    *(race for owner in ("", "Tenant", "Namespace") for race in race_for_webhook(owner)),
]


@pytest.fixture
def ann(settings: Any) -> Rest:
    settings.SCALABLE_SUPERUSER_ROLES = [*settings.SCALABLE_SUPERUSER_ROLES, "ann"]
    return Rest("ann")


def look(rest: Rest) -> dict[str, str]:
    """Return the header of a caller who has read the present state."""
    response = rest.call("GET", "/admin/v2/tenants", Prefer="snapshot")
    return {PRECONDITION_HEADER: response[SNAPSHOT_HEADER]}


def succeed(rest: Rest, method: str, path: str, body: object = None, **headers: str) -> None:
    response = rest.call(method, path, body, **headers)
    assert response.status_code < 300, (method, path, response.content)


def test_every_writing_endpoint_has_a_race_or_a_reason() -> None:
    excepted = {name for names in EXCEPTIONS.values() for name in names.split()}
    raced = {race.ours.operation for race in RACES}
    writing = [endpoint for _, _, endpoint in ENDPOINTS.values() if endpoint.changes()]

    undecided = [
        each.operation_id for each in writing if not {each.operation_id, each.audit} & (raced | excepted)
    ]
    assert not undecided, "Declare a guard and add it to RACES, or give a reason in EXCEPTIONS."
    assert excepted <= {name for each in writing for name in (each.operation_id, each.audit)}
    assert not excepted & GUARDS.keys()


def run(rest: Rest, call: Call, tenant: str, **headers: str) -> Any:
    """Send a request for the resources of one race, whose names are those of its tenant."""
    if call is LOSS:
        name = TopicName(tenant, "default", "nothing")
        with log_context.bind(actor="ann"):
            incarnation = lifecycle.get_incarnation(name=name)
            return losses._record(Subject("ann"), name, incarnation, 0, [LostRange(0, 1, 2)])

    method, path, endpoint = ENDPOINTS[call.operation]
    if endpoint.permission is Permission.SYSTEM:
        rest = Rest("system")
    if call.operation == "setAttachmentMode":
        path = path.replace("public/default/nothing", "pulsar.anywhere.acme/shop/orders")
    for sample in ("/public", "/anyone", "/on-call", "/west"):
        path = path.replace(sample, f"/{tenant}")
    return rest.call(method, f"{path}?{call.query}", call.body, **headers)


def test_stale_request_conflicts_and_names_the_colleague(
    rest: Rest, ann: Rest, monkeypatch: pytest.MonkeyPatch, subtests: pytest.Subtests
) -> None:
    monkeypatch.setattr(RemotePeer, "identify", lambda peer: peer.name)
    monkeypatch.setattr(RemotePeer, "check_scope", lambda peer, scope: None)
    monkeypatch.setattr(PulsarAdmin, "request", Cluster(rest, monkeypatch).request)
    attach = Call("attachCluster", {"adminUrl": "http://127.0.0.1:1", "namespaces": ["acme/shop"]})
    run(rest, attach, "")
    run(rest, Call("allowWebhookOrigin", {"origin": "http://127.0.0.1:1"}), "")
    poll()
    Schedule.objects.create(name="autoscale-tick", interval_seconds=60, next_run_at=database_now())

    for number, race in enumerate(RACES):
        tenant = f"t{number}"
        given = [Call("createTenant", {}), Call("createNamespace"), Call("createTopic")]
        if "<str:subscription>" in ENDPOINTS[race.ours.operation][2].route:
            given += [Call("createSubscription"), Call("publishMessages", {"value": "order"})]

        with subtests.test(race.ours.operation):
            for call in (*given, *race.given):
                response = run(rest, call, tenant)
                assert response.status_code < 300, (call, response.content)

            seen = look(rest)
            response = run(ann, race.theirs, tenant)
            assert response is None or response.status_code < 300, response.content

            stored = snapshot_rows() if race.ours.operation.startswith("delete") else None
            refusal = run(rest, race.ours, tenant, Prefer="snapshot", **seen)
            assert refusal.status_code == 409, refusal.content
            assert "ann has changed it meanwhile" in refusal.json()["reason"]
            assert stored is None or snapshot_rows() == stored

            # These two would need more to succeed: an empty tenant, and a cluster that no other race uses.
            if race.ours.operation not in {"deleteTenant", "detachCluster"}:
                repeated = run(rest, race.ours, tenant, **{PRECONDITION_HEADER: refusal[SNAPSHOT_HEADER]})
                assert repeated.status_code < 300, repeated.content


def test_changes_to_different_fields_are_both_kept(rest: Rest, ann: Rest) -> None:
    succeed(rest, "PUT", ORDERS)
    seen = look(rest)

    succeed(ann, "POST", f"{ORDERS}/quota", {"storageBytes": 2**30})
    succeed(ann, "POST", f"{ORDERS}/pauseWrites", {"roles": ["importer"]})
    succeed(rest, "POST", f"{ORDERS}/quota", {"backlogBytes": 2**20}, **seen)
    succeed(rest, "POST", f"{ORDERS}/pauseWrites", {"roles": ["shop"]}, **seen)

    refusal = rest.call("POST", f"{ORDERS}/quota", {"storageBytes": 2**20}, Prefer="snapshot", **seen)
    assert refusal.json()["reason"] == (
        "Cannot change public/default/orders: ann has changed it meanwhile"
        " (Quota changed: Topic storage set to 1 GiB)."
    )
    informed = {PRECONDITION_HEADER: refusal[SNAPSHOT_HEADER]}
    succeed(rest, "POST", f"{ORDERS}/quota", {"storageBytes": 2**20}, **informed)


def test_repetition_of_the_stored_value_is_no_rival(rest: Rest, ann: Rest) -> None:
    succeed(rest, "PUT", ORDERS)
    succeed(ann, "POST", f"{ORDERS}/quota", {"storageBytes": 2**30})
    seen = look(rest)

    succeed(ann, "POST", f"{ORDERS}/quota", {"storageBytes": 2**30})
    succeed(rest, "POST", f"{ORDERS}/quota", {"storageBytes": 2**31}, **seen)


def test_stale_deletion_tells_only_the_subscriptions_roles_who_changed_it(rest: Rest, ann: Rest) -> None:
    billing = f"{ORDERS}/subscriptions/billing"
    succeed(rest, "PUT", ORDERS)
    for role in ("billing", "stranger"):
        succeed(rest, "POST", f"/admin/v2/namespaces/public/default/permissions/{role}", ["consume"])
    succeed(Rest("billing"), "PUT", billing)
    seen = look(rest)

    succeed(ann, "POST", f"{billing}/skip-all")
    assert Rest("stranger").error("DELETE", billing, **seen) == (403, "subscription_forbidden")
    assert Rest("billing").error("DELETE", billing, **seen) == CONFLICT


@pytest.mark.parametrize(
    ("path", "body", "stale_requests"),
    [
        (ORDERS, None, [("DELETE", ""), ("POST", "/messages"), ("PUT", "/subscriptions/audit")]),
        (
            f"{ORDERS}/subscriptions/billing",
            None,
            [("DELETE", ""), ("POST", "/pause"), ("POST", "/skip-all")],
        ),
        ("/admin/v2/users/ada", USER.body, [("DELETE", "")]),
    ],
)
def test_namesake_is_a_different_one(
    rest: Rest, ann: Rest, path: str, body: object, stale_requests: list[tuple[str, str]]
) -> None:
    succeed(rest, "PUT", ORDERS)
    rest.call("PUT", path, body)
    seen = look(rest)

    succeed(ann, "DELETE", path)
    assert rest.call("DELETE", path, **seen).status_code == 404
    succeed(ann, "PUT", path, body)

    for method, suffix in stale_requests:
        refusal = rest.call(method, path + suffix, **seen).json()
        assert refusal["reason"].endswith("ann has created it again after it was deleted.")
    succeed(rest, "DELETE", path)


@pytest.mark.parametrize("had_grant", [False, True])
def test_grant_for_a_user_that_was_deleted_meanwhile_cannot_be_overruled(rest, ann, had_grant):
    grants = "/admin/v2/namespaces/public/default/permissions"
    grant = f"{grants}/user:ada"
    succeed(rest, "PUT", "/admin/v2/users/ada", USER.body)
    if had_grant:
        succeed(rest, "POST", grant, ["lookup"])
    seen = look(rest)

    succeed(ann, "DELETE", "/admin/v2/users/ada")

    refusal = rest.call("POST", grant, ["read"], **seen).json()
    assert refusal["reason"].endswith("ann has deleted the user meanwhile.")
    assert refusal["fields"]["gone"] is True
    assert "user:ada" not in rest.json(grants)


def test_user_is_not_taken_for_a_namespace_of_the_tenant_users(rest, ann):
    topic = "/admin/v2/scalable/users/ada/orders"
    succeed(rest, "PUT", "/admin/v2/tenants/users", {})
    succeed(rest, "PUT", "/admin/v2/namespaces/users/ada")
    succeed(rest, "PUT", topic)
    succeed(rest, "PUT", "/admin/v2/users/ada", USER.body)
    seen = look(rest)

    succeed(ann, "DELETE", "/admin/v2/users/ada")
    succeed(ann, "PUT", f"{topic}/subscriptions/billing")
    assert rest.error("DELETE", f"{topic}?force=true", **seen) == CONFLICT

    succeed(ann, "PUT", "/admin/v2/users/ada", USER.body)
    succeed(rest, "PUT", f"{topic}/subscriptions/audit", **seen)


def test_deletion_can_name_the_incarnation(rest: Rest) -> None:
    succeed(rest, "PUT", ORDERS)
    incarnation = rest.json(ORDERS)["incarnation"]
    succeed(rest, "DELETE", f"{ORDERS}?incarnation={incarnation}")

    succeed(rest, "PUT", ORDERS)
    assert rest.error("DELETE", f"{ORDERS}?incarnation={incarnation}") == CONFLICT


def test_change_that_commits_after_the_snapshot_conflicts_although_it_began_before(rest: Rest) -> None:
    name = TopicName("public", "default", "orders")
    succeed(rest, "PUT", ORDERS)

    with ThreadPoolExecutor(1) as pool, transaction.atomic():
        lifecycle.set_properties(name=name, properties={"team": "sales"})
        lifecycle.get_topic(name=name)  # This sends the deferred audit event.

        pool.submit(succeed, rest, "PUT", "/admin/v2/tenants/later", {}).result()
        seen = pool.submit(look, rest).result()
        outcome = pool.submit(rest.error, "PUT", f"{ORDERS}/properties", {"tier": "gold"}, **seen)
        pool.submit(connections.close_all)
        wait_for_lock_waiters(has_ended=outcome.done)

    assert outcome.result() == CONFLICT
    assert rest.json(f"{ORDERS}/properties") == {"team": "sales"}


def test_snapshot_that_cannot_be_checked_is_refused(rest: Rest) -> None:
    succeed(rest, "PUT", ORDERS)
    present = Snapshot.parse(look(rest)[PRECONDITION_HEADER])

    for unknown in (present._replace(taken_at_seconds=1), present._replace(next_id=2**50)):
        assert rest.error("DELETE", ORDERS, **{PRECONDITION_HEADER: str(unknown)}) == CONFLICT
    for malformed in ("", "*", '"7"', "1.2." + "f" * 40):
        assert rest.error("DELETE", ORDERS, **{PRECONDITION_HEADER: malformed}) == (400, "invalid_parameter")


@pytest.mark.parametrize(
    ("setting", "shown", "theirs", "ours", "rival"),
    [
        ("autoScalePolicy", {"enabled": False}, {"maxSegments": 20}, {"minSegments": 2}, {"maxSegments": 30}),
        ("properties", {"tier": "gold"}, {"team": "sales"}, {"owner": "bob"}, {"team": "ops"}),
    ],
)
def test_list_of_changes_keeps_a_colleagues_other_fields(
    rest: Rest, ann: Rest, setting: str, shown: Any, theirs: Any, ours: Any, rival: Any
) -> None:
    def edit(old: object, new: object) -> object:
        return {"changes": [{"target": "public/default/orders", "setting": setting, "old": old, "new": new}]}

    succeed(rest, "PUT", ORDERS)
    succeed(rest, "POST", CHANGES, edit(None, shown))

    succeed(ann, "POST", CHANGES, edit(shown, shown | theirs))
    succeed(rest, "POST", CHANGES, edit(shown, ours))
    assert rest.json(f"{ORDERS}/{setting}") == theirs | ours

    refusal = rest.call("POST", CHANGES, edit(shown, shown | rival))
    assert (refusal.status_code, refusal.json()["fields"]["by"]) == (409, "ann")
    (outcome,) = rest.call("POST", f"{CHANGES}?preview=true", edit(shown, shown | rival)).json()["changes"]
    assert (outcome["status"], outcome["changedBy"]) == ("conflict", "ann")


def test_stale_removal_of_a_window_says_that_it_was_edited(rest: Rest, ann: Rest) -> None:
    window = {"name": "am", "cron": "0 8 * * *", "durationSeconds": 600, "minSegments": 4}
    succeed(rest, "PUT", ORDERS)
    succeed(rest, "POST", f"{ORDERS}/scalingWindows", window)
    seen = look(rest)
    (shown,) = rest.json("/admin/v2/scalable-windows")["windows"]

    succeed(ann, "POST", f"{ORDERS}/scalingWindows", window | {"minSegments": 8})
    refusal = rest.call("DELETE", f"{ORDERS}/scalingWindows/{shown['id']}", **seen)
    assert refusal.json()["reason"].endswith("ann has edited it meanwhile.")
    succeed(rest, "POST", f"{ORDERS}/scalingWindows", window | {"name": "pm", "cron": "0 18 * * *"}, **seen)


def test_shorter_mute_keeps_the_longer_one(rest: Rest, ann: Rest) -> None:
    def read_end_ms() -> int:
        return int(rest.json("/admin/v2/webhooks")["webhooks"][0]["mutedUntilMs"])

    succeed(rest, "PUT", "/admin/v2/webhooks/on-call", {"url": "http://127.0.0.1:1/hook"})
    succeed(ann, "PUT", "/admin/v2/webhooks/on-call/mute", {"seconds": 86_400})
    end_ms = read_end_ms()

    succeed(rest, "PUT", "/admin/v2/webhooks/on-call/mute", {"seconds": 600})
    assert read_end_ms() == end_ms
    succeed(rest, "PUT", "/admin/v2/webhooks/on-call/mute?keepLonger=false", {"seconds": 600})
    assert read_end_ms() < end_ms
