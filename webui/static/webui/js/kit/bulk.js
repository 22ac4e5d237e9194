/**
 * Select a table's rows and apply an action to each of them.
 *
 * Each row gets its own requests, so the server authorizes and audits it like a single change.
 *
 * @typedef {object} BulkAction
 * @property {string} label A verb, such as "Delete".
 * @property {string} icon
 * @property {string} description
 * @property {import("./session.js").Permission} permission
 * @property {(row: any, values: any, rowPreview?: any) => Api.Request} [request]
 * @property {(rows: any[], options: any) => Promise<Element>} [open] Opens another dialog, in place of the one
 *   that sends each row's `request`. See `changeAction` in admin/changes.js.
 * @property {(row: any, values: any, rowPreview?: any) => Promise<any>} [send] Replaces sending `request`.
 * @property {import("./fields.js").Field[]} [fields]
 * @property {(rows: any[]) => ?string} [disabledReason] Says why the user may take the action on none of them.
 * @property {(row: any) => string|false|null} [skipReason] Says why the action must leave a row out.
 * @property {(row: any, values: any) => Promise<{note: any}>} [previewRow] Returns a `note` to show beside
 *   the row, and anything else that `preview` needs. A refusal is shown in its place.
 * @property {(rows: any[], values: any, rowPreviews: Map<any, any>) => Promise<any>} [preview] Returns nodes
 *   that the user sees before confirming.
 * @property {boolean} [danger] Makes the user type the number of rows.
 * @property {(rowPreview: any, values: any) => boolean} [isHarmful] Does the same if it is true for any row.
 * @property {boolean} [keepsSelection] Leaves the rows selected, because another action usually follows.
 *
 * @typedef {object} Bulk
 * @property {string} noun What a row is, such as "topic".
 * @property {(row: any) => string} name A row's full name, which must be unique.
 * @property {(row: any) => string} [namespace] The dialog counts the rows of each namespace.
 * @property {(rows: any[]) => ?string} [doubt] Says why a selection may be a mistake. The user must then
 *   type the number of rows.
 * @property {(rows: any[]) => Promise<any[]>} [findDeleted] Returns those that no longer exist.
 * @property {BulkAction[]} actions
 */

import * as api from "./api.js";
import { banner, button, openDialog, pill, toast } from "./components.js";
import { mapLimited } from "./concurrency.js";
import { h, render } from "./dom.js";
import { explainError } from "./error_text.js";
import * as format from "./format.js";
import { actionDialog, wasDeleted } from "./forms.js";
import { live } from "./live.js";
import { sendOnce } from "./send_once.js";
import { canOverrule, findOldest } from "./snapshots.js";

const MAX_NAMED_NAMESPACES = 12;
/** The change may have been made, and a second clearing would also skip the newer messages. */
export const OUTCOME_UNKNOWN = "pulsar_outcome_unknown";

/**
 * Track the selected rows, across pages and filters. `onChange` redraws the table.
 * @param {Bulk} bulk @param {() => void} onChange
 */
