/** The controls of the time range and the time zone. */

import { createField } from "../kit/fields.js";
import {
  button,
  byId,
  format,
  h,
  icon,
  live,
  MAX_RANGE_MS,
  MIN_RANGE_MS,
  openDialog,
  params,
  render,
  setTimeRange,
  TIME_RANGES,
  timeRange,
} from "../kit/index.js";

const ZOOM_FACTOR = 2;

export function mountTimeRange() {
  const select = /** @type {HTMLSelectElement} */ (byId("time-range"));
  select?.addEventListener("change", () => params.set({ range: select.value }));
  byId("choose-range")?.addEventListener("click", openRangeDialog);
  function show() {
    updateLinks();
    if (!select) return;
    const range = timeRange();
    const choices = [...TIME_RANGES, ...(range.isFixed ? [[range.key, { label: "Fixed range" }]] : [])];
    select.replaceChildren(...choices.map(([value, { label }]) => h("option", { value }, label)));
    select.value = range.key;
    const isZoneOfLink = format.timeZone() !== format.ownTimeZone();
    render(byId("range-bar"), (range.isFixed || isZoneOfLink) && rangeBar(range));
    render(byId("time-zone"), format.timeZone() !== format.BROWSER_ZONE && format.timeZone());
  }
  params.subscribe(["range", "tz"], show);
  params.subscribe(["tz"], () => live.refresh());
  show();
}

function updateLinks() {
  for (const link of /** @type {NodeListOf<HTMLAnchorElement>} */ (
    document.querySelectorAll("a[data-page], a.brand, .breadcrumbs a")
  )) {
    const url = new URL(link.href);
    for (const name of ["range", "tz"]) {
      if (params.get(name)) url.searchParams.set(name, params.get(name));
      else url.searchParams.delete(name);
    }
    link.href = url.href;
  }
}

function rangeBar({ label, fromMs, toMs, durationMs, isFixed }) {
  const move = (name, iconName, fromShift, toShift) =>
    button("", {
      icon: iconName,
      "aria-label": name,
      title: name,
      onclick: () => setTimeRange(fromMs + fromShift * durationMs, toMs + toShift * durationMs),
    });
  const [inward, outward] = [(1 - 1 / ZOOM_FACTOR) / 2, (ZOOM_FACTOR - 1) / 2];
  function backToNow() {
    params.set({ range: null });
    byId("time-range").focus();
  }
  return h(
    "div",
    { class: "alert" },
    icon("history"),
    h(
      "p",
      { class: "grow", role: "status" },
      h("b", {}, `${label} (${format.timeZone()})`),
      isFixed && " · Tiles, statuses and backlogs still show the present.",
    ),
    isFixed &&
      h(
        "div",
        { class: "row" },
        move("Earlier", "chevron-left", -0.5, -0.5),
        move("Longer range", "zoom-out", -outward, outward),
        move("Shorter range", "zoom-in", inward, -inward),
        move("Later", "chevron-right", 0.5, 0.5),
        button("Back to now", { onclick: backToNow }),
      ),
  );
}

function openRangeDialog() {
  const range = timeRange();
  const initial = [range.fromMs, range.toMs].map(format.inputTime);
  const timeField = (label, value, check) =>
    createField({
      name: label.toLowerCase(),
      label,
      value,
      type: "datetime-local",
      step: 1,
      min: "1970-01-02T00:00",
      max: "9999-01-01T00:00",
      required: true,
      parse: (text, earlier) => check(format.parseInputTime(text, earlier.tz), earlier),
    });
  const fields = [
    createField({
      name: "tz",
      label: "Time zone",
      value: format.timeZone(),
      suggestions: ["UTC", ...Intl.supportedValuesOf("timeZone")],
      help: "Applies to the times below and on every page. This browser remembers it.",
      parse(zone) {
        if (!format.isTimeZone(zone)) throw new Error("Enter a time zone such as UTC or Europe/Berlin.");
        return zone;
      },
    }),
    timeField("From", initial[0], (fromMs) => fromMs),
    timeField("To", initial[1], (toMs, { from }) => {
      if (toMs - from >= MIN_RANGE_MS && toMs - from <= MAX_RANGE_MS) return toMs;
      throw new Error(
        `Choose an end that is ${format.duration(MIN_RANGE_MS)} to ${format.duration(MAX_RANGE_MS)} after the start.`,
      );
    }),
  ];
  let hasEditedTimes = false;
  for (const { element } of fields.slice(1)) element.addEventListener("input", () => (hasEditedTimes = true));

  function apply(event) {
    event.preventDefault();
    const values = {};
    // If only the zone changes, the range stays the same period.
    for (const field of hasEditedTimes ? fields : fields.slice(0, 1)) {
      try {
        values[field.name] = field.value(values);
      } catch (error) {
        field.setError(error.message);
        return field.element.querySelector("input").focus();
      }
    }
    if (values.tz !== format.timeZone()) format.rememberTimeZone(values.tz);
    params.set({ tz: values.tz });
    if (hasEditedTimes) setTimeRange(values.from, values.to);
    dialog.close();
  }

  const content = h(
    "form",
    { class: "form", novalidate: true, onsubmit: apply },
    fields.map((field) => field.element),
    h(
      "p",
      { class: "muted small" },
      "Charts go back 7 days, in coarser steps after 1 and 24 hours. You can also drag across a chart.",
    ),
    h(
      "div",
      { class: "row form-buttons" },
      button("Cancel", { onclick: () => dialog.close() }),
      button("Apply", { type: "submit", variant: "primary" }),
    ),
  );
  const dialog = openDialog({ title: "Choose a time range", content });
}
