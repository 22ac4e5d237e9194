"""Charts, local tables and guarded actions from the JavaScript kit."""

import pytest
from playwright.async_api import expect

from tests.support.console import Console

MOUNT = """async () => {
  const { kit } = await import(document.getElementById("bundle").src);
  const { h, format } = kit;
  const [chart, table] = [h("div", { class: "card" }), h("div", { class: "card", id: "sample" })];
  const range = kit.timeRange();
  const trend = [2000, 9000, 7000, 13400];
  const onclick = () => kit.actionDialog({
    title: "Remove", confirmText: "orders", successMessage: "Removed.",
    preview: () => new Promise((resolve) => (window.finishPreview = resolve)),
    request: () => ({ method: "DELETE", path: "scalable/public/default/orders" }),
  });
  kit.byId("content").prepend(
    kit.banner({ tone: "warning", title: "Overloaded", actions: kit.button("Fix", { onclick }) }),
    h("div", { class: "kpis" }, trend.map((n) => kit.kpi({ label: "In", value: format.rate(n), trend }))),
    h("div", { class: "with-panel" }, chart, table));
  const columns = [{ label: "Size", sort: "size", numeric: true, cell: (row) => format.bytes(row.size) }];
  kit.localTable(table, { label: "Sizes", columns, key: (row) => row.size, sort: "-size", pageSize: 2 })
    .update(trend.map((size) => ({ size })));
  const points = trend.map((value, index) => [range.fromMs + (index * range.durationMs) / 3, value]);
  await kit.timeChart(chart, { label: "Rate" }).update([{ label: "In", points }], range);
}"""
CLOSE_DIALOG = """async () => {
  const { kit } = await import(document.getElementById("bundle").src);
  const dialog = kit.openDialog({ title: "Progress", content: "Done." });
  const closeEvent = new Promise((resolve) => dialog.addEventListener("close", resolve));
  dialog.close();
  await Promise.resolve();
  const { isConnected } = dialog;
  await closeEvent;
  return isConnected;
}"""


@pytest.mark.nightly
async def test_components_are_accessible_and_actions_are_guarded(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    console.call("PUT", "scalable/public/default/orders")
    await console.open_topic("orders")
    await page.evaluate(MOUNT)
    await expect(page.get_by_role("img", name="Rate. In: 13.4k")).to_be_visible()
    await expect(page.locator("#sample td")).to_have_text(["13.4 kB", "9 kB"])
    await console.check_accessibility()
    await page.locator("#actions").get_by_role("button", name="Actions").click()
    await expect(page.get_by_role("link", name="Delete topic")).to_be_visible()
    await console.screenshot("kit")
    await page.keyboard.press("Escape")

    await page.get_by_role("button", name="Fix", exact=True).click()
    submit = dialog.get_by_role("button", name="Remove")
    await page.wait_for_function("() => 'finishPreview' in window")
    await expect(submit).to_be_disabled()
    await page.evaluate("() => finishPreview('One segment')")
    await submit.click()
    await expect(dialog).to_contain_text("does not match")
    assert console.topic("orders")
    await dialog.get_by_label("to confirm").fill("orders")
    await submit.click()
    await expect(page.get_by_text("This topic was deleted.")).to_be_visible()


@pytest.mark.nightly
async def test_closed_dialog_leaves_the_page_at_once_and_returns_the_focus(console: Console) -> None:
    await console.open("/")
    link = console.page.get_by_role("navigation").get_by_role("link").first
    await link.focus()
    assert await console.page.evaluate(CLOSE_DIALOG) is False
    await expect(link).to_be_focused()
