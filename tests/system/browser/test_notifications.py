"""The Notifications page."""

import pytest
import standardwebhooks
from playwright.async_api import expect

from scalable.models import Problem
from scalable.services.webhooks.delivery import announce
from tests.support.console import Console
from tests.support.receiver import SECRET_PATH, receive_webhooks
from tests.support.ws.peers import run_sync


def announce_lag() -> None:
    Problem.objects.create(
        tenant="public",
        namespace="default",
        topic="orders",
        subject="billing",
        summary="Subscription billing is 4 min behind, with 250,000 messages.",
        fix="Add consumers.",
        kind="lag",
        severity="warning",
        details={},
        started_at_ms=1,
        found_at_ms=1,
        is_open=True,
    )
    announce()


@pytest.mark.nightly
async def test_add_test_mute_and_delete_a_webhook(working: Console) -> None:
    page, dialog = working.page, working.page.get_by_role("dialog")
    webhooks, deliveries = page.locator("#webhooks"), page.locator("#deliveries")
    with receive_webhooks() as receiver:
        await working.open("/notifications")
        await webhooks.get_by_role("button", name="Add webhook").press("Enter")
        await page.keyboard.type("on-call")
        await page.keyboard.press("Tab")
        await page.keyboard.type(receiver.url)
        await dialog.get_by_label("Format").select_option("json")
        await dialog.get_by_label("Scope").fill("public/nothing")
        await page.keyboard.press("Enter")
        await expect(dialog.locator("[name=scope] ~ .field-error")).to_contain_text("does not exist")
        await working.screenshot("webhook-form")
        await working.check_accessibility()
        await dialog.get_by_label("Scope").fill("public/default")
        await page.keyboard.press("Enter")
        secret = await dialog.get_by_text("whsec_").inner_text()
        await dialog.get_by_role("button", name="Done").press("Enter")

        await page.get_by_role("button", name="Send test").press("Enter")
        await expect(deliveries).to_contain_text("Delivered")
        assert standardwebhooks.Webhook(secret).verify(*receiver.requests[0])["type"] == "webhook.test"
        receiver.status = 503
        await run_sync(announce_lag)
        await expect(deliveries).to_contain_text("status 503")
        await expect(webhooks).to_contain_text("Failing")
        await expect(webhooks).to_contain_text("status 503")
        await working.screenshot("notifications")
        await working.check_accessibility()
        assert SECRET_PATH not in await page.content()

        for receiver.status, state in ((410, "Disabled"), (200, "Working")):
            await page.get_by_role("button", name="Send test").press("Enter")
            await expect(webhooks).to_contain_text(state)
            await working.screenshot(f"webhook-{state.lower()}")

    await page.get_by_role("button", name="More").press("Enter")
    await page.get_by_role("button", name="Edit…").press("Enter")
    working.call("POST", "webhooks/on-call", {"kinds": ["loss"]})
    await dialog.get_by_label("Scope").fill("public")
    await page.keyboard.press("Enter")
    await expect(dialog).to_have_count(0)
    (saved,) = working.call("GET", "webhooks")["webhooks"]
    assert (saved["scope"], saved["kinds"]) == ("public", ["loss"])

    await page.get_by_role("button", name="Mute").press("Enter")
    await dialog.get_by_label("Duration").press("Enter")
    await expect(webhooks).to_contain_text("Muted")
    await page.get_by_role("button", name="More").press("Enter")
    await page.get_by_role("button", name="Delete").press("Enter")
    await page.keyboard.type("on-call\n")
    await expect(webhooks).to_contain_text("No webhooks yet")
    await expect(deliveries).to_be_hidden()


@pytest.mark.nightly
async def test_team_adds_its_webhook_once_the_origin_is_allowed(working: Console) -> None:
    page, dialog = working.page, working.page.get_by_role("dialog")
    webhooks, origins = page.locator("#webhooks"), page.locator("#origins")
    working.call("POST", "namespaces/public/default/permissions/user:lead", ["admin"])
    with receive_webhooks() as receiver:
        working.call("PUT", "webhooks/of-operators", {"url": receiver.url, "scope": "public/default"})
        await working.open("/notifications")
        await page.get_by_role("button", name="Allow origin").click()
        await dialog.get_by_label("Origin").fill(receiver.url.removesuffix(SECRET_PATH))
        await page.keyboard.press("Enter")
        await expect(origins).to_contain_text("127.0.0.1")

        await working.log_in("lead")
        await working.open("/notifications")
        await webhooks.get_by_role("button", name="Add webhook").click()
        await dialog.get_by_label("Name", exact=True).fill("on-call")
        await dialog.get_by_label("URL", exact=True).fill(receiver.url.replace("http", "https"))
        await page.keyboard.press("Enter")
        await expect(dialog.locator("[name=url] ~ .field-error")).to_contain_text("Allowed origins")
        await working.screenshot("team-webhook-form")
        await dialog.get_by_label("URL", exact=True).fill(receiver.url)
        await page.keyboard.press("Enter")
        await page.get_by_role("button", name="Send test").click()
        await expect(page.locator("#deliveries")).to_contain_text("Delivered")
        await expect(webhooks).to_contain_text("public/default/on-call")
        await expect(webhooks).not_to_contain_text("of-operators")
        await working.screenshot("team-notifications")
        await working.check_accessibility()

    await working.log_in("operator", superuser=True)
    await working.open("/notifications")
    await origins.get_by_role("button", name="Remove").click()
    await expect(dialog).to_contain_text("public/default/on-call")
    await dialog.get_by_role("button", name="Remove origin").click()
    await expect(webhooks).to_contain_text("Blocked")
    await working.screenshot("webhook-blocked")


@pytest.mark.nightly
async def test_change_to_json_offers_a_secret_and_a_deletion_names_the_webhook(
    console: Console, closed_url: str
) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", "webhooks/on-call", {"url": closed_url, "format": "slack", "scope": "public/default"})

    await console.open("/notifications")
    await page.get_by_role("button", name="More").click()
    await page.get_by_role("button", name="Edit…").click()
    await dialog.get_by_label("Format").select_option("json")
    await dialog.get_by_role("button", name="Save").click()
    await dialog.get_by_role("button", name="Create a signing secret").click()
    await expect(dialog).to_contain_text("whsec_")

    await console.open("/namespaces/public/default")
    await page.get_by_role("button", name="Delete namespace").click()
    await expect(dialog).to_contain_text("It deletes these webhooks: on-call")
