/**
 * The policy form's editor for recurring or for one-time scaling windows.
 * Like the other controls, it has a text value that is empty if inherited.
 */

import { explainError } from "../kit/error_text.js";
import { createField } from "../kit/fields.js";
import { button, format, h, render } from "../kit/index.js";
import { formatMinConsumers, parseMinConsumers } from "./min_consumers.js";
import { FIELDS, toText } from "./policy_fields.js";

const DAY_MS = 86_400_000;
const SHARED_INPUTS = {
  timeZone: { label: "Time zone", placeholder: "UTC", suggestions: Intl.supportedValuesOf("timeZone") },
  durationSeconds: { label: "Duration (seconds)", inputmode: "numeric" },
  minSegments: { label: "Segments in the window", inputmode: "numeric" },
  minConsumers: { label: "Consumers in the window", placeholder: "Optional, such as billing=8" },
};
const KINDS = {
  schedules: {
    noun: "recurring window",
    opening: { cron: { label: "Opens at (cron)", help: "Minute, hour, day, month, day of week" } },
    example: () => ({ cron: "45 7 * * MON-FRI" }),
    replacesInherited: true,
  },
  oneTimeSchedules: {
    noun: "one-time window",
    opening: { startsAt: { label: "Date and time", type: "datetime-local" } },
    example: () => ({ startsAt: `${format.inputTime(Date.now() + DAY_MS).slice(0, 10)}T07:45` }),
    errorCode: "scaling_window_ended",
  },
};

/** Text that is not understood stays, and the server refuses it. @param {HTMLInputElement} input */
function readInput({ dataset, inputMode, value }) {
  if (dataset.property !== "minConsumers")
    return inputMode === "numeric" && Number.isFinite(Number(value)) ? Number(value) : value.trim();

  try {
    return parseMinConsumers(value);
  } catch {
    return value.trim();
  }
}

function readRow(row) {
  const filled = [...row.querySelectorAll("input")].filter((input) => input.value.trim());
  return Object.fromEntries(filled.map((input) => [input.dataset.property, readInput(input)]));
}

/** @param {string} name The policy field. */
export function schedulesField(name) {
  const { label, help } = FIELDS.get(name);
  const { noun, opening, example, replacesInherited, errorCode } = KINDS[name];
  const inputs = { name: { label: "Name", placeholder: "Optional" }, ...opening, ...SHARED_INPUTS };

  const rows = h("div", { class: "stack" });
  const inherited = h("p", { class: "muted" });
  const ignore = h("input", { type: "checkbox" });
  const whenEmpty = h(
    "div",
    { class: "stack" },
    inherited,
    replacesInherited && h("label", {}, ignore, " Ignore inherited windows"),
  );
  const message = h("p", { class: "field-error", role: "alert" });
  const addButton = button(`Add ${noun}`, { icon: "plus", onclick: add });
  const control = h(
    "fieldset",
    { name, class: "schedules stack", "aria-label": label, tabindex: -1 },
    h("p", { class: "muted" }, help),
    whenEmpty,
    rows,
    message,
    h("div", {}, addButton),
  );

  const withInputLabels = (text) =>
    text.replace(/\b[a-z]+[A-Z]\w+/g, (key) => (key in inputs ? `“${inputs[key].label}”` : key));

  /** @type {WeakMap<Element, Map<string, ReturnType<typeof createField>>>} */
  const fieldsByRow = new WeakMap();

  /** Return the input of a path such as `schedules[0].durationSeconds`. @param {string} [path] */
  function findField(path = "") {
    const [list, index, key] = path.split(/\W+/);
    return list === name ? fieldsByRow.get(rows.children[Number(index)])?.get(key) : undefined;
  }

  function createRow(schedule) {
    const texts = { ...schedule, minConsumers: formatMinConsumers(schedule.minConsumers) };
    const fields = new Map(
      Object.entries(inputs).map(([key, options]) => [
        key,
        createField({ ...options, name: undefined, value: texts[key], "data-property": key }),
      ]),
    );
    const row = h(
      "div",
      { class: "policy-fields schedule" },
      [...fields.values()].map((field) => field.element),
      button(`Remove ${noun}`, {
        variant: "quiet",
        icon: "trash-2",
        onclick: () => edit(() => row.remove(), addButton),
      }),
    );
    fieldsByRow.set(row, fields);
    return row;
  }

  function add() {
    const row = createRow({
      ...example(),
      timeZone: format.timeZone(),
      durationSeconds: 7200,
      minSegments: 4,
    });
    edit(() => rows.append(row), row.querySelector("input"));
  }

  function edit(change, nextFocus) {
    change();
    whenEmpty.hidden = rows.children.length > 0;
    nextFocus.focus();
    control.dispatchEvent(new Event("input", { bubbles: true }));
  }

  Object.defineProperty(control, "value", {
    get: () => (rows.children.length > 0 || ignore.checked ? toText([...rows.children].map(readRow)) : ""),
    set(text) {
      rows.replaceChildren(...JSON.parse(text || "[]").map(createRow));
      ignore.checked = text === "[]";
      whenEmpty.hidden = rows.children.length > 0;
    },
  });

  return {
    name,
    element: control,
    control,
    /** @param {import("../kit/api.js").ApiError} error */
    explain: ({ reason, fields: { problem } }) => (problem ? `Check ${withInputLabels(problem)}.` : reason),
    /** @param {import("../kit/api.js").ApiError} error */
    matches: ({ code, fields = {} }) =>
      (errorCode && code === errorCode) ||
      fields.field === name ||
      findField(fields.field) !== undefined ||
      fields.violations?.some((text) => text.startsWith(name)),
    showInherited: (text) => render(inherited, control.value === "" && `Inherited: ${text}`),
    /** @param {string} text @param {import("../kit/api.js").ApiError} [error] */
    setError(text, error) {
      for (const row of rows.children) {
        for (const field of fieldsByRow.get(row)?.values() ?? []) field.setError("");
      }

      const blamed = findField(error?.fields?.field);
      if (blamed && error) blamed.setError(explainError(error));
      render(message, blamed ? "" : text);
      control.ariaInvalid = Boolean(text);
    },
  };
}
