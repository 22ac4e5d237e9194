"""Each form meets bad values, a second use, and a tab that has missed both changes."""

from dataclasses import replace
from functools import partial

import pytest
from playwright.async_api import expect

from scalable.domain.names import TopicName
from scalable.domain.replication import GapCause
from scalable.metadata import topics
from scalable.metadata.replication.links import record_gap
from scalable.models import ReplicationSource
from scalable.services.controller.sessions import heartbeat_node
from scalable.services.stats.collector import collect_stats
from tests.support.client.corrupt_batches import corrupt_batch
from tests.support.console import PASSWORD
from tests.support.fixed_answers import answering
from tests.support.form_trials import Attempt, Form
from tests.support.leaders import register_node
from tests.support.problems import Runs, finding
from tests.support.reports import pretend_load_history
from tests.support.rest.changes import rate_limit
from tests.support.services.consumer_group import Group
from tests.support.services.pending import block_keys
from tests.support.services.replication import add_link
from tests.support.ws.peers import run_sync

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.timeout(900)]

ROOT = "scalable/public/default"
ORDERS, CARTS = f"{ROOT}/orders", f"{ROOT}/carts"
BILLING = f"{ORDERS}/subscriptions/billing"
ORDERS_PAGE, CARTS_PAGE = "/topics/public/default/orders", "/topics/public/default/carts"
BILLING_PAGE = f"{ORDERS_PAGE}/subscriptions?subscription=billing"
MAIL_PAGE = f"{ORDERS_PAGE}/subscriptions?subscription=mail"
NAMESPACE_PAGE = "/namespaces/public/default"
LONG = "x" * 300
EXISTS, GONE, CHANGED = Attempt("already"), Attempt("deleted it already"), "has (changed|edited|removed)"
STALE = Attempt(CHANGED)


@pytest.fixture(autouse=True)
def shop(console):
    for path in (ORDERS, CARTS, BILLING, f"{ORDERS}/subscriptions/mail"):
        console.call("PUT", path)
    console.call("POST", f"{ORDERS}/messages", [{"value": "old"}] * 20)


def backlog(count):
    return f"{BILLING}#msgBacklog", f"^{count}$"


def on_rows(page, rows, *buttons, late, **options):
    """A form that the first row offers only once, so that the second attempt takes the other row."""
    first, second = ([f"{row} > {button}" for button in buttons] for row in rows)
    return Form(page, first, again=Attempt(opens=second), late=late, **options)


async def test_tenants_and_namespaces(trials):
    call, acme = trials.console.call, "/tenants?tenant=acme"
    document = "version: 1\nnamespace: public/default\nsettings:\n  retention: {}\n".format
    for path in ("tenants/beta", "namespaces/beta/shop", "namespaces/public/stage"):
        call("PUT", path)

    await trials.run(
        Form(
            "/tenants",
            ["Create tenant"],
            {"tenant": "acme "},
            ("tenants", '"acme"'),
            bad=[({"tenant": "  "}, "Enter a value.")],
            again=EXISTS,
            late=EXISTS,
            navigates=True,
        ),
        Form(
            acme,
            ["Create namespace"],
            {"namespace": "shop"},
            ("namespaces/acme", "acme/shop"),
            bad=[({"namespace": "a/b"}, "")],
            again=EXISTS,
            late=EXISTS,
        ),
        Form(
            acme,
            ["Edit admin roles"],
            {"adminRoles": "ops"},
            ("tenants/acme", r'\["dev","ops"\]'),
            bad=[({"adminRoles": f"ops, {LONG}"}, "at most 255 characters")],
            again=Attempt(values={"adminRoles": "dev, ops"}),
            late=Attempt(CHANGED, {"adminRoles": "audit"}),
        ),
        Form(
            acme,
            ["css=#limits summary", "Edit limit: Topics"],
            {"value": "50"},
            ("tenants/acme/limits", '"topics":{[^}]*"limit":60'),
            bad=[({"value": "many"}, "whole number")],
            again=Attempt(values={"value": "60"}, opens=["Edit limit: Topics"]),
            late=Attempt(CHANGED, {"value": "70"}),
        ),
        Form(
            NAMESPACE_PAGE,
            ["Edit Retention"],
            {"retentionSeconds": "3 d"},
            ("namespaces/public/default/settings", "4 days"),
            bad=[({"retentionSeconds": "6M"}, "minutes or months")],
            again=Attempt(values={"retentionSeconds": "4 d"}),
            late=Attempt(CHANGED, {"retentionSeconds": "5 d"}),
        ),
        Form(
            NAMESPACE_PAGE,
            ["Apply file"],
            {"file": document("9 days")},
            ("namespaces/public/default/settings", "12 days"),
            bad=[({"file": "version: 7"}, "")],
            again=Attempt(values={"file": document("12 days")}),
            late=Attempt(CHANGED, {"file": document("8 days")}),
        ),
        Form(NAMESPACE_PAGE, ["Restore…"], result=("namespaces/public/default/settings", "9 days")),
        Form(
            "/namespaces/public/stage",
            ["Compare"],
            {"source": "public/default"},
            bad=[({"source": "public/nope"}, "does not exist")],
        ),
        Form(NAMESPACE_PAGE, ["Export"]),
        Form(
            "/namespaces/acme/shop",
            ["Delete namespace"],
            result=("namespaces/acme", r"^\[\]"),
            again=Attempt(page="/namespaces/beta/shop"),
            late=GONE,
            navigates=True,
        ),
        Form(
            acme,
            ["Delete tenant"],
            result=("tenants/acme", "404"),
            again=Attempt(page="/tenants?tenant=beta"),
            late=GONE,
            navigates=True,
        ),
    )


