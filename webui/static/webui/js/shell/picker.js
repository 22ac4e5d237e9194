/**
 * A dialog that searches as the user types and opens the chosen result.
 * @typedef {{label: string, note?: string, icon: string, href?: string, open?: () => void}} Result
 */

import { api, debounce, h, icon, openDialog, render, uniqueId } from "../kit/index.js";

const MAX_SHORTCUTS = 5;

/**
 * Put first what the text names in full, and then what it names in another case.
 * @param {Result[]} results @param {string} text
 */
export function rankResults(results, text) {
  const isNamed = (/** @type {Result} */ { label, note }, fold = (/** @type {string} */ name) => name) =>
    [label, `${note}/${label}`].map(fold).includes(fold(text)) ||
    fold(text).endsWith(fold(`${label} of ${note}`));
  const rank = (result) => Number(isNamed(result)) + Number(isNamed(result, (name) => name.toLowerCase()));
  return results.toSorted((a, b) => rank(b) - rank(a));
}

/**
 * `shortcuts` are filtered in the browser. Enter waits for `search`, which may find an exact name,
 * unless the user has chosen a result with the arrow keys.
 * @param {{title: string, placeholder: string, shortcuts: Result[],
 *   search: (text: string) => Promise<{results: Result[], hasMore: boolean, emptyText?: string}>}} options
 */
export function openPicker({ title, placeholder, shortcuts, search }) {
  const list = h("div", { id: uniqueId(), role: "listbox", "aria-label": "Results" });
  const status = h("p", { class: "muted small", role: "status" });
  const input = h("input", {
    role: "combobox",
    "aria-label": title,
    "aria-controls": list.id,
    placeholder,
    maxlength: 255,
    oninput,
    onkeydown,
  });
  const scheduleSearch = debounce(runSearch);
  let results = [];
  let selected = 0;
  let latestEdit = 0;
  let opensFirstResult = false;
  let isSearching = false;
  let hasMoved = false;

  /** @param {Result} result */
  function choose({ href, open }) {
    if (!open) return location.assign(href);
    dialog.close();
    open();
  }

  function show() {
    render(
      list,
      results.map((result, index) =>
        h(
          "div",
          {
            id: `${list.id}-${index}`,
            role: "option",
            "aria-selected": index === selected,
            onclick: () => choose(result),
          },
          icon(result.icon),
          h(
            "div",
            { class: "row grow", translate: "no" },
            h("span", {}, result.label),
            h("span", { class: "muted small" }, result.note),
          ),
        ),
      ),
    );
    input.ariaExpanded = results.length > 0;
    input.setAttribute("aria-activedescendant", list.children[selected]?.id ?? "");
    list.children[selected]?.scrollIntoView({ block: "nearest" });
  }

  function oninput() {
    const text = input.value.trim();
    const matches = shortcuts.filter(({ label }) => label.toLowerCase().includes(text.toLowerCase()));
    results = rankResults(matches, text).slice(0, MAX_SHORTCUTS);
    selected = 0;
    opensFirstResult = hasMoved = false;
    isSearching = true;
    status.textContent = "Searching…";
    show();
    scheduleSearch(text, ++latestEdit);
  }

  async function runSearch(text, edit) {
    try {
      const found = await search(text);
      if (edit !== latestEdit) return;
      const chosen = results[selected];
      results = rankResults([...results, ...found.results], text);
      selected = hasMoved ? results.indexOf(chosen) : 0;
      if (found.hasMore) status.textContent = "There are more results. Keep typing to narrow them down.";
      else
        status.textContent = results.length
          ? "Use the arrow keys to select and Enter to open."
          : (found.emptyText ?? "No results. Try part of a name.");
      show();
    } catch (error) {
      if (!(error instanceof api.ApiError)) throw error;
      if (edit !== latestEdit) return;
      status.textContent = error.message;
    }

    isSearching = false;
    if (opensFirstResult && input.isConnected && results.length > 0) choose(results[0]);
  }

  function onkeydown(event) {
    if (event.isComposing) return;
    if (event.key === "Enter") {
      opensFirstResult = isSearching && !hasMoved && (input.value.trim() !== "" || results.length === 0);
      if (!opensFirstResult && results.length > 0) choose(results[selected]);
    }
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (!step || results.length === 0) return;
    event.preventDefault();
    hasMoved = true;
    opensFirstResult = false;
    selected = (selected + step + results.length) % results.length;
    show();
  }

  const dialog = openDialog({ title, content: h("div", { class: "picker stack" }, input, list, status) });
  oninput();
}
