"""The time until the console's pages show their main data, beside the last release and Django admin's list.

Chromium shares the machine with the servers, and emulates a round trip of 50 ms and 20 Mbit/s. A first visit
has an empty cache, and a later one follows it. A click comes 300 ms after the pointer. There are three
rounds. The small installation has 30 topics. The large one has 10,000, and its shown topic has 5,000
segments. The CPU time is the node's total with all five pages open, divided by five. The periodic tasks are
stopped.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial

import psutil
from django.contrib.auth.models import User
from playwright.sync_api import Browser, StorageState
from playwright.sync_api import Page as Tab

from scalable.client import Admin
from scalable.domain.names import TopicName
from tools.bench import installation
from tools.bench.browser import log_in, open_browser
from tools.bench.harness import Bench, cpu_seconds
from tools.bench.last_release import ROOT, VERSION, start_installation, start_versions
from tools.bench.page_visits import DJANGO_ADMIN, PAGES, TOPIC, Page, Visit, click, open_tab, visit
from tools.bench.results import Comparison
from tools.bench.traffic import SUBSCRIPTION
from tools.old_topic import add_history
from tools.sandbox import LiveNode

ROUNDS = 3
USERNAME, PASSWORD = "visitor", "a password for one run"
ACTIVE_SEGMENTS = 8
OPEN_SECONDS = 30
"""The longest interval of the pages' polls."""

Visits = dict[tuple[str, str], Visit]
"""One round's visits, by the page's label and the kind of visit."""


def run(bench: Bench) -> Iterator[Comparison]:
    bench.rounds = bench.size(ROUNDS, quick=1)
    fill_small = partial(fill, 30, ACTIVE_SEGMENTS)
    fill_large = partial(fill, *bench.size((10_000, 5_000), quick=(200, 100)))

    with start_installation(bench, ROOT) as large, start_versions(bench) as versions:
        bench.begin("creating topics")
        large.start(fill_large)
        versions.release.start(fill_small)
        url, pid = fill_small(bench, versions.node)
        (old_url, old_pid), (large_url, _) = versions.release.finish(), large.finish()

        # Django refuses queries while Playwright's event loop runs, so the browser comes last.
        with open_browser() as browser:
            bench.begin("warming up")
            old, new, big = (Visitor(browser, address) for address in (old_url, url, large_url))
            for visitor in bench.size([old, new, big], quick=[]):
                visitor.warm_up()

            before, now, admin, grown = bench.interleave(
                "visits",
                lambda: old.visit_twice(PAGES) | old.click_through(),
                lambda: new.visit_twice(PAGES) | new.click_through(),
                lambda: new.visit_twice([DJANGO_ADMIN]),
                lambda: big.visit_twice(PAGES),
                warm_up_rounds=0,
            )
            yield from compare_visits(before, now, admin, grown)
            yield compare_open_pages(bench, {old: old_pid, new: pid})


def fill(topics: int, segments: int, bench: Bench, node: LiveNode) -> tuple[str, int]:
    """Create the user and the topics. Return the node's URL and process id."""
    User.objects.create_superuser(USERNAME, password=PASSWORD)

    with Admin(node.url, node.admin_token) as admin:
        admin.create_topic(TOPIC, initial_segments=ACTIVE_SEGMENTS)
        admin.set_policy(TOPIC, {"enabled": False})
        admin.create_subscription(TOPIC, SUBSCRIPTION)
        if segments > ACTIVE_SEGMENTS:
            add_history(TopicName("public", "default", TOPIC), segments=segments)
        admin.publish_messages(TOPIC, [{"key": f"key-{number}", "value": "{}"} for number in range(100)])

    installation.copy_idle_topics(topics - 1)

    # The periodic tasks of three installations would take the cores from the one that is measured.
    for process in reversed(bench.processes.processes):
        if process is not node.process:
            process.stop()
    return node.url, node.process.pid