async def test_access(trials):
    call, grants = trials.console.call, "namespaces/public/default/permissions"
    tokens, mappings = "/access?tab=tokens", "/access?tab=mappings"
    call("PUT", "users/carl", {"password": PASSWORD})
    call("PUT", "roleMappings", {"kind": "group", "name": "testers", "role": "app"})
    call("POST", f"{grants}/reporting", ["read"])
    for role in ("first-app", "second-app"):
        call("POST", "tokens", {"role": role})

    def passwords(current, new):
        return {"currentPassword": current, "newPassword": new, "repeated": new}

    await trials.run(
        Form(
            "/access",
            ["Add user"],
            {"username": "bob", "password": PASSWORD},
            ("users", "user:bob"),
            bad=[({"password": "short"}, "too short"), ({"username": "b b"}, "letters")],
            again=EXISTS,
            late=EXISTS,
        ),
        Form(
            "/access",
            ["user:bob > Manage", "Set password"],
            {"password": f"{PASSWORD}!"},
            bad=[({"password": "short"}, "too short")],
            late=STALE,
        ),
        Form(
            "/access",
            ["user:bob > Manage", "Change status"],
            {"active": False},
            ("users?search=bob", '(?=.*"active":true)(?=.*"superuser":true)'),
            again=Attempt(values={"active": True}),
            late=Attempt(values={"active": True, "superuser": True}),
        ),
        on_rows(
            "/access",
            ["user:bob", "user:carl"],
            "Manage",
            "Delete user",
            late=GONE,
            result=("users", "^(?!.*(bob|carl))"),
        ),
        Form(
            NAMESPACE_PAGE,
            ["Add grant"],
            {"role": "app", "[value=read]": True},
            (grants, r'"app":\["read"\]'),
            bad=[({"role": "*"}, "no wildcard")],
            again=EXISTS,
            late=Attempt("already", {"[value=admin]": True}),
        ),
        Form(
            NAMESPACE_PAGE,
            ["app > Edit"],
            {"[value=produce]": True},
            (grants, r'"app":\["produce"\]'),
            again=Attempt(values={"[value=read]": False}),
            late=Attempt(CHANGED, {"[value=consume]": True}),
        ),
        on_rows(NAMESPACE_PAGE, ["app", "reporting"], "Revoke", late=Attempt(), result=(grants, "^{}")),
        on_rows(tokens, ["first-app", "second-app"], "Replace", late=Attempt()),
        Form(
            tokens,
            ["Create token"],
            {"role": "app"},
            ("tokens?search=app", '"total":8'),
            bad=[({"ttlSeconds": "0 s"}, "Enter at least 0.001 s.")],
        ),
        on_rows(
            tokens,
            ["first-app", "second-app"],
            "Revoke",
            late=Attempt(),
            result=("tokens?status=revoked", '"total":2'),
        ),
        Form(
            mappings,
            ["Add mapping"],
            {"name": "devs", "role": "app"},
            ("roleMappings", '"devs","role":"app"'),
            bad=[({"name": "testers"}, "testers already maps to app")],
            again=EXISTS,
            late=Attempt("already", {"role": "other"}),
        ),
        Form(
            mappings,
            ["devs > Manage", "Change role"],
            {"role": "one"},
            ("roleMappings", '"devs","role":"two"'),
            bad=[({"role": LONG}, "255")],
            again=Attempt(values={"role": "two"}),
            late=Attempt(CHANGED, {"role": "late"}),
        ),
        Form(
            mappings,
            ["devs > Manage", "Remove mapping"],
            result=("roleMappings", r'"mappings":\[\]'),
            again=Attempt(opens=["testers > Manage", "Remove mapping"]),
            late=Attempt("has changed it", {"role": "late"}, ["devs > Manage", "Change role"]),
        ),
        Form(
            "/access",
            ["Change password"],
            passwords(PASSWORD, f"{PASSWORD} 2"),
            bad=[({"currentPassword": "wrong"}, "password"), ({"repeated": "other"}, "differ")],
            again=Attempt(values=passwords(f"{PASSWORD} 2", f"{PASSWORD} 3")),
            late=Attempt("refused.*password"),
            navigates=True,
        ),
    )