export function createSelection(bulk, onChange) {
  const selected = new Map();
  const isSelected = (row) => selected.has(bulk.name(row));
  /** @type {?BulkRun} */
  let lastRun = null;

  function select(rows, checked) {
    for (const row of rows) {
      if (checked) selected.set(bulk.name(row), row);
      else selected.delete(bulk.name(row));
    }
    lastRun = null;
    onChange();
  }

  /** Select these rows and no others. */
  function replace(rows) {
    selected.clear();
    select(rows, true);
  }

  /** Take newer data for the rows that are selected. */
  function refresh(rows) {
    for (const row of rows.filter(isSelected)) selected.set(bulk.name(row), row);
  }

  /** @param {BulkRun} run */
  function finish(run) {
    if (!run.action.keepsSelection) return select([...run.done], false);
    lastRun = run;
    onChange();
  }

  /** A deleted row has no checkbox any more, so the user could not deselect it. @param {BulkAction} action */
  async function start(action) {
    const rows = [...selected.values()];
    const deleted = (await bulk.findDeleted?.(rows)) ?? [];
    if (document.querySelector("dialog[open]")) return; // The user clicked again while waiting.

    if (deleted.length > 0) select(deleted, false);
    openAction(new BulkRun(bulk, action, rows, new Set(deleted)), finish);
  }

  const checkbox = (rows, label) =>
    h("input", {
      type: "checkbox",
      class: "select-row",
      "aria-label": label,
      checked: rows.every(isSelected),
      onchange: ({ target }) => select(rows, target.checked),
    });

  const actionButton = (action) =>
    button(`${action.label}…`, {
      icon: action.icon,
      variant: action.danger ? "danger" : "",
      permission: action.permission,
      scope: null,
      disabledReason: action.disabledReason?.([...selected.values()]),
      onclick: () => start(action),
    });

  const toolbar = () =>
    h(
      "div",
      { key: "bulk", class: "row bulk-actions", role: "group", "aria-label": "Bulk actions" },
      h(
        "div",
        { class: "row" },
        h("b", { class: "nowrap" }, `${format.count(selected.size, bulk.noun)} selected`),
        lastRun && resultButton(lastRun),
      ),
      bulk.actions.map(actionButton),
      button("Deselect", { variant: "quiet", onclick: () => replace([]) }),
    );

  return {
    replace,
    refresh,
    /** Return whether these rows and no others are selected. */
    equals: (rows) => rows.length === selected.size && rows.every(isSelected),
    rowCheckbox: (row) => checkbox([row], `Select ${bulk.name(row)}`),
    pageCheckbox: (rows) => checkbox(rows, "Select all on this page"),
    toolbar: () => selected.size > 0 && toolbar(),
  };
}

/** One action on a selection, and what it would do or has done to each row. */
class BulkRun {
  done = new Set();
  errors = new Map();
  unconfirmed = new Set();
  skipped = new Map();
  notes = new Map();
  isHarmful = false;
  /** The first error of the last attempt that the user may overrule. @type {?api.ApiError} */
  conflict = null;
  #latestPreview = 0;
  #rowPreviews = new Map();
  #send = sendOnce(api.send);

  /** @param {Bulk} bulk @param {BulkAction} action @param {any[]} selection @param {Set<any>} deleted */
  constructor(bulk, action, selection, deleted) {
    this.bulk = bulk;
    this.action = action;

    for (const row of selection) {
      const reason = deleted.has(row) ? "deleted meanwhile" : action.skipReason?.(row);
      if (reason) this.skipped.set(row, reason);
    }
    this.rows = selection
      .filter((row) => !this.skipped.has(row))
      .sort((a, b) => bulk.name(a).localeCompare(bulk.name(b)));
  }

