"""Try a form of the console with bad values, twice in a row, and from a tab that has missed both changes."""

import asyncio
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import httpx
from playwright.async_api import Error, Locator, Request

from tests.support.console import Console
from tests.support.ws.peers import run_sync

Values = Mapping[str, str | bool]
"""By the name of a field, or by a selector in brackets."""

DONE = "^done"
API_WORDS = re.compile(
    r"`|\$\.|Errno|Malformed|parameter|endpoint|force=true|\*\*\*|e\+\d|\['|\b[a-z]+[A-Z][a-z]+|/tmp/|Traceback"
)
DIALOG = "dialog[data-trial][open]"
ERRORS = ".field-error:not(:empty), [role=alert] .alert, .preview .alert:is(.danger, :has(button))"
IS_SETTLED = """([selector, errors]) => {
  const dialog = document.querySelector(selector);
  if (!dialog || (errors && dialog.querySelector(errors))) return true;
  return !dialog.querySelector("[type=submit]:disabled, .preview.stale:not(:empty)");
}"""
KEEP_TOASTS = """() => {
  window.expiredToasts = [];
  const keep = (changes) => window.expiredToasts.push(...changes.flatMap((each) => [...each.removedNodes]));
  new MutationObserver(keep).observe(document.querySelector("#toasts"), { childList: true });
}"""
READ_OUTCOME = """([selector, errors]) => {
  const join = (nodes) => [...nodes].map((node) => node.textContent).join(" ");
  const dialog = document.querySelector(selector);
  const toasts = [...(window.expiredToasts ?? []), ...document.querySelectorAll("#toasts .alert")];
  if (!dialog) return `done: ${join(toasts)}`;
  const text = join(dialog.querySelectorAll(errors));
  return text && `refused: ${text}`;
}"""


@dataclass(frozen=True)
class Attempt:
    """How an attempt differs from the first. `told` matches "done: TOASTS" or "refused: ERRORS"."""

    told: str = DONE
    values: Values = field(default_factory=dict)
    opens: Sequence[str] | None = None
    page: str | None = None


@dataclass(frozen=True)
class Form:
    """A form and what must happen to it.

    Attributes:
        page: Its path.
        opens: The controls to press: a name, "TEXT OF A ROW > NAME", "css=SELECTOR" or "FIELD := VALUE".
        values: Those of the first attempt, which succeeds.
        result: "PATH" or "PATH#FIELD" of the API, and a pattern for its final compact JSON or status.
        bad: Changes to `values`, each with the error that appears beside the last of its fields.
        again: The attempt that follows the first, without a reload.
        late: The attempt of a second tab, which has filled in the form before the first.
        navigates: Whether success loads another page.
        prepare: Runs before the trial, on a thread.
    """

    page: str
    opens: Sequence[str]
    values: Values = field(default_factory=dict)
    result: tuple[str, str] | None = None
    bad: Sequence[tuple[Values, str]] = ()
    again: Attempt = Attempt()
    late: Attempt = Attempt()
    navigates: bool = False
    prepare: Callable[[], object] | None = None


class Tab:
    def __init__(self, console: Console) -> None:
        self.console, self.page = console, console.page
        self.dialog = self.page.locator(DIALOG)
        self._requests: set[Request] = set()
        self.page.on("request", self._start_request)
        self.page.on("requestfinished", self._end_request)
        self.page.on("requestfailed", self._end_request)

    def _start_request(self, request: Request) -> None:
        self._requests.add(request)

    def _end_request(self, request: Request) -> None:
        self._requests.discard(request)

    async def open(self, path: str) -> None:
        await self.page.goto("about:blank")
        self._requests.clear()  # Those of a page that was left may never end.
        await self.console.open(path)

    async def open_form(self, controls: Sequence[str]) -> None:
        await self._wait_for_requests()
        for control in controls:
            await self._press(control)
        await self.page.locator("dialog[open]:has([type=submit])").last.evaluate(
            "dialog => { dialog.dataset.trial = window.isOldPage = true; }"
        )

    async def _wait_for_requests(self) -> None:
        """A user is slower than the reload that follows a change."""
        async with asyncio.timeout(120):
            while self._requests:  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def _press(self, control: str) -> None:
        if control.startswith("css="):
            return await self.page.locator(control).first.click()

        name, is_input, value = control.partition(" := ")
        if is_input:
            return await self.page.locator(f"[name={name}]").fill(value)

        row, _, name = control.rpartition(" > ")
        scope: Any = self.page.locator("tr, li, .problem-group", has_text=row) if row else self.page
        if name.startswith("Select "):
            return await scope.get_by_label(name, exact=True).check()
        button, link = (scope.get_by_role(role, name=name, exact=True) for role in ("button", "link"))
        return await button.or_(link).first.click()

    async def fill(self, values: Values) -> Values:
        """Return the values that take the edits back."""
        earlier = {}
        for name, value in values.items():
            earlier[name] = await _replace_value(self._find_field(name), value)
        return dict(reversed(earlier.items()))

    async def fill_known(self, usual: Values, changes: Values) -> None:
        """Leave out the `usual` values that this form lacks, because an attempt may open another form."""
        for name, value in {**usual, **changes}.items():
            if name in changes or await self._find_field(name).count():
                await self.fill({name: value})

    def _find_field(self, name: str) -> Locator:
        return self.dialog.locator(name if name.startswith("[") else f"[name={name}]")

    async def wait_for_preview(self, *, may_fail: bool) -> None:
        await self.page.wait_for_function(IS_SETTLED, arg=[DIALOG, may_fail and ERRORS])

    async def submit(self, told: str) -> str:
        """Type any confirmation, submit the form, and return the outcome."""
        await self.wait_for_preview(may_fail=told != DONE)
        for label in await self.dialog.locator(".field:has([name=confirmation]) b").all_inner_texts():
            await self.fill({"confirmation": label})
        await self.dialog.locator("form").evaluate_all("forms => forms[0]?.requestSubmit()")

        outcome = await self.page.wait_for_function(READ_OUTCOME, arg=[DIALOG, ERRORS])
        return str(await outcome.json_value())

    async def close_dialogs(self) -> None:
        await self.page.locator("dialog").evaluate_all("all => all.forEach((dialog) => dialog.close())")