async def test_topics(trials):
    settings, schema = f"{ORDERS_PAGE}/settings", f"{CARTS_PAGE}/schema"
    windows, window = "/scaling?view=windows", {"scope": "public/default", "name": "am", "kind": "recurring"}
    listed = "namespaces/public/default/scalableTopicAutoScalePolicy"
    record = '{{"type": "record", "name": "Cart", "fields": [{}]}}'.format

    def field(name):
        return f'{{"name": "{name}", "type": "int", "default": 0}}'

    await trials.run(
        Form(
            "/topics",
            ["Create topic"],
            {"topic": "views "},
            (f"{ROOT}/views", '"epoch"'),
            bad=[
                ({"topic": "topic://public/default/orders"}, "already exists"),
                ({"numInitialSegments": "9999"}, "would need 9999"),
            ],
            again=EXISTS,
            late=EXISTS,
            navigates=True,
        ),
        Form(
            settings,
            ["Edit Message TTL"],
            {"messageTtlSeconds": "3 d"},
            (f"{ORDERS}/settings", "4 days"),
            bad=[({"messageTtlSeconds": "1,5 h"}, "such as")],
            again=Attempt(values={"messageTtlSeconds": "4 d"}),
            late=Attempt(CHANGED, {"messageTtlSeconds": "5 d"}),
        ),
        Form(
            settings,
            ["Edit properties"],
            {"properties": "team=a"},
            (f"{ORDERS}/properties", '^{"team":"b"}'),
            bad=[({"properties": "team"}, "")],
            again=Attempt(values={"properties": "team=b"}),
            late=Attempt(CHANGED, {"properties": "team=c"}),
        ),
        Form(
            schema,
            ["Register a schema"],
            {"type": "AVRO", "schema": record(field("a"))},
            ("schemas/public/default/carts/schema", '"version":1'),
            bad=[({"schema": "{"}, "")],
            again=Attempt(
                values={"schema": record(f"{field('a')}, {field('b')}")}, opens=["Check a new version"]
            ),
            late=Attempt("refused.*compatible", {"schema": record('{"name": "c", "type": "int"}')}),
        ),
        Form(
            schema,
            ["Change strategy"],
            {"strategy": "FORWARD"},
            (f"{CARTS}/settings", '"own":"BACKWARD"'),
            again=Attempt(values={"strategy": "BACKWARD"}),
            late=Attempt(CHANGED, {"strategy": "FULL_TRANSITIVE"}),
        ),
        Form(
            windows,
            ["Add window…"],
            window,
            (listed, '"am"'),
            bad=[
                ({"durationSeconds": "60 d"}, "Enter at most 31 d."),
                ({"cron": "0 25 * * *"}, "bad hour"),
                ({"timeZone": "Mars"}, "is not an IANA name"),
            ],
            again=Attempt(values={"name": "pm"}),
            late=Attempt("already", {"minSegments": "8"}),
        ),
        Form(
            windows,
            ["Edit am"],
            {"minSegments": "5"},
            (listed, '"minSegments":6'),
            bad=[({"name": "pm"}, "already")],
            again=Attempt(values={"minSegments": "6"}),
            late=Attempt(CHANGED),
        ),
        Form(
            windows,
            ["Remove am"],
            result=(listed, '^(?!.*"[ap]m")'),
            again=Attempt(opens=["Remove pm"]),
            late=Attempt(CHANGED),
        ),
        Form(
            settings,
            ["Delete topic"],
            result=(ORDERS, "404"),
            again=Attempt(page=f"{CARTS_PAGE}/settings"),
            navigates=True,
        ),
    )


async def test_subscriptions(trials):
    call, threshold = trials.console.call, "css=#lag-threshold button"

    await trials.run(
        Form(
            BILLING_PAGE,
            ["Create subscription"],
            {"name": "audit "},
            (f"{ORDERS}/subscriptions/audit", "STREAM"),
            bad=[({"name": "billing "}, "already exists")],
            again=EXISTS,
            late=Attempt("already", {"type": "QUEUE"}),
        ),
        Form(
            BILLING_PAGE,
            ["More", "Skip…"],
            {"message": "", "count": "2"},
            backlog(14),
            bad=[({"count": "0"}, "1")],
        ),
        Form(BILLING_PAGE, ["More", "Skip…"], result=backlog(12), late=Attempt("left the backlog")),
        Form(BILLING_PAGE, ["Undo…"], result=backlog(16), late=Attempt("Cannot undo")),
        Form(BILLING_PAGE, ["More", "Clear backlog…"], result=backlog(0), late=STALE),
        Form(
            BILLING_PAGE,
            ["Reset…"],
            result=backlog(20),
            bad=[({"start": "time", "timestamp": "2100-01-01T00:00"}, "in the future")],
            late=STALE,
        ),
        Form(
            BILLING_PAGE,
            ["Pause…"],
            {"end": "240"},
            (BILLING, '"untilMs":null'),
            bad=[({"end": "time", "untilMs": "2020-01-01T00:00"}, "future")],
            again=Attempt(values={"end": "resume"}, opens=["Change end…"]),
            late=Attempt(CHANGED, {"end": "15"}),
        ),
        Form(
            BILLING_PAGE,
            ["Resume…"],
            result=(BILLING, '^(?!.*"untilMs")'),
            again=Attempt(page=MAIL_PAGE),
            late=Attempt(CHANGED, {"end": "15"}, ["Set an end…"]),
            prepare=partial(call, "POST", f"{ORDERS}/subscriptions/mail/pause"),
        ),
        Form(
            BILLING_PAGE,
            ["More", "Roles…"],
            {"roles": "one"},
            (BILLING, r'"roles":\["two"\]'),
            bad=[({"roles": LONG}, "is not a valid name")],
            again=Attempt(values={"roles": "two"}),
            late=Attempt(CHANGED, {"roles": "late"}),
        ),
        Form(
            BILLING_PAGE,
            ["More", "Make exclusive…"],
            result=(BILLING, '"exclusive":false'),
            again=Attempt(opens=["More", "Share segments…"]),
            late=STALE,
        ),
        Form(
            BILLING_PAGE,
            ["More", "Replication…"],
            {"enabled": True},
            (BILLING, '"replicated":true'),
            again=Attempt("no changes"),
        ),
        Form(
            BILLING_PAGE,
            [threshold],
            {"lagSeconds": "5 min"},
            (f"{BILLING}/settings", "6 min"),
            bad=[({"lagSeconds": "soon"}, "")],
            again=Attempt(values={"lagSeconds": "6 min"}),
            late=Attempt(CHANGED, {"lagSeconds": "7 min"}),
        ),
        Form(
            BILLING_PAGE,
            ["More", "Delete…"],
            result=(BILLING, "404"),
            again=Attempt(page=MAIL_PAGE),
            late=GONE,
        ),
    )


