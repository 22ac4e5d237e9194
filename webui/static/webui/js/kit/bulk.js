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
 * @property {(row: any, values: any) => import("./api.js").Request} request
 * @property {(row: any, values: any) => Promise<any>} [send] Replaces sending `request`.
 * @property {import("./fields.js").Field[]} [fields]
 * @property {(rows: any[]) => Promise<any>} [preview] Returns nodes that the user sees before confirming.
 * @property {boolean} [danger] Makes the user type the number of rows.
 *
 * @typedef {object} Bulk
 * @property {string} noun What a row is, such as "topic".
 * @property {(row: any) => string} name A row's full name, which must be unique.
 * @property {BulkAction[]} actions
 */

import * as api from "./api.js";
import { button, pill } from "./components.js";
import { h, render } from "./dom.js";
import * as format from "./format.js";
import { actionDialog } from "./forms.js";
import { live } from "./live.js";

/**
 * Track the selected rows, across pages and filters. `onChange` redraws the table.
 * @param {Bulk} bulk @param {() => void} onChange
 */
export function createSelection(bulk, onChange) {
  const selected = new Map();
  const isSelected = (row) => selected.has(bulk.name(row));

  function select(rows, checked) {
    for (const row of rows) {
      if (checked) selected.set(bulk.name(row), row);
      else selected.delete(bulk.name(row));
    }
    onChange();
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
      onclick: () => openAction(bulk, action, [...selected.values()], (row) => select([row], false)),
    });

  return {
    rowCheckbox: (row) => checkbox([row], `Select ${bulk.name(row)}`),
    pageCheckbox: (rows) => checkbox(rows, "Select all on this page"),
    toolbar: () =>
      selected.size > 0 &&
      h(
        "div",
        { key: "bulk", class: "row bulk-actions", role: "group", "aria-label": "Bulk actions" },
        h("b", { class: "nowrap" }, `${format.count(selected.size, bulk.noun)} selected`),
        bulk.actions.map(actionButton),
        button("Deselect", { variant: "quiet", onclick: () => select([...selected.values()], false) }),
      ),
  };
}

/**
 * Apply an action to one row at a time. Closing the dialog stops it, and submitting again retries the failures.
 * @param {Bulk} bulk @param {BulkAction} action @param {any[]} rows @param {(row: any) => void} onDone
 */
function openAction({ noun, name }, action, rows, onDone) {
  const { send = (row, values) => api.send(action.request(row, values)) } = action;
  const [done, errors] = [new Set(), new Map()];
  const list = h("ul", { class: "bulk-rows", tabindex: 0, "aria-label": "Selected" });
  const progress = h("div", { class: "notice stack", role: "status" });
  const counted = format.count(rows.length, noun);

  const describe = (row) =>
    h(
      "li",
      {},
      h("span", { class: "truncate", title: name(row) }, name(row)),
      done.has(row) && pill("Done", "success"),
      errors.has(row) && [pill("Failed", "danger"), h("p", { class: "field-error" }, errors.get(row))],
    );

  function showProgress() {
    render(list, [...errors.keys(), ...rows.filter((row) => !errors.has(row))].map(describe));
    render(
      progress,
      h("progress", { max: rows.length, value: done.size + errors.size, "aria-label": "Progress" }),
      h("p", {}, `${format.number(done.size)} of ${format.number(rows.length)} done`),
    );
  }

  async function sendAll(values) {
    errors.clear();
    showProgress();
    for (const row of rows.filter((each) => !done.has(each))) {
      if (!dialog.open) break;
      try {
        await send(row, values);
        done.add(row);
        onDone(row);
      } catch (error) {
        if (!(error instanceof api.ApiError)) throw error;
        errors.set(row, error.message);
      }
      showProgress();
    }
    if (done.size === rows.length) return;
    live.refresh();
    throw new api.ApiError(409, {
      reason: `Not done for ${format.count(rows.length - done.size, noun)}.`,
      hint: dialog.open ? "Submit again to retry." : "The selection shows what is left.",
    });
  }

  render(list, rows.map(describe));
  const dialog = actionDialog({
    title: `${action.label}: ${counted}`,
    submitLabel: action.label,
    description: h("div", { class: "stack" }, action.description, list, progress),
    fields: action.fields,
    preview: action.preview && (async () => action.preview?.(rows)),
    confirmText: action.danger ? counted : undefined,
    request: (values) => action.request(rows[0], values),
    send: sendAll,
    successMessage: `Done for ${counted}.`,
  });
}
