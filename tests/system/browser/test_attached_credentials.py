"""Give an attached cluster OAuth2 client credentials in the console, and take them away again."""

import pytest
from playwright.async_api import expect

from tests.support.console import Console
from tests.support.pulsar import PulsarCluster
from tests.support.scripted_issuer import SECRET, run_issuer

pytestmark = [pytest.mark.nightly, pytest.mark.pulsar]

CLUSTER = "scalable-attachments/prod"


async def test_oauth2_is_set_kept_and_removed(
    console: Console, pulsar_cluster: PulsarCluster, pulsar_namespace: str
) -> None:
    page, dialog = console.page, console.page.locator("dialog")

    async def open_edit() -> None:
        await console.open("/pulsar")
        await page.locator("#clusters").get_by_text("Change").click()
        await page.get_by_role("button", name="Edit").click()

    async def submit(label: str) -> None:
        await dialog.get_by_role("button", name=label).click()
        await expect(dialog).to_have_count(0)

    await console.open("/pulsar")
    await page.get_by_role("button", name="Attach cluster").first.click()
    await dialog.get_by_label("Authentication").select_option("oauth2")
    with run_issuer() as issuer:
        values = {
            "Name": "prod",
            "Admin URL": pulsar_cluster.admin_url,
            "Namespaces": pulsar_namespace,
            "Issuer URL": issuer.url,
            "Client ID": "topics",
            "Client secret": SECRET,
        }
        for label, value in values.items():
            await dialog.get_by_label(label, exact=True).fill(value)
        await expect(dialog).to_contain_text("CLIENT_SECRET")
        await expect(dialog).not_to_contain_text(SECRET)
        await submit("Attach cluster")
    assert [form["client_secret"] for form in issuer.forms] == [SECRET]

    await open_edit()
    await dialog.get_by_label("Mode").select_option("advise")
    await submit("Save")
    assert console.call("GET", CLUSTER)["oauth2"]["issuerUrl"] == issuer.url

    await open_edit()
    await dialog.get_by_label("Issuer URL").fill("https://other.example")
    await dialog.get_by_label("Present a client certificate").check()
    await dialog.get_by_role("button", name="Save").click()
    await expect(dialog).to_contain_text("Enter the secret for these OAuth2 settings.")
    await console.screenshot("pulsar-credentials")

    await dialog.get_by_label("Present a client certificate").uncheck()
    await dialog.get_by_label("Authentication").select_option("token")
    await submit("Save")
    assert console.call("GET", CLUSTER)["oauth2"] is None
