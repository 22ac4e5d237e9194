"""The Replication page, and the switch for replicated subscriptions."""

import pytest
from playwright.async_api import Locator, expect

from scalable.domain.replication import GapCause
from scalable.metadata.clock import seconds_from_now
from scalable.metadata.replication import links
from scalable.metadata.replication.links import record_gap
from tests.support.console import Console
from tests.support.services.aged_topics import subscribe
from tests.support.services.replication import add_link
from tests.support.topology import make_topic
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow


def replicate_with_a_gap() -> None:
    topic = make_topic("orders")
    subscribe(topic, "billing")
    link_id = add_link(topic)
    links.update(link_id, state="replicating", lease_expires_at=seconds_from_now(3600), msg_rate=250)
    links.write_backlog(link_id, messages=1_200, size_bytes=2**19, lag_seconds=5)
    record_gap(link_id, GapCause.DROPPED, messages=40, detail="The backlog exceeded its quota.")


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
    await console.open("/replication")
    await expect(peers).to_contain_text("250/s")
    await expect(topics).to_contain_text("Gap of up to 40 messages")
    await console.check_accessibility()
    await console.screenshot("replication")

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
    await page.get_by_role("button", name="Replication…").click()
    await dialog.get_by_label("Replicated").check()
    await submit()
    await expect(page.locator("#subscription-header")).to_contain_text("Replicated")
    await console.screenshot("replicated-subscription")
