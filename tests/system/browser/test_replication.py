"""The Replication page, and the switch for replicated subscriptions."""

import json
import re

import pytest
from msgspec import to_builtins
from msgspec.structs import replace
from playwright.async_api import Locator, expect

from scalable.domain.failover import DeadLetterTopic, SubscriptionDescription, TopicDescription
from scalable.domain.replication import GapCause
from scalable.domain.subscriptions.standby import Activity, PeerReport
from scalable.metadata.clock import database_now, milliseconds, seconds_from_now
from scalable.metadata.replication import links
from scalable.metadata.replication.failover import read_settings
from scalable.metadata.replication.links import record_gap
from scalable.metadata.replication.standby import record_report
from scalable.metadata.topics import read as read_topic
from scalable.models import ReplicationSource
from scalable.services.subscriptions.lifecycle import set_replicated
from tests.support.console import Console
from tests.support.fixed_answers import answering
from tests.support.services.aged_topics import subscribe
from tests.support.services.replication import add_link
from tests.support.topology import make_topic, topic_name
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow


def replicate_with_a_gap() -> None:
    topic = make_topic("orders")
    subscribe(topic, "billing")
    link_id = add_link(topic)
    links.update(link_id, state="replicating", lease_expires_at=seconds_from_now(3600), msg_rate=250)
    links.write_backlog(link_id, messages=1_200, size_bytes=2**19, lag_seconds=5)
    record_gap(link_id, GapCause.DROPPED, messages=40, detail="The backlog exceeded its quota.")


def receive_from_a_lost_source() -> None:
    incarnation = read_topic(topic_name("orders")).incarnation
    forever = replace(read_settings([incarnation])[incarnation], retention_seconds=-1)
    subscription = SubscriptionDescription("mail", "QUEUE", is_replicated=False, has_conflict=False)
    description = TopicDescription(
        is_replica=False,
        settings=forever,
        subscriptions=(subscription,),
        gaps=(),
        peer_name="east",
        dead_letter_topics=(DeadLetterTopic("orders-mail-DLQ", "mail", has_rule=False, is_sent=False),),
    )
    ReplicationSource.objects.create(
        topic_id=incarnation,
        lineage_id="west",
        complete_at_ms=milliseconds(database_now()) - 120_000,
        description=to_builtins(description),
    )


@pytest.mark.nightly
async def test_backlog_that_no_worker_has_measured_lately_is_unknown(console: Console) -> None:
    def pause_again() -> None:
        link_id = add_link(make_topic("orders"))
        links.write_backlog(link_id, messages=462, size_bytes=2**10, lag_seconds=396)
        links.update(link_id, paused=True, measured_at=seconds_from_now(-240))

    await run_sync(pause_again)
    await console.open("/replication")

    for table in ("#peers", "#links"):
        await expect(console.page.locator(table)).to_contain_text(re.compile(r"Unknown462, [\d.]+ min ago"))
        await expect(console.page.locator(table)).not_to_contain_text(re.compile(r"6\.6 min(?! ago)"))
    await console.screenshot("outdated-backlog")