async def test_messages_and_dead_letters(trials):
    call, messages = trials.console.call, f"{CARTS_PAGE}/messages"
    dead, letters = f"{ORDERS}-billing-DLQ", f"{ORDERS_PAGE}-billing-DLQ/messages"
    origin = {"original-topic": "topic://public/default/orders", "original-subscription": "billing"}
    reasons = ["Alpha", "Beta", "Gamma", "Delta", *["Other"] * 8]
    call("PUT", dead)
    call(
        "POST",
        f"{dead}/messages",
        [{"value": "v", "properties": origin | {"failure-reason": r}} for r in reasons],
    )

    await trials.run(
        Form(
            messages,
            ["Produce message"],
            {"value": "once"},
            (f"{CARTS}/messages", '^(?!.*"offset":3).*"offset":2'),
            bad=[({"type": "binary", "value": "?"}, "Expected Base64")],
        ),
        Form(
            f"{messages}?message=0:0",
            ["Edit and resend"],
            {"value": "edited"},
            (f"{CARTS}/messages", '"offset":5'),
            bad=[({"properties": "{"}, "")],
            again=Attempt(page=f"{messages}?message=0:0"),
        ),
        Form(messages, ["Download results"], bad=[({"limit": "0"}, "1")]),
        on_rows(
            letters,
            ["Alpha", "Beta"],
            "Redrive…",
            late=Attempt("Redrove 0"),
            result=backlog(22),
            bad=[({"target": "nope"}, "does not exist")],
        ),
        on_rows(letters, ["Gamma", "Delta"], "Discard…", late=Attempt("Discarded 0")),
        Form(
            letters,
            ["Select 0:4", "Redrive selected"],
            result=backlog(23),
            bad=[({"subscription": "nope"}, "does not exist")],
            again=Attempt("Skipped 1"),
            late=Attempt("Skipped 1"),
        ),
        Form(
            letters,
            ["Select 0:5", "Discard selected"],
            again=Attempt("Discarded 0"),
            late=Attempt("Discarded 0"),
        ),
        Form(
            letters,
            ["Repair", "Redrive dead letters"],
            {"count": "1"},
            backlog(26),
            bad=[({"count": "0"}, "1")],
        ),
        Form(
            letters,
            ["Repair", "Discard dead letters"],
            late=Attempt("Discarded 0"),
            again=Attempt("Redrove 0", opens=["Repair", "Redrive dead letters"]),
        ),
    )


async def test_layout_changes(working, trials):
    table = f"{ORDERS_PAGE}?view=table"

    def change(verb, segment_id):
        return [f"Change segment {segment_id}", f"{verb} segment {segment_id}"]

    await trials.run(
        Form(
            table,
            change("Split", 0),
            result=(ORDERS, '"epoch":2,'),
            bad=[({"method": "boundaries", "boundaries": "xyz"}, "is not a hash")],
            again=Attempt(opens=change("Split", 1)),
            late=Attempt("done: Segment"),
        ),
        Form(
            table,
            change("Merge", 3),
            result=(ORDERS, '"epoch":4,'),
            again=Attempt(opens=change("Merge", 5)),
            late=Attempt("done: Segment"),
        ),
        Form(
            table,
            change("Rebucket", 6),
            {"bucketCount": "7"},
            (ORDERS, '"epoch":6,'),
            bad=[({"bucketCount": "99999"}, "")],
            again=Attempt(values={"bucketCount": "5"}, opens=change("Rebucket", 7)),
            late=Attempt("done: Segment"),
        ),
    )