class Visitor:
    """A user who is logged in to one installation."""

    def __init__(self, browser: Browser, url: str) -> None:
        self._browser, self._url = browser, url

        # This context keeps its cache for the clicks.
        self._context = browser.new_context()
        log_in(self._context, url, USERNAME, PASSWORD)
        self._login: StorageState = self._context.storage_state()

    def warm_up(self) -> None:
        with open_tab(self._context) as tab:
            for page in (*PAGES, DJANGO_ADMIN):
                visit(tab, self._url, page)

    def visit_twice(self, pages: Sequence[Page]) -> Visits:
        visits = {}
        for page in pages:
            with self._browser.new_context(storage_state=self._login) as context:
                tab = open_tab(context)
                for kind in ("first visit", "later visit"):
                    visits[page.label, kind] = visit(tab, self._url, page)
        return visits

    def click_through(self) -> Visits:
        with open_tab(self._context) as tab:
            visit(tab, self._url, PAGES[-1])
            return {(page.label, "click"): click(tab, page) for page in PAGES}

    def open(self, page: Page) -> Tab:
        tab = open_tab(self._context)
        visit(tab, self._url, page)
        return tab


def compare_visits(
    before: list[Visits], now: list[Visits], admin: list[Visits], grown: list[Visits]
) -> Iterator[Comparison]:
    def times(rounds: list[Visits], page: Page, kind: str) -> list[float]:
        return [round(visits[page.label, kind].ready_ms) for visits in rounds]

    for kind, required in (("first visit", "<= 0.5"), ("later visit", "<= 0.6"), ("click", "<= 0.35")):
        for page in PAGES:
            yield Comparison(
                label=f"{page.label}, {kind}",
                unit="ms",
                sides=(VERSION, "Now"),
                baseline=times(before, page, kind),
                product=times(now, page, kind),
                required=required,
            )

    for page in PAGES:
        yield Comparison(
            label=f"{page.label}, requests of a first visit",
            unit="",
            product=[visits[page.label, "first visit"].requests for visits in now],
            required="<= 20",
            goal="<= 6",
        )

    for kind in ("first visit", "later visit"):
        yield Comparison(
            label=f"The slowest page, {kind}",
            unit="ms",
            sides=(DJANGO_ADMIN.label, "Console"),
            baseline=times(admin, DJANGO_ADMIN, kind),
            product=max((times(now, page, kind) for page in PAGES), key=sum),
            goal="<= 0.5",
        )

    for page in PAGES:
        yield Comparison(
            label=f"{page.label}, large installation",
            unit="ms",
            sides=("Small", "Large"),
            baseline=times(now, page, "later visit"),
            product=times(grown, page, "later visit"),
            required="<= 1.5",
            goal="<= 1.1",
        )


def compare_open_pages(bench: Bench, pids: dict[Visitor, int]) -> Comparison:
    """Measure the release's node and this one at the same time."""
    nodes = [psutil.Process(pid) for pid in pids.values()]

    def measure_cpu_ms() -> list[float]:
        seconds_before, started = [cpu_seconds(node) for node in nodes], time.monotonic()
        tabs[0].wait_for_timeout(bench.size(OPEN_SECONDS, quick=1) * 1000)

        page_minutes = len(PAGES) * (time.monotonic() - started) / 60
        used = [cpu_seconds(node) - earlier for node, earlier in zip(nodes, seconds_before, strict=True)]
        return [seconds * 1000 / page_minutes for seconds in used]

    with ExitStack() as stack:
        tabs = [stack.enter_context(visitor.open(page)) for page in PAGES for visitor in pids]
        (rounds,) = bench.interleave("open pages", measure_cpu_ms, warm_up_rounds=0)

    before, now = zip(*rounds, strict=True)
    return Comparison(
        label="Node CPU per open page and minute",
        unit="ms",
        sides=(VERSION, "Now"),
        baseline=before,
        product=now,
        required="<= 1",
        goal="<= 0.5",
    )
