"""Explain decisions, edit and simulate policies, and abort and retry operations."""

import math
import re

import pytest
from playwright.async_api import Page, expect

from scalable.domain.autoscale.policy import DEFAULTS
from scalable.services.diagnosis.runs import diagnose
from tests.support.console import Console
from tests.support.cron import OPEN_CRON
from tests.support.rest.client import drive
from tests.support.scaling import evaluate_at_rate, record_history
from tests.support.ws.peers import run_sync

pytestmark = pytest.mark.slow

TOPIC = "scalable/public/default/orders"
POLICY = f"{TOPIC}/autoScalePolicy"
NAMESPACE_POLICY = "namespaces/public/default/scalableTopicAutoScalePolicy"


async def click(page: Page, *labels: str) -> None:
    for label in labels:
        await page.get_by_role("button", name=label, exact=True).click()


@pytest.mark.nightly
async def test_find_why_a_topic_did_not_split_then_simulate_and_save_a_fix(console: Console) -> None:
    page, limit = console.page, console.page.get_by_label("Maximum segments")
    console.call("PUT", TOPIC)
    # The long rate window keeps the reported load fresh for the whole test.
    console.call("POST", POLICY, {"maxSegments": 1, "rateWindowSeconds": 600})
    await run_sync(record_history, "orders", [4_000 + 32_000 * math.sin(n / 18) ** 2 for n in range(48)])
    await run_sync(evaluate_at_rate, "orders", 13_400)
    await run_sync(diagnose)
    await console.open("/scaling?kind=STILL_BLOCKED")
    await expect(page.locator("#blocked tbody tr")).to_have_text([re.compile("orders.*segment limit")])
    await expect(page.locator("#decisions")).to_contain_text(
        "Segment 0 receives 13,400 msg/s (split threshold: 11,500 msg/s). "
        "The topic has reached its limit of 1 segment."
    )
    await page.locator("#decisions").get_by_role("link", name="Edit policy").click()
    await expect(limit).to_be_focused()
    await limit.fill("0")
    await expect(limit).to_have_accessible_description(re.compile(r"is below Minimum segments \(1\)"))
    await limit.fill("4")
    await expect(page.locator("#policy-preview b")).to_have_text("Split segment 0")
    await expect(page.get_by_role("row", name="Most segments").locator(".numeric")).to_have_text(
        ["1", "1", "4"]
    )
    await expect(page.get_by_role("img", name="Your policy: 4. Current policy: 1. Actual: 1")).to_be_visible()
    await console.screenshot("autoscaling")
    await console.check_accessibility()

    await limit.press("Enter")
    await expect(page.locator("dialog td")).to_have_text(["Maximum segments", "1 (topic)", "4 (topic)"])
    concurrent = console.call("GET", POLICY) | {"maxDagDepth": 3}
    assert concurrent["maxSegments"] == 1
    console.call("POST", POLICY, concurrent)
    await click(page, "Save policy")
    await expect(page.get_by_role("dialog")).to_be_hidden()
    assert console.call("GET", POLICY) == concurrent | {"maxSegments": 4}

    await run_sync(evaluate_at_rate, "orders", 13_400)
    await console.refresh()
    await expect(page.locator("#decisions b")).to_have_text(["Split segment 0", "Split of segment 0 blocked"])
    await page.get_by_label("Kind of decision").select_option("BLOCKED")
    await expect(page.locator("#decisions b")).to_have_text(["Split of segment 0 blocked"])
    await console.open_topic("orders")
    await expect(page.locator("#activity-card")).to_contain_text("Split #0 into #1 and #2")

    await expect(page.locator("#annotations")).to_contain_text("Limited autoscaling")
    console.call("PUT", f"{TOPIC}/subscriptions/billing")
    await console.open_topic("orders", "subscriptions")
    await expect(page.locator("#annotations")).to_contain_text("Policy change")
    await expect(page.locator("#annotations")).not_to_contain_text("Limited autoscaling")