async def test_bulk_actions(trials):
    page, all_rows = "/applications?view=subscriptions", "Select all on this page"
    await run_sync(collect_stats)

    await trials.run(
        Form(
            "/topics",
            [all_rows, "Set properties…"],
            {"properties": "team=a"},
            (f"{CARTS}/properties", '"b"'),
            bad=[({"properties": "team"}, "")],
            again=Attempt(values={"properties": "team=b"}),
            late=Attempt(CHANGED, {"properties": "team=c"}),
        ),
        Form(
            "/topics",
            [all_rows, "Set retention…"],
            {"retention": "3 d"},
            (f"{CARTS}/settings", "4 days"),
            bad=[({"retention": "6M"}, "minutes or months")],
            again=Attempt(values={"retention": "4 d"}),
            late=Attempt(CHANGED, {"retention": "5 d"}),
        ),
        Form(
            "/topics",
            [all_rows, "Change setting…"],
            {"declaration": "messageTtl", "messageTtlSeconds": "8 d"},
            (f"{CARTS}/settings", "9 days"),
            bad=[({"messageTtlSeconds": "1,5 h"}, "such as")],
            again=Attempt(values={"messageTtlSeconds": "9 d"}),
            late=Attempt(CHANGED, {"messageTtlSeconds": "7 d"}),
        ),
        Form(
            page,
            [all_rows, "Pause…"],
            {"end": "resume"},
            (BILLING, '"untilMs":null'),
            late=Attempt(CHANGED, {"end": "15"}),
        ),
        Form(page, [all_rows, "Resume…"], result=(BILLING, '^(?!.*"untilMs")')),
        Form(page, [all_rows, "Clear backlog…"], result=backlog(0), late=STALE),
        Form(
            page,
            [all_rows, "Undo…"],
            result=backlog(20),
            bad=[({"minutes": "0"}, "1")],
            late=Attempt("Cannot undo"),
        ),
        Form("/topics", [all_rows, "Clear backlogs…"], result=backlog(0), late=STALE),
        Form(
            page,
            [all_rows, "Reset…"],
            {"start": "earliest"},
            backlog(20),
            bad=[({"start": "time", "timestamp": "2100-01-01T00:00"}, "in the future")],
            late=STALE,
        ),
        Form(
            page,
            ["css=[aria-label^='Select billing']", "Delete…"],
            result=(BILLING, "404"),
            again=Attempt(opens=[all_rows, "Delete…"]),
        ),
        Form(
            "/topics",
            ["Select public/default/carts", "Clone…"],
            result=(f"{CARTS}-copy/properties", '"b"'),
            bad=[({"suffix": "a/b"}, "")],
            again=EXISTS,
        ),
        Form(
            "/topics",
            ["Select public/default/carts", "Delete…"],
            result=(CARTS, "404"),
            again=Attempt(opens=["Select public/default/orders", "Delete…"]),
        ),
    )


async def test_replication(trials):
    page, rules = "/replication", "scalable-replication"

    def replicate():
        for name in ("orders", "carts"):
            topic = topics.read(TopicName.resolve(name))
            record_gap(add_link(topic), GapCause.DROPPED, messages=4, detail="The backlog was full.")
            ReplicationSource.objects.create(topic_id=topic.incarnation, lineage_id="east")

    def on_rules(action, **options):
        first, second = ([f"css=#rules tr:has-text('{name}') button", action] for name in ("orders", "carts"))
        return Form(page, first, again=Attempt(opens=second), **options)

    await run_sync(replicate)
    await trials.run(
        on_rows(
            page,
            ["default/orders", "default/carts"],
            "Forget…",
            late=Attempt(),
            result=("scalable-failover", r'"topics":\[\]'),
        ),
        Form(
            page,
            ["css=#rules tr:has-text('orders') button", "Edit rule"],
            {"backlogQuotaBytes": "2 GiB"},
            (rules, str(3 * 2**30)),
            bad=[({"backlogQuotaBytes": "10 Mb"}, "")],
            again=Attempt(values={"backlogQuotaBytes": "3 GiB"}),
            late=Attempt(CHANGED, {"backlogQuotaBytes": "4 GiB"}),
        ),
        on_rules("Pause", late=STALE, result=(rules, '^(?!.*"paused":false)')),
        on_rules("Resume", late=STALE, result=(rules, '^(?!.*"paused":true)')),
        on_rules("Acknowledge gaps", result=(rules, "^(?!.*dropped)")),
        on_rules(
            "Remove rule", values={"force": True}, late=Attempt("refused"), result=(rules, r'"rules":\[\]')
        ),
        on_rows(
            page,
            ["west", "north"],
            "Manage",
            "Delete peer",
            values={"force": True},
            late=GONE,
            result=("peers", r'"peers":\[\]'),
            prepare=lambda: add_link(topics.read(TopicName.resolve("carts")), "north"),
        ),
    )


