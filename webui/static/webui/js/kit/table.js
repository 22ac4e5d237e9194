/** Paged, sortable tables that keep their state in the URL. */

/**
 * @template [Row=any]
 * @typedef {object} Column
 * @property {string} label
 * @property {(row: Row) => any} cell Returns text or nodes.
 * @property {string} [sort] The sort key. Without it, the column is not sortable.
 * @property {(row: Row) => any} [value] The value that `localTable` sorts by. Defaults to `row[sort]`.
 * @property {boolean} [numeric] Aligns right and sorts in descending order first.
 * @property {boolean} [highestFirst] Sorts in descending order first, although the cells are text.
 * @property {(row: Row) => string} [fullText] Truncates the cell to the room that the other columns leave,
 *   with this text as its tooltip.
 * @property {number} [priority] 2 hides the column on small laptops and phones, and 1 only on phones.
 * @property {boolean} [pinned] Keeps the last column in view while the others scroll. One that is labelled
 *   "Actions" is pinned by default.
 * @property {boolean} [phoneLabel] Repeats the label in the cell where a stacked table hides its headings.
 * @property {(row: Row) => string} [phoneNote] Text below the cell on phones, in place of hidden columns.
 */

/** @typedef {{limit: number, offset: number, sort?: string, descending?: boolean}} TableQuery */

/**
 * @template [Row=any]
 * @typedef {object} TableOptions
 * @property {string} label The accessible name.
 * @property {Column<Row>[]} columns
 * @property {(row: Row) => string|number} key Identifies a row across refreshes.
 * @property {() => Node} empty Returns the empty state.
 * @property {string} [sort] The default sort key. A leading "-" means descending.
 * @property {number} [pageSize]
 * @property {boolean} [paged] False hides the pager.
 * @property {import("./bulk.js").Bulk} [bulk] Lets the user select rows and act on all of them.
 * @property {{filename: string, fields: Record<string, (row: Row) => any>}} [csv] Lets the user save all
 *   matching rows. See `toCsv`.
 * @property {() => void} [onSelect] Called when the selection has changed.
 * @property {Element} [tools] Receives the buttons that select and export all matching rows.
 * @property {string[]} [dependsOn] URL parameters that filter the rows. A change returns to the first page.
 * @property {string} [prefix] Prefix of the `sort` and `offset` parameters, for pages with several tables.
 */

import { createSelection } from "./bulk.js";
import { button, download, toast } from "./components.js";
import { toCsv } from "./csv.js";
import { h, render } from "./dom.js";
import * as format from "./format.js";
import { poll } from "./live.js";
import { params } from "./url.js";

/** One request returns this many rows, so a selection of all matches is from one moment. */
const MAX_SELECTED_ROWS = 1000;
const MAX_EXPORTED_ROWS = 10_000;
const collator = new Intl.Collator("en", { numeric: true });

/**
 * Show rows that the server pages and sorts, and keep them up to date. Returns the `poll` handle,
 * with the `selection` if there is `bulk`.
 * `load({limit, offset, sort, descending})` returns `{rows, nextOffset?, total?, totalExact?}`.
 * `onShow` receives that result just before the table shows it.
 * @template {{rows: any[]}} Page
 * @param {Element} element
 * @param {TableOptions<Page["rows"][number]> & {load: (query: TableQuery) => Promise<Page>,
 *   onShow?: (page: Page) => void, intervalMs?: number}} options
 */
export function remoteTable(element, { load, onShow, intervalMs = 10_000, ...options }) {
  const table = createTable(element, options, { reload: () => polling.refresh(), load });
  function show(page) {
    onShow?.(page);
    table.show(page);
  }
  const polling = poll({ element, intervalMs, load: () => load(table.query()), show });
  return { ...polling, selection: table.selection };
}

/**
 * Page and sort rows in the browser. Pass all rows to the result's `update` whenever they change.
 * With `bulk`, the result also has the `selection`.
 * @param {Element} element @param {TableOptions & {filter?: (row: any) => boolean}} options
 */