  requestFor(row, values) {
    const { label, request } = this.action;
    if (!request) throw new TypeError(`The action "${label}" needs either request or open.`);
    return request(row, values, this.#rowPreviews.get(row));
  }

  get remaining() {
    return this.rows.filter((row) => !this.done.has(row) && !this.skipped.has(row));
  }

  get sendable() {
    return this.remaining.filter((row) => !this.unconfirmed.has(row));
  }

  discardPreview() {
    this.#latestPreview++;
    for (const row of this.remaining) this.notes.delete(row);
  }

  /** Preview the remaining rows. A later preview ends this one, whose result nobody then reads. */
  async preview(values, onProgress) {
    const { previewRow, preview, isHarmful } = this.action;
    const attempt = ++this.#latestPreview;
    const isCurrent = () => attempt === this.#latestPreview;
    const rowPreviews = new Map();

    await mapLimited(this.remaining, async (row) => {
      if (!previewRow || !isCurrent()) return;
      let note;
      try {
        rowPreviews.set(row, await previewRow(row, values));
        note = h("span", { class: "muted" }, rowPreviews.get(row).note);
      } catch (error) {
        if (!(error instanceof api.ApiError) || error.isTransient) throw error;
        note = h("p", { class: "field-error" }, explainError(error, this.action.fields));
      }
      if (isCurrent()) this.notes.set(row, note);
      onProgress();
    });

    if (!isCurrent()) return null;
    this.#rowPreviews = rowPreviews;
    this.isHarmful = [...rowPreviews.values()].some((rowPreview) => isHarmful?.(rowPreview, values));
    return preview?.(this.remaining, values, rowPreviews);
  }

  /** Apply the action to the sendable rows, until `isCancelled` returns true. */
  async send(values, onProgress, isCancelled) {
    const { send = (row) => this.#send(this.requestFor(row, values)) } = this.action;
    for (const row of this.sendable) this.errors.delete(row);
    this.conflict = null;
    onProgress();

    await mapLimited(this.sendable, async (row) => {
      if (isCancelled()) return;
      try {
        await send(row, values, this.#rowPreviews.get(row));
        this.done.add(row);
      } catch (error) {
        if (!(error instanceof api.ApiError)) throw error;
        if (wasDeleted(this.requestFor(row, values), error)) this.done.add(row);
        else this.errors.set(row, explainError(error, this.action.fields));
        if (error.code === OUTCOME_UNKNOWN) this.unconfirmed.add(row);
        if (error.fields.gone) this.skipped.set(row, error.reason);
        if (canOverrule(error)) this.conflict ??= error;
      }
      onProgress();
    });
  }

  /** Return a list item for each row, with the exceptions first. */
  describeRows() {
    const others = this.rows.filter((row) => !this.errors.has(row));
    return [...new Set([...this.errors.keys(), ...this.skipped.keys(), ...others])].map((row) =>
      h("li", {}, h("span", {}, this.bulk.name(row)), this.#describeOutcome(row)),
    );
  }

  #describeOutcome(row) {
    if (this.errors.has(row)) {
      const outcome = this.unconfirmed.has(row) ? pill("Unknown", "warning") : pill("Failed", "danger");
      return [outcome, h("p", { class: "field-error" }, this.errors.get(row))];
    }
    if (this.skipped.has(row)) return pill(`Left out: ${this.skipped.get(row)}`);

    const note = this.notes.get(row)?.cloneNode(true);
    return this.done.has(row) ? [note?.matches(".muted") && note, pill("Done", "success")] : note;
  }
}

/** @param {BulkRun} run */
const rowList = (run) =>
  h("ul", { class: "bulk-rows", tabindex: 0, "aria-label": "Selected" }, run.describeRows());

/** @param {BulkRun} run */
function resultButton(run) {
  const { action, done, rows } = run;
  const isComplete = done.size === rows.length;
  const open = () =>
    openDialog({ title: `${action.label}: results`, content: rowList(run) }).classList.add("bulk");
  return button(`${format.number(done.size)} of ${format.number(rows.length)} done`, {
    icon: isComplete ? "circle-check" : "circle-alert",
    variant: "quiet",
    title: "Show each result",
    onclick: open,
  });
}

/** @param {BulkRun} run */
function countByNamespace({ bulk, rows }) {
  if (!bulk.namespace) return null;
  const groups = [...Map.groupBy(rows, bulk.namespace)];
  const named = groups.slice(0, MAX_NAMED_NAMESPACES);
  return h(
    "div",
    { class: "row bulk-namespaces" },
    named.map(([namespace, members]) => pill(`${namespace} · ${format.number(members.length)}`, "accent")),
    groups.length > named.length && pill(format.count(groups.length - named.length, "more namespace")),
  );
}

/** @param {BulkRun} run @param {any[]} details */
function dialogTexts(run, ...details) {
  const { bulk, action, rows } = run;
  const counted = format.count(rows.length, bulk.noun);
  const doubt = bulk.doubt?.(rows);
  return {
    title: `${action.label}: ${counted}`,
    submitLabel: action.label,
    description: h(
      "div",
      { class: "stack bulk-summary" },
      h("p", { class: "muted" }, action.description),
      doubt && banner({ tone: "warning", title: doubt }),
      countByNamespace(run),
      details,
    ),
    successMessage: `Done for ${counted}.`,
  };
}

/** @param {BulkRun} run @param {(run: BulkRun) => void} onFinish */
async function openOwnDialog(run, onFinish) {
  const { bulk, action, rows } = run;
  const options = {
    ...dialogTexts(run, run.skipped.size > 0 && rowList(run)),
    confirmText: format.count(rows.length, bulk.noun),
    alwaysConfirms: Boolean(bulk.doubt?.(rows)),
    onSuccess() {
      run.done = new Set(rows);
      onFinish(run);
    },
  };

  try {
    (await action.open?.(rows, options))?.classList.add("bulk");
  } catch (error) {
    if (!(error instanceof api.ApiError)) throw error;
    toast(error.message, "danger");
  }
}

/**
 * Preview and apply an action. Closing the dialog stops it, and submitting again retries the failures.
 * @param {BulkRun} run @param {(run: BulkRun) => void} onFinish
 */
function openAction(run, onFinish) {
  const { bulk, action, rows } = run;
  if (rows.length === 0) {
    const reasons = [...new Set(run.skipped.values())].join(", ");
    return toast(`${action.label} does not apply to this selection: ${reasons}.`, "warning");
  }

  if (action.open) return openOwnDialog(run, onFinish);

  const list = rowList(run);
  const progress = h("div", { class: "notice stack", role: "status" });
  const counted = format.count(rows.length, bulk.noun);
  const doubt = bulk.doubt?.(rows);
  let isDrawPending = false;
  let hasStarted = false;

  function draw() {
    isDrawPending = false;
    render(list, run.describeRows());
    if (!hasStarted) return;
    render(
      progress,
      h("progress", { max: rows.length, value: run.done.size + run.errors.size, "aria-label": "Progress" }),
      h("p", {}, `${format.number(run.done.size)} of ${format.number(rows.length)} done`),
    );
  }

  // Drawing a long list takes longer than a request.
  function drawSoon() {
    if (!isDrawPending) requestAnimationFrame(draw);
    isDrawPending = true;
  }

  async function sendAll(values) {
    hasStarted = true;
    await run.send(values, drawSoon, () => !dialog.open);
    draw();
    onFinish(run);
    if (run.done.size === rows.length) return;

    live.refresh();
    const notDone = `Not done for ${format.count(rows.length - run.done.size, bulk.noun)}`;
    if (run.conflict) {
      const problem = `${notDone}, because someone else has made a change meanwhile`;
      const fields = { ...run.conflict.fields, problem };
      throw new api.ApiError(409, { code: run.conflict.code, reason: `${problem}.`, fields });
    }
    if (run.remaining.length === 0)
      throw new api.ApiError(409, { reason: `${notDone}.`, hint: "See the list." });
    if (run.sendable.length === 0) {
      const reason = `The outcome is unknown for ${format.count(run.remaining.length, bulk.noun)}.`;
      throw new api.ApiError(409, { reason, hint: "This dialog does not repeat the request." });
    }
    throw new api.ApiError(409, {
      reason: `Not done for ${format.count(run.sendable.length, bulk.noun)}.`,
      hint: dialog.open ? "Submit again to retry." : "They are still selected.",
    });
  }

  const hasPreview = action.preview || action.previewRow;
  const dialog = actionDialog({
    ...dialogTexts(run, list, progress),
    fields: action.fields,
    preview: hasPreview && ((values) => run.preview(values, drawSoon)),
    confirmText: action.danger || doubt ? counted : () => (run.isHarmful ? counted : null),
    request: (values) => run.requestFor(rows[0], values),
    send: sendAll,
    seenUnlessPreviewed: findOldest(rows),
  });

  dialog.classList.add("bulk");
  dialog.addEventListener("close", () => run.discardPreview());
  dialog.addEventListener("input", ({ target }) => {
    if (target.name === "confirmation") return;
    run.discardPreview();
    drawSoon();
  });
}