async def test_problems_webhooks_and_jobs(trials, closed_url, monkeypatch):
    call, hooks, jobs = trials.console.call, "/notifications", "/cluster?view=jobs"
    edit, replay = ["on-call > More", "Edit…"], {"kind": "policy_replay"}
    lags = [("public/default/orders", "billing"), ("public/default/carts", "mail")]
    call("PUT", "webhooks/spare", {"url": closed_url})
    await run_sync(lambda: Runs(monkeypatch).find(*(finding(path, subject=name) for path, name in lags)))
    await run_sync(pretend_load_history)

    await trials.run(
        on_rows(
            "/problems",
            ["billing", "mail"],
            "Silence…",
            values={"note": "Retired"},
            late=Attempt(),
            bad=[({"note": " "}, "Enter a value.")],
            result=("scalable-problems/silences", "billing"),
        ),
        on_rows(
            "/problems",
            ["Lag of billing", "Lag of mail"],
            "End…",
            late=Attempt(),
            result=("scalable-problems/silences", "^(?!.*mail)"),
        ),
        Form(
            hooks,
            ["Add webhook"],
            {"name": "on-call", "url": closed_url},
            ("webhooks", "on-call"),
            bad=[({"url": "ftp://x"}, "http")],
            again=Attempt("in use"),
            late=Attempt("in use"),
        ),
        Form(
            hooks,
            edit,
            {"scope": "public"},
            ("webhooks", '(?=.*"public/default")(?=.*"lag")'),
            bad=[({"scope": "nope"}, "does not exist")],
            again=Attempt(values={"scope": "public/default"}),
            late=Attempt(values={"scope": "", "[value=lag]": True}),
        ),
        on_rows(
            hooks,
            ["on-call", "spare"],
            "Mute…",
            bad=[({"seconds": "999 d"}, "Enter at most"), ({"seconds": "0 s"}, "at least 1 s")],
            late=STALE,
            result=("webhooks", '^(?!.*"mutedUntilMs":null)'),
        ),
        Form(hooks, ["on-call > More", "Replace secret…"], late=STALE),
        Form(
            hooks,
            ["Allow origin…"],
            {"origin": "https://one.example"},
            ("webhook-origins", "one.example.*two.example"),
            bad=[({"origin": "one"}, "")],
            again=Attempt(values={"origin": "https://two.example"}),
        ),
        on_rows(
            hooks,
            ["one.example", "two.example"],
            "Remove…",
            late=GONE,
            result=("webhook-origins", r'"origins":\[\]'),
        ),
        on_rows(
            hooks, ["on-call", "spare"], "More", "Delete…", late=GONE, result=("webhooks", r'"webhooks":\[\]')
        ),
        Form(
            jobs,
            ["Start Spark job…"],
            replay,
            ("jobs", "policy_replay"),
            bad=[
                ({"lastDay": "2020-01-02"}, "must not be before"),
                ({"capacity": "1e15"}, "at most 1,000,000,000,000"),
                ({"policies": '{"nope": 1}'}, "Unknown field 'nope'."),
            ],
            again=Attempt(values={"kind": "compact"}),
            late=Attempt("refused"),
        ),
        on_rows(
            jobs,
            ["Policy replay", "History compaction"],
            "Stop…",
            late=Attempt("refused"),
            result=("jobs", "^(?!.*QUEUED)"),
        ),
    )


async def test_peers(trials, closed_url):
    body = b'{"lineageId": "west", "superuser": true, "grants": []}'
    headers = {"Content-Type": "application/json"}

    with answering(200, headers, body) as url, answering(200, headers, body) as moved_url:
        await trials.run(
            Form(
                "/replication",
                ["Add peer"],
                {"name": "west", "token": "secret", "url": url},
                ("peers", url),
                bad=[({"url": closed_url}, "west")],
                again=EXISTS,
                late=EXISTS,
            ),
            Form(
                "/replication",
                ["west > Manage", "Edit peer"],
                {"token": "new", "url": moved_url},
                ("peers", moved_url),
                bad=[({"url": "west"}, "")],
                late=Attempt(CHANGED, {"url": url}),
            ),
            Form(
                "/replication",
                ["Enable replication"],
                {"scope": "public/default"},
                ("scalable-replication", '"scope":"public/default"'),
                bad=[({"scope": "public/nope"}, "does not exist")],
                again=EXISTS,
                late=EXISTS,
            ),
        )


async def test_fixes_of_problems(trials, monkeypatch):
    policy, unfold = f"{ORDERS}/autoScalePolicy", "css=#diagnosis summary"

    def fix(button, cause, *, kind="lag", details=None, again=None, **options):
        problem = {"kind": kind, "details": {"cause": cause, **(details or {})}}
        second = Attempt(opens=[button]) if again is None else replace(again, opens=[button])

        def diagnose():
            Runs(monkeypatch).find(finding("public/default/orders", **problem))

        return Form(ORDERS_PAGE, [unfold, button], again=second, prepare=diagnose, **options)

    await trials.run(
        fix("Retry all now…", "failing_keys"),
        fix(
            "Skip message…",
            "failing_message",
            details={"segmentId": 0, "offset": 3},
            result=backlog(19),
            again=Attempt("left the backlog"),
            late=Attempt("left the backlog"),
        ),
        fix("Acknowledge…", "restored", kind="loss"),
        fix(
            "Turn on autoscaling…",
            "DISABLED",
            kind="overload",
            details={"segmentId": 0},
            result=(policy, '"enabled":true'),
        ),
        fix(
            "Raise limit…",
            "MAX_SEGMENTS",
            kind="overload",
            details={"segmentId": 0},
            values={"maxSegments": "8"},
            bad=[({"maxSegments": "1"}, "2")],
            again=Attempt(values={"maxSegments": "16"}),
            late=Attempt(CHANGED, {"maxSegments": "4"}),
            result=(policy, '"maxSegments":16'),
        ),
        Form(
            f"{ORDERS_PAGE}/autoscaling",
            ["maxSegments := 20", "Review and save"],
            result=(policy, '"maxSegments":24'),
            again=Attempt(opens=["maxSegments := 24", "Review and save"]),
            late=Attempt(CHANGED),
        ),
    )


