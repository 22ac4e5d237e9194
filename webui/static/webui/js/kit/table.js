/**
 * Paged, sortable tables that keep their state in the URL.
 *
 * @typedef {object} Column
 * @property {string} label
 * @property {(row: any) => any} cell Returns text or nodes.
 * @property {string} [sort] The sort key. Without it, the column is not sortable.
 * @property {(row: any) => any} [value] The value that `localTable` sorts by. Defaults to `row[sort]`.
 * @property {boolean} [numeric] Aligns right and sorts in descending order first.
 * @property {(row: any) => string} [fullText] Truncates the cell to the room that the other columns leave,
 *   with this text as its tooltip.
 *
 * @typedef {object} TableOptions
 * @property {string} label The accessible name.
 * @property {Column[]} columns
 * @property {(row: any) => string|number} key Identifies a row across refreshes.
 * @property {() => Node} empty Returns the empty state.
 * @property {string} [sort] The default sort key. A leading "-" means descending.
 * @property {number} [pageSize]
 * @property {boolean} [paged] False hides the pager.
 * @property {import("./bulk.js").Bulk} [bulk] Lets the user select rows and act on all of them.
 * @property {string[]} [dependsOn] URL parameters that filter the rows. A change returns to the first page.
 * @property {string} [prefix] Prefix of the `sort` and `offset` parameters, for pages with several tables.
 */

import { createSelection } from "./bulk.js";
import { button } from "./components.js";
import { h, render } from "./dom.js";
import * as format from "./format.js";
import { poll } from "./live.js";
import { params } from "./url.js";

const collator = new Intl.Collator("en", { numeric: true });

/**
 * Show rows that the server pages and sorts, and keep them up to date. Returns the `poll` handle.
 * `load({limit, offset, sort, descending})` returns `{rows, nextOffset?, total?, totalExact?}`.
 * `onShow` receives that result just before the table shows it.
 * @param {Element} element
 * @param {TableOptions & {load: Function, onShow?: Function, intervalMs?: number}} options
 */
export function remoteTable(element, { load, onShow, intervalMs = 10_000, ...options }) {
  const table = createTable(element, options, () => polling.refresh());
  function show(page) {
    onShow?.(page);
    table.show(page);
  }
  const polling = poll({ element, intervalMs, load: () => load(table.query()), show });
  return polling;
}

/**
 * Page and sort rows in the browser. Pass all rows to the result's `update` whenever they change.
 * @param {Element} element @param {TableOptions & {filter?: (row: any) => boolean}} options
 */
export function localTable(element, { filter = () => true, ...options }) {
  let allRows = [];
  const table = createTable(element, options, () => update(allRows));

  function update(newRows) {
    allRows = newRows;
    const { limit, offset, sort, descending } = table.query();
    const rows = allRows.filter(filter);
    if (sort) {
      const value = options.columns.find((column) => column.sort === sort)?.value ?? ((row) => row[sort]);
      rows.sort((a, b) => compare(value(a), value(b)) * (descending ? -1 : 1));
    }
    table.show({ rows: rows.slice(offset, offset + limit), total: rows.length });
  }
  return { update };
}

function compare(a, b) {
  if (typeof a === "string" || typeof b === "string") return collator.compare(a ?? "", b ?? "");
  return (a ?? -Infinity) - (b ?? -Infinity) || 0;
}

/** @param {Element} element @param {TableOptions} options @param {() => void} reload */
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
  },
  reload,
) {
  const sortParam = `${prefix}sort`;
  const offsetParam = `${prefix}offset`;
  const goTo = (offset) => params.set({ [offsetParam]: offset > 0 ? offset : null });
  const selection = bulk && createSelection(bulk, () => show(shownPage));
  let shownPage;
  params.subscribe([offsetParam], reload);
  params.subscribe([sortParam, ...dependsOn], () => (params.get(offsetParam) ? goTo(0) : reload()));

  /** @returns {{limit: number, offset: number, sort?: string, descending?: boolean}} */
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
    const onclick = () =>
      params.set({ [sortParam]: ((isSorted ? !descending : column.numeric) ? "-" : "") + column.sort });
    return h(
      "th",
      { scope: "col", class: column.numeric && "numeric", "aria-sort": isSorted ? direction : null },
      index === 0 && selection?.pageCheckbox(shownPage.rows),
      column.sort ? h("button", { type: "button", onclick }, column.label) : column.label,
    );
  }

  function pager({ rows, nextOffset, total, totalExact = true }) {
    const { offset } = query();
    const end = offset + rows.length;
    const hasNext = nextOffset === undefined ? end < total : nextOffset !== null;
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

  function show(page) {
    shownPage = page;
    if (page.rows.length === 0) return query().offset > 0 ? goTo(0) : render(element, empty());
    const cells = (row) =>
      columns.map(({ numeric, fullText, cell }, index) =>
        h(
          "td",
          { class: numeric ? "numeric" : fullText && "truncate", title: fullText?.(row) },
          index === 0 && selection?.rowCheckbox(row),
          cell(row),
        ),
      );
    render(
      element,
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
      selection?.toolbar(),
    );
  }

  return { query, show };
}