export function localTable(element, { filter = () => true, ...options }) {
  let allRows = [];
  const table = createTable(element, options, { reload: () => update(allRows), load });

  /** @param {TableQuery} query */
  function load({ limit, offset, sort, descending }) {
    const rows = allRows.filter(filter);
    if (sort) {
      const value = options.columns.find((column) => column.sort === sort)?.value ?? ((row) => row[sort]);
      rows.sort((a, b) => compare(value(a), value(b)) * (descending ? -1 : 1));
    }
    return { rows: rows.slice(offset, offset + limit), total: rows.length };
  }

  function update(newRows) {
    allRows = newRows;
    table.selection?.refresh(allRows);
    table.show(load(table.query()));
  }
  return { update, selection: table.selection };
}

function compare(a, b) {
  if (typeof a === "string" || typeof b === "string") return collator.compare(a ?? "", b ?? "");
  return (a ?? -Infinity) - (b ?? -Infinity) || 0;
}

function hasMore({ rows, nextOffset, total }, offset) {
  return nextOffset === undefined ? offset + rows.length < total : nextOffset !== null;
}

/** Read the matching rows, by default in the source's own order. */
async function loadMatches(load, maxRows, order = {}) {
  const rows = [];
  while (rows.length < maxRows) {
    const offset = rows.length;
    const page = await load({ limit: MAX_SELECTED_ROWS, offset, ...order });
    rows.push(...page.rows);
    if (page.rows.length === 0 || !hasMore(page, offset)) return { rows, isComplete: true };
  }
  return { rows, isComplete: false };
}

/**
 * Read the matching rows in a table's order, each of them once.
 * @param {Function} load @param {Pick<TableQuery, "sort"|"descending">} order @param {(row: any) => any} key
 */
export async function loadInOrder(load, order, key) {
  const sorted = await loadMatches(load, MAX_EXPORTED_ROWS, order);
  const ranks = new Map(sorted.rows.map((row, index) => [key(row), index]));
  if (!sorted.isComplete || sorted.rows.length < MAX_SELECTED_ROWS) {
    return { ...sorted, rows: [...ranks.values()].map((index) => sorted.rows[index]) };
  }

  // A row whose figure changes between two requests can be in neither page. The source's own order is stable.
  const all = await loadMatches(load, MAX_EXPORTED_ROWS);
  const rank = (row) => ranks.get(key(row)) ?? sorted.rows.length;
  return { ...all, rows: all.rows.sort((a, b) => rank(a) - rank(b)) };
}

/** @param {Column} column */
const columnClasses = ({ label, numeric, priority, pinned = label === "Actions" }) => [
  numeric && "numeric",
  priority && `priority-${priority}`,
  pinned && "row-actions",
];
const joinClasses = (classes) => classes.filter(Boolean).join(" ") || null;

/**
 * @param {Element} element @param {TableOptions} options
 * @param {{reload: () => void, load: Function}} source
 */