async def test_operator_actions(trials, processes, repeat):
    call, task, url = trials.console.call, "delete-expired-audit-events", "https://node-2.example"
    operations, tasks = "/scaling?view=operations", "/cluster?view=tasks"
    processes.beat()
    node_id = await run_sync(register_node, url)
    await repeat(lambda: heartbeat_node(node_id=node_id, url=url))

    first, second = (call("POST", "transactions", {"timeoutSeconds": 600})["transactionId"] for _ in range(2))
    for _ in range(2):
        call("POST", f"{CARTS}/messages", [{"value": "corrupt"}] * 2)
    for offset in (0, 2):
        await run_sync(corrupt_batch, call("GET", CARTS)["incarnation"], offset, "body")

    def split_both():
        for path in (ORDERS, CARTS):
            call("POST", f"{path}/split/0", prefer="respond-async")

    await trials.run(
        Form(
            "/cluster",
            ["Move a topic…"],
            {"topic": "public/default/orders", "node": trials.console.node.url},
            bad=[({"topic": "public/default/nope"}, "does not exist")],
        ),
        Form(
            "/transactions",
            [f"Abort {first}"],
            result=(f"transactions/{second}", "ABORTED"),
            again=Attempt(opens=[f"Abort {second}"]),
        ),
        Form(
            f"{CARTS_PAGE}/messages",
            ["Skip a corrupt batch…"],
            {"segmentId": "0", "offset": "0"},
            bad=[({"segmentId": "9"}, "9")],
            again=Attempt(values={"offset": "2"}),
        ),
        on_rows(
            operations,
            ["orders", "carts"],
            "Abort",
            late=Attempt(),
            prepare=split_both,
            result=(f"{CARTS}/operations", "ABORTED"),
        ),
        on_rows(
            operations,
            ["orders", "carts"],
            "Retry",
            late=Attempt(),
            result=(f"{ORDERS}/operations", '^(?!(.*"operationId"){3})'),
        ),
        Form(
            tasks,
            [f"Pause: {task}"],
            again=Attempt(opens=[f"Resume: {task}"]),
            late=STALE,
            result=("schedules", f'"{task}"[^}}]*"paused":false'),
        ),
        Form(tasks, [f"Run now: {task}"]),
    )


async def test_pauses_of_writes_and_rate_limits(trials):
    call, pauses, page = trials.console.call, f"{CARTS}/writePauses", f"{CARTS_PAGE}/settings"
    past = ({"end": "time", "untilMs": "2020-01-01T00:00"}, "future")
    mail_limit = rate_limit("public/default/orders", "mail", 1)

    await trials.run(
        Form(
            page,
            ["Actions", "Pause writes…"],
            {"roles": "importer ", "end": "240", "reason": "Bad prices"},
            (pauses, '(?=.*"importer")(?=.*"Bad prices")'),
            bad=[({"roles": LONG}, "is not a valid name"), past],
            late=Attempt(CHANGED, {"end": "15", "reason": "Late"}),
        ),
        Form(
            page,
            ["Change end…"],
            {"end": "1440"},
            (pauses, '(?=.*"untilMs":null)(?=.*"Bad prices")'),
            bad=[past],
            again=Attempt(values={"end": "resume"}),
            late=Attempt(CHANGED, {"end": "15"}),
        ),
        Form(
            page,
            ["Resume writes…"],
            result=(pauses, r'"pauses":\[\]'),
            prepare=partial(call, "POST", f"{CARTS}/pauseWrites", {"roles": ["shop"]}),
        ),
        Form(
            BILLING_PAGE,
            ["Limit rate…"],
            {"messagesPerSecond": "10"},
            (f"{BILLING}#rateLimit", "^20$"),
            bad=[({"messagesPerSecond": "0"}, "1")],
            again=Attempt(values={"messagesPerSecond": "20"}, opens=["Change limit…"]),
            late=Attempt(CHANGED, {"messagesPerSecond": "30"}),
        ),
        Form(
            BILLING_PAGE,
            ["Remove limit…"],
            result=(f"{BILLING}#rateLimit", "null"),
            again=Attempt(page=MAIL_PAGE),
            late=Attempt(CHANGED, {"messagesPerSecond": "5"}, ["Change limit…"]),
            prepare=partial(call, "POST", "configuration/changes", {"changes": [mail_limit]}),
        ),
    )


async def test_positions_and_numbers_of_consumers(trials):
    windows, listed = "/scaling?view=windows", f"{ORDERS}/autoScalePolicy"
    window = {"scope": "public/default/orders", "name": "am", "kind": "recurring"}
    at_billing = {"start": "subscription", "positionOf": "billing"}
    trials.console.call("POST", f"{BILLING}/skip?count=5")

    def limit(child, name, first, second):
        return Form(
            BILLING_PAGE,
            [f"css=#consumer-limits button:{child}-child"],
            {name: first},
            (f"{BILLING}/settings", rf'"own":"?{second}\b'),
            bad=[({name: "many"}, ""), ({name: "9999999"}, "")],
            again=Attempt(values={name: second}),
            late=Attempt(CHANGED, {name: "5"}),
        )

    await trials.run(
        Form(
            BILLING_PAGE,
            ["Create subscription"],
            {"name": "green", **at_billing},
            (f"{ORDERS}/subscriptions/green#msgBacklog", "^15$"),
            bad=[({"name": "mail"}, "already exists")],
            again=EXISTS,
            late=Attempt("already", {"positionOf": "mail"}),
        ),
        Form(MAIL_PAGE, ["Reset…"], at_billing, (f"{ORDERS}/subscriptions/mail#msgBacklog", "^15$")),
        limit("first", "minConsumers", "2", "3"),
        limit("last", "maxConsumers", "8", "9"),
        Form(
            windows,
            ["Add window…"],
            {**window, "minConsumers": "billing=8, mail=2"},
            (listed, '"billing":8'),
            bad=[
                ({"minConsumers": "billing"}, "such as"),
                ({"minConsumers": "biling=8"}, "does not exist"),
                ({"minConsumers": "billing=9999999"}, ""),
            ],
            again=EXISTS,
            late=Attempt("already", {"minConsumers": "billing=1"}),
        ),
        Form(
            windows,
            ["Edit am"],
            {"minConsumers": "billing=5"},
            (listed, '{"billing":6}'),
            again=Attempt(values={"minConsumers": "billing=6"}),
            late=Attempt(CHANGED),
        ),
    )