async def _replace_value(control: Locator, value: str | bool) -> str | bool:
    if isinstance(value, bool):
        was_checked = await control.is_checked()
        await control.set_checked(value)
        return was_checked

    earlier, kind = await control.evaluate("control => [control.value, control.type]")
    if kind == "select-one":
        await control.select_option(value)
    elif kind == "file":
        await control.set_input_files({"name": "a.yaml", "mimeType": "text/plain", "buffer": value.encode()})
    else:
        await control.fill(value)
    return str(earlier)


class Trials:
    """Collects the `faults` of many forms, so that one run shows them all."""

    def __init__(self, first: Console, second: Console) -> None:
        self.console = first
        self.faults: list[str] = []
        self._tab, self._late_tab = Tab(first), Tab(second)

    async def run(self, *forms: Form) -> None:
        for form in forms:
            try:
                await self._try(form)
            except Error as error:
                dialogs = await self._tab.page.locator("dialog").all_inner_texts()
                self._report(form, "stuck", f"{error.message[:300]} {dialogs}")

    async def _try(self, form: Form) -> None:
        tab, late_tab, again, late = self._tab, self._late_tab, form.again, form.late
        if form.prepare:
            await run_sync(form.prepare)

        await late_tab.open(late.page or form.page)
        await late_tab.open_form(late.opens or form.opens)
        await late_tab.fill_known(form.values, late.values)
        await late_tab.wait_for_preview(may_fail=True)
        await late_tab.page.evaluate(KEEP_TOASTS)  # Its form may close long before its turn.

        await tab.open(form.page)
        await tab.open_form(form.opens)
        await tab.fill(form.values)
        for values, message in form.bad:
            await self._try_bad_value(form, values, message)
        await self._finish(form, tab, "first", DONE)

        if form.navigates or again.page:
            await tab.open(again.page or form.page)
        await tab.open_form(again.opens or form.opens)
        await tab.fill_known(form.values, again.values)
        await self._finish(form, tab, "again", again.told)

        await self._finish(form, late_tab, "late", late.told)
        if form.result:
            self._check_result(form, *form.result)

    async def _try_bad_value(self, form: Form, values: Values, message: str) -> None:
        tab = self._tab
        earlier = await tab.fill(values)
        outcome = await tab.submit(message)

        beside = await tab.dialog.locator(f"[name={list(values)[-1]}] ~ .field-error").all_text_contents()
        if not any(text and message in text for text in beside) or API_WORDS.search(outcome):
            self._report(form, f"bad value (beside: {any(beside)})", outcome)
        await tab.fill({name: form.values.get(name, value) for name, value in earlier.items()})

    async def _finish(self, form: Form, tab: Tab, attempt: str, told: str) -> None:
        outcome = await tab.submit(told)
        if not re.search(told, outcome) or API_WORDS.search(outcome):
            self._report(form, attempt, outcome)

        is_leaving = form.navigates and tab is self._tab and outcome.startswith("done")
        if not is_leaving or await tab.page.locator("dialog").count():
            await tab.close_dialogs()
        if is_leaving:
            await tab.page.wait_for_function("() => !window.isOldPage")

    def _check_result(self, form: Form, path: str, pattern: str) -> None:
        path, _, key = path.partition("#")
        try:
            body = self.console.call("GET", path)
            found = json.dumps(body[key] if key else body, separators=(",", ":"))
        except httpx.HTTPStatusError as error:
            found = str(error.response.status_code)
        if not re.search(pattern, found):
            self._report(form, "result", found[:600])

    def _report(self, form: Form, stage: str, text: str) -> None:
        self.faults.append(f"{form.page} {form.opens[-1]}, {stage}: {text}")
