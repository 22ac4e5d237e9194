"""Two users on slow connections save the same thing at the same moment."""

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Route, expect

from tests.support.console import DESKTOP, Console
from tests.support.problems import Runs, finding
from tests.support.ws.peers import run_sync

pytestmark = [pytest.mark.slow, pytest.mark.nightly]

ORDERS = "scalable/public/default/orders"
ONE_WAY_SECONDS = 0.1
CONFLICT = re.compile("user:(ann|bob) has changed it")
OUTCOME = "dialog[open] .alert:is(.warning, .danger):has-text('has changed'), #toasts .alert"


async def delay(route: Route) -> None:
    await asyncio.sleep(ONE_WAY_SECONDS)
    response = await route.fetch()
    await asyncio.sleep(ONE_WAY_SECONDS)
    await route.fulfill(response=response)


@pytest_asyncio.fixture(loop_scope="session")
async def users(console: Console, browser: Browser) -> AsyncIterator[list[Console]]:
    console.call("PUT", ORDERS)
    users = []
    for name in ("ann", "bob"):
        page = await browser.new_page(viewport=DESKTOP, reduced_motion="reduce")
        page.on("pageerror", lambda error: console.errors.append(error.message))
        await page.route("**/admin/v2/**", delay)
        users.append(Console(page, console.node, console.errors))
        await users[-1].log_in(name, superuser=True)

    yield users
    for user in users:
        await user.page.unroute_all(behavior="ignoreErrors")


async def race[Value](
    users: list[Console], fill: Callable[[Console, Value], Awaitable[None]], *values: Value
) -> list[str]:
    """Let each user fill in a dialog, submit both at once, and return what each is told."""
    await asyncio.gather(*(fill(user, value) for user, value in zip(users, values, strict=True)))
    buttons = [user.page.locator("dialog[open] [type=submit]") for user in users]
    for user, button in zip(users, buttons, strict=True):
        await expect(user.page.locator("dialog[open] .preview.stale")).to_have_count(0)
        await expect(button).to_be_enabled()

    await asyncio.gather(*(button.dispatch_event("click") for button in buttons))
    return [await user.page.locator(OUTCOME).first.inner_text() for user in users]


def find_winner(told: list[str]) -> int:
    (winner,) = (index for index, text in enumerate(told) if not CONFLICT.search(text))
    return winner


async def test_policies_keep_both_fields_or_conflict(console: Console, users: list[Console]) -> None:
    async def fill(user: Console, edit: tuple[str, str]) -> None:
        await user.open_topic("orders", "autoscaling")
        await user.page.locator(f"[name={edit[0]}]").fill(edit[1])
        await user.page.get_by_role("button", name="Review and save").click()

    told = await race(users, fill, ("maxSegments", "20"), ("minSegments", "2"))
    assert all("Saved" in text for text in told)
    assert console.call("GET", f"{ORDERS}/autoScalePolicy") == {"maxSegments": 20, "minSegments": 2}

    told = await race(users, fill, ("maxSegments", "30"), ("maxSegments", "40"))
    assert console.call("GET", f"{ORDERS}/autoScalePolicy")["maxSegments"] == (30, 40)[find_winner(told)]


async def test_second_pause_is_told_of_the_first(console: Console, users: list[Console]) -> None:
    async def fill(user: Console, end: str) -> None:
        await user.open_topic("orders", "subscriptions?subscription=billing")
        await user.choose_subscription_action("Pause…")
        await user.page.get_by_label("End the pause").select_option(end)

    console.call("PUT", f"{ORDERS}/subscriptions/billing")
    loser = users[1 - find_winner(await race(users, fill, "resume", "15"))]
    await loser.screenshot("conflict")

    await loser.page.get_by_role("button", name="Continue anyway…").click()
    await loser.page.locator("dialog[open] [type=submit]").click()
    await expect(loser.page.locator("dialog[open]")).to_have_count(0)
    pause = console.call("GET", f"{ORDERS}/subscriptions/billing")["pause"]
    assert (pause["by"], pause["untilMs"]) == ("user:ann", None)


async def test_both_silences_stay(
    console: Console, users: list[Console], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fill(user: Console, silence: tuple[str, str]) -> None:
        await user.open("/problems")
        await user.page.get_by_role("button", name="Silence…").first.click()
        await user.page.get_by_label("Note").fill(silence[0])
        await user.page.get_by_label("Duration").select_option(silence[1])

    console.call("PUT", f"{ORDERS}/subscriptions/billing")
    await run_sync(lambda: Runs(monkeypatch).find(finding("public/default/orders", subject="billing")))
    await race(users, fill, ("Retired", "604800"), ("Looking into it", "3600"))
    silences = console.call("GET", "scalable-problems/silences")["silences"]
    assert {(silence["createdBy"], silence["note"]) for silence in silences} == {
        ("user:ann", "Retired"),
        ("user:bob", "Looking into it"),
    }


async def test_second_limit_conflicts(console: Console, users: list[Console]) -> None:
    async def fill(user: Console, value: str) -> None:
        await user.open("/tenants?tenant=public")
        await user.page.get_by_text("limits below 50%").click()
        await user.page.get_by_role("button", name="Edit limit: Namespaces").click()
        await user.page.locator("dialog[open] [name=value]").fill(value)

    told = await race(users, fill, "70", "80")
    limit = console.call("GET", "tenants/public/limits")["limits"]["namespaces"]["limit"]
    assert limit == (70, 80)[find_winner(told)]


async def test_bulk_deletion_spares_a_recreated_topic(console: Console) -> None:
    page, dialog = console.page, console.page.get_by_role("dialog")
    for name in ("tmp1", "tmp2"):
        console.call("PUT", f"scalable/public/default/{name}")

    await console.open("/topics?namespace=public/default")
    await page.get_by_label("Select all on this page").check()
    await page.get_by_role("button", name="Delete…").click()
    await expect(dialog.locator("[type=submit]")).to_be_enabled()
    for method in ("DELETE", "PUT"):
        console.call(method, "scalable/public/default/tmp1")

    await dialog.locator("[name=confirmation]").fill("2 topics")
    for _ in range(2):
        await dialog.locator("[type=submit]").click()
        await expect(dialog).to_contain_text("Not done for 1 topic")
    await expect(dialog).to_contain_text("admin has created it again after it was deleted")
    await console.screenshot("bulk-conflict")
    assert console.call("GET", "scalable/public/default") == ["topic://public/default/tmp1"]