async def test_held_keys_and_disconnections(trials, repeat, closed_url):
    call, keys = trials.console.call, ["alpha", "beta"]
    page, subscription = f"{CARTS_PAGE}/subscriptions?subscription=s", f"{CARTS}/subscriptions/s"
    call("POST", f"{CARTS}/messages", [{"key": key, "value": "v"} for key in keys * 2])
    node_id = await run_sync(register_node, closed_url)
    await repeat(lambda: heartbeat_node(node_id=node_id, url=closed_url))

    def hold_skipped_messages():
        group = Group(topics.read(TopicName.resolve("carts")), exclusive=False, node_id=node_id)
        group.join("a")
        block_keys(group, keys, "held")
        group.join("b")
        call("POST", f"{subscription}/skip?count=2")
        collect_stats()

    await trials.run(
        on_rows(
            page,
            keys,
            "Release…",
            late=Attempt(),
            prepare=hold_skipped_messages,
            result=(f"{subscription}/blockedKeys", '^(?!.*"held).*"ready"'),
        ),
        Form(
            page,
            ["Disconnect a"],
            result=(f"{subscription}#consumers", r"^\[\]"),
            again=Attempt(opens=["Disconnect b"]),
            late=Attempt("may have left"),
        ),
    )


async def test_upload_and_webhook_of_a_team(trials, closed_url):
    call, hooks = trials.console.call, "/notifications"
    call("POST", "namespaces/public/default/permissions/user:lead", ["admin", "produce", "read"])
    call("POST", "webhook-origins", {"origin": closed_url})
    call("PUT", "namespaces/public/default/webhooks/spare", {"url": closed_url})
    await trials.console.log_in("lead")

    await trials.run(
        Form(
            f"{CARTS_PAGE}/messages",
            ["Upload file"],
            {"file": '{"item": "lamp"}\n'},
            (f"{CARTS}/messages", '^(?!.*"offset":2).*"offset":1'),
            bad=[({"encoding": "nope"}, ""), ({"firstLine": "0"}, "1"), ({"file": "PK\x03\x04"}, "ZIP")],
            again=Attempt("Sent 1 of 1"),
            late=Attempt("had been sent before"),
        ),
        Form(
            hooks,
            ["Add webhook"],
            {"name": "on-call", "url": closed_url},
            ("webhooks", "public/default/on-call"),
            bad=[
                ({"url": closed_url.replace("http", "https")}, "Allowed origins"),
                ({"owner": "public"}, ""),
            ],
            again=Attempt("in use"),
            late=Attempt("in use"),
        ),
        Form(
            hooks,
            ["on-call > More", "Edit…"],
            {"scope": "public/default/orders"},
            ("webhooks", '(?=.*"public/default/carts")(?=.*"lag")'),
            bad=[({"scope": "public"}, "")],
            again=Attempt(values={"scope": "public/default/carts"}),
            late=Attempt(values={"scope": "public/default", "[value=lag]": True}),
        ),
        on_rows(
            hooks, ["on-call", "spare"], "More", "Delete…", late=GONE, result=("webhooks", r'"webhooks":\[\]')
        ),
    )


async def test_request_form_of_the_api_page(console):
    """It is no dialog, and shows the API's own words."""
    tab, late_tab = console.page, await console.page.context.browser.new_page()
    await late_tab.context.add_cookies(await tab.context.cookies())

    async def send(page, body):
        await page.fill("[name=bodyText]", body)
        await page.get_by_role("button", name="Send request").click()

    for page in (tab, late_tab):
        await page.goto(f"{console.node.url}/docs?operation=createTopic")
        await page.fill("[name=topic]", "views")

    await send(tab, "{")
    await expect(tab.locator("[name=bodyText] ~ .field-error")).to_contain_text("JSON")

    for page, team, outcome in ((tab, "a", "Status 20"), (tab, "b", "exists"), (late_tab, "c", "exists")):
        await send(page, f'{{"team": "{team}"}}')
        await expect(page.locator("#response")).to_contain_text(outcome)
    assert console.call("GET", f"{ROOT}/views/properties") == {"team": "a"}


async def test_copy_of_differences(trials):
    copy = [
        "Compare",
        "source := public/default",
        "Copy selected…",
        "css=dialog :text('From public/default')",
    ]
    for name in ("stage", "test"):
        trials.console.call("PUT", f"namespaces/public/{name}")
    trials.console.change_setting("public/default", "retention", "9 days")

    await trials.run(
        Form(
            "/namespaces/public/stage",
            copy,
            result=("namespaces/public/stage/settings", "9 days"),
            again=Attempt(page="/namespaces/public/test"),
        )
    )