@pytest.mark.nightly
async def test_schedule_a_window(console: Console) -> None:
    page, cron = console.page, console.page.get_by_label("Opens at")
    console.call("PUT", TOPIC)
    await console.open_topic("orders", "autoscaling")
    await page.locator("summary", has_text="Scaling windows").click()
    await click(page, "Add recurring window")
    await page.get_by_label("Name", exact=True).fill("sale")
    await page.get_by_label("Time zone", exact=True).fill("Europe/Berlin")
    await cron.fill("0 25 * * *")
    await expect(page.get_by_role("group", name="Recurring windows")).to_contain_text("bad hour")
    await cron.fill("0 * * * *")
    await expect(page.get_by_label("Duration (seconds)")).to_have_accessible_description(
        re.compile("The window 'sale' would never close")
    )
    await console.screenshot("schedule-editor")
    await console.check_accessibility()
    await cron.fill(OPEN_CRON)
    await expect(page.locator("#policy-preview")).to_contain_text("scaling window “sale” needs 4 segments")
    await click(page, "Review and save", "Save policy")
    await expect(page.get_by_text("unsaved change")).to_be_hidden()
    assert console.call("GET", POLICY)["schedules"][0]["timeZone"] == "Europe/Berlin"
    await click(page, "Remove recurring window", "Discard")
    await expect(cron).to_have_value(OPEN_CRON)

    dialog = page.get_by_role("dialog")
    await click(page, "Add window…")
    await dialog.get_by_label("Name", exact=True).fill("launch")
    await dialog.get_by_label("Date and time").fill("2020-11-27T08:00")
    await click(page, "Save window")
    await expect(dialog.get_by_label("Date and time")).to_have_accessible_description(re.compile("ended"))
    await dialog.get_by_label("Date and time").fill("2100-11-26T08:00")
    console.call("PUT", f"{TOPIC}/subscriptions/billing")
    await dialog.get_by_label("Minimum consumers").fill("billing=8")
    await console.screenshot("scaling-window")
    await click(page, "Save window")
    await expect(page.locator("#windows")).to_contain_text(re.compile("November 26, 2100.*Upcoming"))

    await expect(page.locator("#policy").get_by_label("Date and time")).to_have_value("2100-11-26T08:00")
    await page.get_by_label("Maximum segments").fill("8")
    await click(page, "Review and save", "Save policy")
    await expect(dialog).to_be_hidden()
    assert console.call("GET", POLICY)["oneTimeSchedules"][0]["name"] == "launch"
    assert console.call("GET", POLICY)["oneTimeSchedules"][0]["minConsumers"] == {"billing": 8}


@pytest.mark.nightly
async def test_namespace_admin_lists_and_edits_scaling_windows(console: Console) -> None:
    page, dialog, rows = (
        console.page,
        console.page.get_by_role("dialog"),
        console.page.locator("#windows tbody tr"),
    )
    console.call("PUT", TOPIC)
    always = {"name": "launch week", "cron": OPEN_CRON, "durationSeconds": 7_200, "minSegments": 2}
    console.call("POST", NAMESPACE_POLICY, {"schedules": [always]})
    console.call("POST", "namespaces/public/default/permissions/user:ada", ["admin"])
    await console.log_in("ada")
    await console.open("/scaling?view=windows")
    await expect(rows).to_have_text([re.compile("launch week.*public/defaultInherited by its topicsOpen")])
    await expect(page.locator("[data-page='Internal tasks']")).to_have_count(0)

    await page.get_by_role("button", name="Add window").press("Enter")
    await dialog.get_by_label("Namespace or topic").fill("public/default/orders")
    await dialog.get_by_label("Name", exact=True).fill("morning")
    await dialog.get_by_label("Opens", exact=True).select_option("recurring")
    await dialog.get_by_label("Time zone").fill("Europe/Berlin")
    await dialog.get_by_label("Minimum segments").fill("100")
    await page.keyboard.press("Enter")
    await expect(dialog.get_by_label("Minimum segments")).to_have_accessible_description(
        re.compile("above Maximum segments")
    )
    await console.screenshot("window-editor")
    await dialog.get_by_label("Minimum segments").fill("8")
    duration = dialog.get_by_label("Stays open for")
    await duration.fill("3 d")
    await page.keyboard.press("Enter")
    await expect(duration).to_have_accessible_description(re.compile("would never close"))
    await duration.fill("2 h")
    await page.keyboard.press("Enter")
    await expect(rows.last).to_contain_text(
        "At 07:45 on Monday through Friday (Europe/Berlin), keep at least 8 segments for 2 h."
    )
    await console.screenshot("windows")
    await console.check_accessibility()

    await page.get_by_role("button", name="Edit morning").press("Enter")
    await dialog.get_by_label("Name", exact=True).fill("rush")
    await page.keyboard.press("Enter")
    await page.get_by_role("button", name="Remove rush").press("Enter")
    await dialog.get_by_role("button", name="Remove window").press("Enter")
    await expect(rows).to_have_count(1)
    assert console.call("GET", POLICY) == {}