@pytest.mark.nightly
async def test_manage_replication(console: Console) -> None:
    page = console.page
    peers, rules, topics = (page.locator(name) for name in ("#peers", "#rules", "#links"))
    dialog = page.get_by_role("dialog")

    async def choose(table: Locator, action: str) -> None:
        await table.get_by_text("Manage").click()
        await table.get_by_role("button", name=action).click()

    async def submit() -> None:
        await dialog.locator("[type=submit]").click()

    await run_sync(replicate_with_a_gap)
    await run_sync(receive_from_a_lost_source)
    await console.open("/replication")
    await expect(page.locator("#failover-verdicts")).to_contain_text("Not ready to take over from west")
    await expect(page.locator("#failover")).to_contain_text("here and unlimited on west")
    await expect(page.locator("#failover code")).to_contain_text("enable public/default/orders-mail-DLQ east")
    await expect(page.locator("#failover-verdicts")).to_contain_text("The permissions of producers")
    await expect(peers).to_contain_text("250/s")
    await expect(topics).to_contain_text("Gap of up to 40 messages")
    await console.check_accessibility()
    await console.screenshot("replication")

    await page.get_by_role("button", name="Forget…").click()
    await submit()
    await expect(page.locator("#failover-verdicts")).to_contain_text("No installation replicates to this one")

    for action, state in (("Acknowledge gaps", "Replicating"), ("Pause", "Paused"), ("Resume", "Waiting")):
        await choose(topics, action)
        await submit()
        await expect(topics).to_contain_text(state)
    await choose(rules, "Edit rule")
    await dialog.get_by_label("Backlog quota").fill("2 GiB")
    await submit()
    await expect(rules).to_contain_text("2 GiB")
    await choose(rules, "Edit rule")
    (rule,) = console.call("GET", "scalable-replication")["rules"]
    path = f"scalable/{rule['scope']}/replication/peers/{rule['peer']}"
    console.call("PUT", path, {"backlogQuotaBytes": 3 * 2**30})
    await submit()
    await expect(dialog).to_have_count(0)
    assert console.call("GET", "scalable-replication")["rules"][0]["backlogQuotaBytes"] == 3 * 2**30
    await choose(rules, "Remove rule")
    await submit()
    await expect(topics).to_contain_text("No replicated topics")

    await choose(peers, "Edit peer")
    await dialog.get_by_label("URL", exact=True).fill(console.node.url)
    await dialog.get_by_label("Token", exact=True).fill(console.node.admin_token)
    await submit()
    await expect(dialog).to_contain_text("it is this installation")
    await expect(dialog).not_to_contain_text(console.node.admin_token)

    await console.open("/topics/public/default/orders/subscriptions?subscription=billing")
    await page.locator("#subscription-header").get_by_role("button", name="More").click()
    await page.get_by_role("button", name="Replication…").click()
    await dialog.get_by_label("Replicated").check()
    await submit()
    await expect(page.locator("#subscription-header")).to_contain_text("Replicated")
    await console.screenshot("replicated-subscription")


def add_standby() -> None:
    topic = make_topic("orders")
    subscribe(topic, "billing")
    add_link(topic)
    record = set_replicated(name=topic.name, subscription="billing", replicated=True, created_by_peer=True)
    report = PeerReport("shared", Activity(2, has_consumers=True), "west", milliseconds(database_now()))
    record_report(record.subscription_id, "west", report)


@pytest.mark.nightly
async def test_standby_names_its_peer_before_a_backlog_is_cleared(console: Console) -> None:
    page, warning = console.page, "This also applies to west, where its consumers run."
    dialog = page.get_by_role("dialog")

    await run_sync(add_standby)
    await console.open("/topics/public/default/orders/subscriptions?subscription=billing")
    await expect(page.locator("#subscription-header")).to_contain_text("Standby of west")
    await console.screenshot("standby")

    for action in ("Skip…", "Clear backlog…"):
        await console.choose_subscription_action(action)
        await expect(dialog).to_contain_text(warning)
        await console.screenshot("standby-dialog")
        await dialog.get_by_role("button", name="Cancel").click()

    await console.open("/topics")
    await page.get_by_label("Select public/default/orders").check()
    await page.get_by_role("button", name="Clear backlogs…").click()
    await expect(dialog).to_contain_text("This also applies to west.")
    await expect(dialog).to_contain_text("billing on public/default/orders")
    await console.screenshot("standby-bulk")


@pytest.mark.nightly
async def test_both_ways_shows_what_happens_on_the_peer(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    answer = {
        "lineageId": "west",
        "superuser": True,
        "grants": [],
        "peers": [{"name": "east", "lineageId": console.call("GET", "installation")["lineageId"]}],
        "rules": [{"scope": "public/default", "peer": "east", "paused": False, "backlogQuotaBytes": 2**30}],
    }

    with answering(200, {"Content-Type": "application/json"}, json.dumps(answer).encode()) as url:
        console.call("PUT", "peers/west", {"url": url, "token": "secret"})
        await console.open("/replication")
        await page.get_by_role("button", name="Enable replication").first.click()
        await dialog.get_by_label("Namespace or topic").fill("public/default")
        await dialog.get_by_label("Backlog quota").fill("1 MiB")
        await dialog.get_by_label("Both ways").check()
        await expect(dialog).to_contain_text(
            "Keeps the rule for public/default on west, with a backlog quota of 1 GiB"
        )
        await console.screenshot("enable-both-ways")
        await dialog.locator("[type=submit]").click()

        await page.locator("#rules").get_by_text("Manage").click()
        await page.get_by_role("button", name="Remove rule").click()
        await dialog.get_by_label("Also remove the opposite rule").check()
        await expect(dialog).to_contain_text("Removes the rule for public/default on west")
        await console.screenshot("remove-both-ways")