function createTable(
  element,
  {
    label,
    columns,
    key,
    empty,
    sort: defaultSort = "",
    pageSize = 25,
    paged = true,
    dependsOn = [],
    prefix = "",
    bulk,
    csv,
    tools,
    onSelect,
  },
  { reload, load },
) {
  const sortParam = `${prefix}sort`;
  const offsetParam = `${prefix}offset`;
  const goTo = (offset) => params.set({ [offsetParam]: offset > 0 ? offset : null });
  const selection = bulk && createSelection(bulk, showSelection);
  let shownPage;
  params.subscribe([offsetParam], reload);
  params.subscribe([sortParam, ...dependsOn], () => (params.get(offsetParam) ? goTo(0) : reload()));

  /** @returns {TableQuery} */
  function query() {
    const requested = params.get(sortParam, "");
    const order = columns.some((column) => column.sort === requested.replace(/^-/, ""))
      ? requested
      : defaultSort;
    const page = { limit: pageSize, offset: params.integer(offsetParam, 0) };
    return order ? { ...page, sort: order.replace(/^-/, ""), descending: order.startsWith("-") } : page;
  }

  function heading(column, index) {
    const { sort, descending } = query();
    const isSorted = column.sort && column.sort === sort;
    const direction = descending ? "descending" : "ascending";
    const willDescend = isSorted ? !descending : column.numeric || column.highestFirst;
    const onclick = () => params.set({ [sortParam]: (willDescend ? "-" : "") + column.sort });
    return h(
      "th",
      { scope: "col", class: joinClasses(columnClasses(column)), "aria-sort": isSorted ? direction : null },
      index === 0 && selection?.pageCheckbox(shownPage.rows),
      column.sort ? h("button", { type: "button", onclick }, column.label) : column.label,
    );
  }

  function pager(page) {
    const { rows, total, totalExact = true } = page;
    const { offset } = query();
    const end = offset + rows.length;
    const hasNext = hasMore(page, offset);
    if (offset === 0 && !hasNext) return null;
    const ofTotal = total === undefined ? "" : ` of ${format.number(total)}${totalExact ? "" : "+"}`;
    return h(
      "div",
      { class: "row pager" },
      h(
        "span",
        { class: "muted small grow" },
        `${format.number(offset + 1)}–${format.number(end)}${ofTotal}`,
      ),
      button("Previous", {
        disabledReason: !offset && "This is the first page.",
        onclick: () => goTo(offset - pageSize),
      }),
      button("Next", { disabledReason: !hasNext && "This is the last page.", onclick: () => goTo(end) }),
    );
  }

  function showSelection() {
    show(shownPage);
    onSelect?.();
  }

  async function selectMatches() {
    const { rows, isComplete } = await loadMatches(load, MAX_SELECTED_ROWS);
    if (isComplete) selection?.replace(rows);
    else toast(`Narrow the list to ${format.number(MAX_SELECTED_ROWS)} rows to select them all.`, "warning");
  }

  async function exportMatches({ filename, fields }) {
    const { sort, descending } = query();
    const { rows, isComplete } = await loadInOrder(load, { sort, descending }, key);
    download(`${filename}.csv`, toCsv(rows, fields), "text/csv");
    if (!isComplete) toast(`The file has only the first ${format.number(rows.length)} rows.`, "warning");
  }

  function toolButtons({ total, totalExact = true }) {
    const report = (error) => toast(error.message, "danger");
    return [
      selection &&
        total > 1 &&
        button(`Select all ${format.number(total)}${totalExact ? "" : "+"} matching`, {
          icon: "list-checks",
          variant: "quiet",
          onclick: () => selectMatches().catch(report),
        }),
      csv &&
        button("Export CSV", {
          icon: "download",
          variant: "quiet",
          onclick: () => exportMatches(csv).catch(report),
        }),
    ];
  }

  /** @param {Column} column */
  function cell(column, index, row) {
    const { numeric, fullText, phoneNote } = column;
    const content = column.cell(row);
    return h(
      "td",
      {
        class: joinClasses([...columnClasses(column), !numeric && fullText && "truncate"]),
        title: fullText?.(row),
        "data-label": column.phoneLabel ? column.label : null,
        "data-note": phoneNote?.(row) || null,
      },
      index === 0 && selection
        ? h("div", { class: "selectable" }, selection.rowCheckbox(row), h("div", { class: "grow" }, content))
        : content,
    );
  }

  function show(page) {
    shownPage = page;
    selection?.refresh(page.rows);
    if (tools) render(tools, page.rows.length > 0 && toolButtons(page));
    if (page.rows.length === 0) return query().offset > 0 ? goTo(0) : render(element, empty());

    const cells = (row) => columns.map((column, index) => cell(column, index, row));
    render(
      element,
      selection?.toolbar(),
      h(
        "div",
        { class: "table-scroll", tabindex: 0, role: "group", "aria-label": label },
        h(
          "table",
          { "aria-label": label },
          h("thead", {}, h("tr", {}, columns.map(heading))),
          h(
            "tbody",
            {},
            page.rows.map((row) => h("tr", { key: key(row) }, cells(row))),
          ),
        ),
      ),
      paged && pager(page),
    );
  }

  return { query, show, selection };
}