@pytest.mark.nightly
async def test_namespace_policy_form_covers_every_field(console: Console) -> None:
    page, threshold = console.page, console.page.get_by_label("Split at messages in")
    for name, count, rate in (("orders", 64, 13_400), ("carts", 2, 300), ("clicks", 1, 11_000)):
        console.call("PUT", f"scalable/public/default/{name}?numInitialSegments={count}")
        await run_sync(evaluate_at_rate, name, rate)
    await console.open("/scaling?namespace=public/default")
    merge_thresholds = page.locator("details", has=page.locator("[name=mergeMsgRateInThreshold]"))
    await merge_thresholds.locator("summary").click()
    await expect(merge_thresholds).to_contain_text("Ignored Merges follow")
    await console.screenshot("ignored-fields")
    await page.get_by_label("Profile", exact=True).select_option("pip-483")
    await expect(merge_thresholds).not_to_contain_text("Ignored")
    await expect(threshold).to_have_attribute("placeholder", "10,000 (default)")
    names = await page.locator("#policy [name]").evaluate_all("fields => fields.map(field => field.name)")
    assert sorted(names) == sorted(DEFAULTS)
    await threshold.fill("<b>many")
    await expect(threshold).to_have_accessible_description(re.compile("It must be a number"))
    await console.screenshot("autoscaler")
    await console.check_accessibility()
    await threshold.fill("8,000")
    await page.get_by_label("Split at bytes in").fill("80 MB/s")
    await expect(page.get_by_text("3 unsaved changes")).to_be_visible()
    async with page.expect_event("dialog") as prompt:
        await page.evaluate("() => void setTimeout(() => location.reload())")
    await (await prompt.value).dismiss()
    await click(page, "Review and save")
    await expect(page.get_by_role("dialog").get_by_role("row", name="Split cooldown")).to_contain_text(
        "1 min (default)"
    )
    await click(page, "Save policy")
    await expect(page.get_by_role("dialog")).to_be_hidden()
    assert console.call("GET", NAMESPACE_POLICY) == {
        "profile": "pip-483",
        "splitMsgRateInThreshold": 8_000,
        "splitBytesRateInThreshold": 80_000_000,
    }
    await expect(page.get_by_text("unsaved change")).to_be_hidden()
    await click(page, "Inherit all", "Review and save", "Save policy")
    await expect(page.get_by_role("dialog")).to_be_hidden()
    assert console.call("GET", NAMESPACE_POLICY) is None


@pytest.mark.nightly
async def test_abort_and_retry_an_operation(console: Console) -> None:
    page, statuses = console.page, console.page.locator("#operations .pill")
    for path in (TOPIC, f"{TOPIC}2"):
        console.call("PUT", path)
    console.call("POST", f"{TOPIC}/split/0", prefer="respond-async")
    await console.open("/scaling?view=operations")
    await click(page, "Abort", "Abort operation")
    await expect(statuses).to_have_text(["Aborted"])
    await click(page, "Retry", "Retry operation")
    await expect(statuses).to_have_text(["Waiting for a worker", "Aborted"])
    await console.check_accessibility()
    await run_sync(drive, console.call("GET", f"{TOPIC}/operations")["operations"][0]["operationId"])
    await page.get_by_label("Status", exact=True).select_option("SUCCEEDED")
    await expect(statuses).to_have_text(["Succeeded"])
    await page.get_by_role("link", name="Details").click()
    await expect(page.get_by_role("dialog")).to_contain_text("retry of")
    await click(page, "Close")
    await expect(page.locator("#audit")).to_contain_text("operation.abort")
    await expect(page.locator("#audit").get_by_text("topic.create")).to_have_count(1)
    await console.screenshot("activity")
    await console.check_accessibility()

    console.call("POST", f"{TOPIC}/permissions/user:vera", ["lookup"])
    await console.log_in("vera")
    await console.open_topic("orders", "activity")
    await expect(page.get_by_role("button", name="Retry")).to_be_disabled()
    await expect(page.locator("#reads-card")).to_be_hidden()
    await expect(page.locator("#changes")).to_contain_text("Only the topic's administrators")

    # A tenant's administrator finds who changed the policy, and restores it.
    console.call("POST", "tenants/public/permissions/user:vera", ["admin"])
    console.call("POST", "namespaces/public/default/quota", {"storageBytes": 10**9})
    for count in (8, 4):
        console.call("POST", f"{TOPIC}/autoScalePolicy", {"maxSegments": count})
    console.call("GET", f"{TOPIC}/segments/0/hotKeys")
    await console.open_topic("orders", "activity")
    await expect(page.locator("#reads")).to_contain_text("admin")
    change = page.locator("#changes").get_by_role("row").filter(has_text="from 8 to 4")
    await expect(change).to_contain_text("admin")
    await expect(page.locator("#audit-card")).to_be_hidden()
    await console.screenshot("changes")

    await change.get_by_role("button", name="Restore…").click()
    await expect(page.get_by_role("dialog")).to_contain_text("Maximum segments: 4 → Maximum segments: 8")
    await console.screenshot("restore")
    await page.get_by_role("button", name="Restore", exact=True).click()
    await expect(page.locator("#changes")).to_contain_text("from 4 to 8")
    assert console.call("GET", f"{TOPIC}/autoScalePolicy") == {"maxSegments": 8}


@pytest.mark.nightly
async def test_non_partitioned_topic_says_why_it_stays_whole_and_can_be_let_scale(console: Console) -> None:
    page = console.page
    console.call("PUT", "persistent/public/default/orders")
    await console.open_topic("orders", "autoscaling")
    await expect(page.locator("#total-order")).to_contain_text("non-partitioned Pulsar topic")
    await console.screenshot("total-order")

    await click(page, "Let it scale…")
    await expect(page.get_by_role("dialog")).to_contain_text(re.compile("Maximum segments.*1.*64"))
    await page.get_by_role("dialog").get_by_role("button", name="Save policy").click()
    await expect(page.locator("#total-order")).to_be_empty()
    assert console.call("GET", f"{POLICY}/effective")["policy"]["maxSegments"] == 64
