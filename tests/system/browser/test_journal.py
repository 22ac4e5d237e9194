"""The autoscaler's decision journal on the topic page."""

import re
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from launch.services import beat_spec
from scalable.models import Decision
from tests.support.processes import ProcessFactory
from tests.support.ws.peers import run_sync
from tests.system.browser.conftest import Console


@pytest.mark.slow
async def test_journal_shows_new_decisions_with_reasons(
    working: Console, processes: ProcessFactory, service_environment: dict[str, str], tmp_path: Path
) -> None:
    page = working.page
    processes.run(beat_spec(environment=service_environment, schedule=tmp_path / "beat"))
    working.call("PUT", "scalable/public/default/judged")
    policy = "scalable/public/default/judged/autoScalePolicy"
    working.call("POST", policy, {"enabled": False})
    await working.open_topic("judged")
    await page.wait_for_selector("#decision :text('disabled')", timeout=60_000)
    await page.click(".journal summary")
    await page.wait_for_selector("#journal li:has-text('disabled')")
    working.call("POST", policy, {"minSegments": 2, "maxSegments": 2})
    await page.wait_for_function("() => document.querySelectorAll('#journal li').length >= 2", timeout=60_000)
    assert "no change" in await page.inner_text("#journal li >> nth=0")


HELD: dict[str, Any] = {
    "guard": "LOAD_UNKNOWN",
    "rule": "load",
    "segmentIds": [],
    "current": None,
    "threshold": None,
    "nextEligibleAtMs": None,
    "detail": "since 2026-11-28T10:00:00+00:00",
}
MAX_SHOWN = 1_000
LINES = "() => document.querySelectorAll('#journal li').length"


def insert_decisions(incarnation: int, number: int) -> None:
    """Insert decisions directly, bypassing the service's limit."""
    first = datetime(2026, 11, 28, 11, tzinfo=UTC)
    Decision.objects.bulk_create(
        Decision(
            topic_id=incarnation,
            at=first + timedelta(seconds=each),
            rule="LOAD_UNKNOWN",
            explanation={"heldBy": [HELD]},
        )
        for each in range(number)
    )


async def test_long_journal_is_truncated_with_notice(console: Console) -> None:
    page = console.page
    console.call("PUT", "scalable/public/default/judged")
    await run_sync(insert_decisions, console.topic("judged")["incarnation"], MAX_SHOWN + 150)
    await console.open_topic("judged")
    await page.click(".journal summary")
    await page.wait_for_function(f"() => ({LINES})() === 20")
    while await page.is_visible("#journal-more"):
        shown = await page.evaluate(LINES)
        await page.click("#journal-more")
        await page.wait_for_function(f"shown => ({LINES})() > shown", arg=shown)
    assert await page.evaluate(LINES) == MAX_SHOWN
    text = await page.inner_text("#journal-bound")
    assert text.startswith("The newest 1,000 are shown.")
    before = int(text.rpartition("=")[2])
    older = console.call("GET", f"scalable/public/default/judged/decisions?beforeId={before}&limit=500")
    assert len(older["decisions"]) == 150
    assert older["decisions"][0]["id"] == before - 1


async def test_timestamps_are_human_readable(console: Console) -> None:
    page = console.page
    console.call("PUT", "scalable/public/default/judged")
    await run_sync(insert_decisions, console.topic("judged")["incarnation"], 1)
    await console.open_topic("judged")
    await page.click(".journal summary")
    await page.wait_for_selector("#journal li")
    for selector in ("#decision", "#journal"):
        text = await page.inner_text(selector)
        assert re.search(r"load unknown, since Nov 28, 2026, \d\d:00:00", text), text
    assert not re.search(r"\d{4}-\d\d-\d\dT\d\d", await page.inner_text("main"))


async def test_missing_and_stale_load_show_same_message(
    console: Console,
) -> None:
    console.call("PUT", "scalable/public/default/unreported")
    for reported in (False, True):
        if reported:
            body = {"reporter": "test", "watermarkMs": int(time.time() * 1000) - 3_600_000, "loads": []}
            console.call("POST", "scalable-load/reports", body, role="system")
        await console.open_topic("unreported")
        text = await console.page.inner_text("#decision")
        assert "there is no recent load report" in text
        assert "fallen behind" not in text
