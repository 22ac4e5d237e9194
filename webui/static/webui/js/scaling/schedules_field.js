/**
 * The policy form's editor for scaling schedules.
 * Like the other controls, it has a text value that is empty if inherited.
 */

import { createField } from "../kit/fields.js";
import { button, h, render } from "../kit/index.js";
import { FIELDS, toText } from "./policy_fields.js";

const INPUTS = {
  name: { label: "Name", placeholder: "Optional" },
  cron: { label: "Opens at (cron)", help: "Minute, hour, day, month, day of week" },
  timeZone: { label: "Time zone", placeholder: "UTC", suggestions: Intl.supportedValuesOf("timeZone") },
  durationSeconds: { label: "Duration (seconds)", inputmode: "numeric" },
  minSegments: { label: "Segments in the window", inputmode: "numeric" },
};
const EXAMPLE = {
  cron: "45 7 * * MON-FRI",
  timeZone: Intl.DateTimeFormat().resolvedOptions().timeZone,
  durationSeconds: 7200,
  minSegments: 4,
};

function readRow(row) {
  const filled = [...row.querySelectorAll("input")].filter((input) => input.value.trim());
  return Object.fromEntries(
    filled.map(({ dataset, inputMode, value }) => [
      dataset.property,
      inputMode === "numeric" && Number.isFinite(Number(value)) ? Number(value) : value.trim(),
    ]),
  );
}

export function schedulesField() {
  const { label, help } = FIELDS.get("schedules");
  const rows = h("div", { class: "stack" });
  const inherited = h("p", { class: "muted" });
  const ignore = h("input", { type: "checkbox" });
  const whenEmpty = h(
    "div",
    { class: "stack" },
    inherited,
    h("label", {}, ignore, " Ignore inherited schedules"),
  );
  const message = h("p", { class: "field-error", role: "alert" });
  const addButton = button("Add schedule", { icon: "plus", onclick: add });
  const control = h(
    "fieldset",
    { name: "schedules", class: "schedules stack", "aria-label": label, tabindex: -1 },
    h("p", { class: "muted" }, help),
    whenEmpty,
    rows,
    message,
    h("div", {}, addButton),
  );

  function createRow(schedule) {
    const row = h(
      "div",
      { class: "policy-fields schedule" },
      Object.entries(INPUTS).map(
        ([key, options]) =>
          createField({ ...options, name: undefined, value: schedule[key], "data-property": key }).element,
      ),
      button("Remove schedule", {
        variant: "quiet",
        icon: "trash-2",
        onclick: () => edit(() => row.remove(), addButton),
      }),
    );
    return row;
  }

  function add() {
    const row = createRow(EXAMPLE);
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
    name: "schedules",
    element: control,
    control,
    parse: JSON.parse,
    /** @param {import("../kit/api.js").ApiError} error */
    matches: ({ fields = {} }) =>
      fields.field === "schedules" || fields.violations?.some((text) => text.startsWith("schedules")),
    showInherited: (text) => render(inherited, control.value === "" && `Inherited: ${text}`),
    setError(text) {
      render(message, text);
      control.ariaInvalid = Boolean(text);
    },
  };
}
