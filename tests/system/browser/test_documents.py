"""Compare namespaces, and export and apply files that the CLI understands too."""

from pathlib import Path

import pytest
from playwright.async_api import expect

from scalable.cli import yaml_files
from tests.support.console import Console

STAGING = "namespaces/public/staging"
PROPERTIES = {"no": "1e3", "089": "2027-01-01", "__proto__": "<b>é</b>"}
PRODUCTION = {
    "version": 1,
    "namespace": "public/default",
    "settings": {"retention": "7 days"},
    "grants": {"app": ["produce"]},
    "topics": {
        "orders": {
            "properties": PROPERTIES,
            "subscriptions": {"billing": {"roles": ["app"], "lagThreshold": "off"}},
        },
        "refunds": {"settings": {"lagThreshold": "off"}},
    },
}


@pytest.mark.nightly
async def test_staging_copies_differences_and_applies_an_edited_export(
    console: Console, tmp_path: Path
) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("POST", "namespaces/public/default/config", PRODUCTION)
    console.call("PUT", STAGING)
    console.call("POST", f"{STAGING}/permissions/user:team", ["admin"])
    console.call("POST", "namespaces/public/default/permissions/user:team", ["lookup"])
    console.call("PUT", "scalable/public/staging/orders")
    await console.log_in("team")
    await console.open("/topics")

    await page.keyboard.press("Control+k")
    await page.keyboard.type("compare")
    await dialog.get_by_role("option", name="Compare namespaces").click()
    await dialog.get_by_role("option", name="public/staging").click()
    await dialog.get_by_label("Compare with").fill("public/default")
    await expect(dialog.get_by_label("refunds Topic")).to_be_checked()
    await expect(dialog.get_by_label("orders Properties")).to_have_count(0)
    await expect(dialog).to_contain_text("Their consumers will create these: orders/billing")
    await expect(dialog.get_by_label("billing Subscription")).to_have_count(0)

    console.call("POST", "namespaces/public/default/permissions/user:team", ["admin"])
    console.call("POST", f"{STAGING}/permissions/staging-app", ["consume"])
    await dialog.get_by_label("Include grants").check()
    await expect(dialog.get_by_label("Namespace / app Grant")).to_be_checked()
    await expect(dialog.get_by_label("staging-app Grant")).not_to_be_checked()
    await expect(dialog.get_by_label("billing Subscription")).not_to_be_checked()
    await expect(dialog.get_by_label("billing Lag")).not_to_be_checked()
    await console.screenshot("config-compare-access")
    await dialog.get_by_label("Include grants").uncheck()

    await dialog.get_by_label("Include the topics' properties").check()
    await expect(dialog.get_by_label("orders Properties")).to_be_checked()
    await dialog.get_by_label("refunds Topic").uncheck()
    await console.screenshot("config-compare")
    await console.check_accessibility()
    await dialog.get_by_role("button", name="Copy selected").click()
    await dialog.get_by_role("button", name="Copy", exact=True).click()
    await expect(page.get_by_text("Copied the differences.")).to_be_visible()
    await console.screenshot("config-namespace")

    await page.get_by_role("button", name="Export").click()
    await dialog.get_by_label("Include grants").check()
    async with page.expect_download() as download:
        await dialog.get_by_role("button", name="Download").click()
    exported = yaml_files.load((await (await download.value).path()).read_text())
    assert exported == console.call("GET", f"{STAGING}/config?grants=true")
    assert (list(exported["topics"]), list(exported["grants"])) == (["orders"], ["staging-app", "user:team"])

    async def choose_file(name: str, text: str) -> None:
        (tmp_path / name).write_text(text)
        await dialog.get_by_label("File", exact=True).set_input_files(tmp_path / name)

    text = yaml_files.dump(exported)
    await page.get_by_role("button", name="Apply file").click()
    await choose_file("cycle.yaml", "a: &a [*a]")
    await expect(dialog).to_contain_text("aliases are expanded")
    await choose_file("twice.yaml", f"{text}version: 1\n")
    await expect(dialog).to_contain_text("duplicated mapping key")
    await choose_file("months.yaml", text.replace("7 days", "6M"))
    await expect(dialog).to_contain_text("at .settings.retention")

    await choose_file("wildcard.yaml", text.replace("staging-app", "staging-*"))
    await expect(dialog).to_contain_text("* is no wildcard")
    await choose_file("bare.yaml", "version: 1\nnamespace: public/staging\n")
    await expect(dialog).to_contain_text("staging-app on public/staging (consume)")

    await choose_file("staging.yaml", text.replace("7 days", "9 days"))
    await expect(dialog).to_contain_text("9 days")
    await console.screenshot("config-apply")
    await dialog.get_by_role("button", name="Apply").click()
    await expect(dialog).to_be_hidden()

    applied = console.call("GET", f"{STAGING}/config")
    assert applied["settings"] == {"retention": "9 days"}
    assert applied["topics"]["orders"]["properties"] == PROPERTIES

    await page.get_by_role("button", name="Add grant").click()
    await dialog.get_by_label("Role").fill("staging-*")
    await dialog.get_by_label("produce", exact=True).check()
    await dialog.get_by_label("Role").press("Enter")
    await expect(dialog).to_contain_text("* is no wildcard")
    await console.screenshot("grant-wildcard")
