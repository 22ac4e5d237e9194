/** "Usage and load of a period": any kept days, by tenant, namespace, topic or property. */

import {
  banner,
  bindFilters,
  byId,
  emptyState,
  format,
  h,
  params,
  pill,
  remoteTable,
  render,
  segmented,
} from "../kit/index.js";
import { csvButton, getCapacity, INTERVAL_MS, topicCell } from "./capacity.js";
import { describeDays, formatMinutes, shortDay } from "./days.js";

const PERIODS = { "this-month": "This month", "last-month": "Last month" };
const GROUPINGS = { tenant: "Tenants", namespace: "Namespaces", topic: "Topics", property: "Property" };
const DEFAULT_PROPERTY = "owner";

/** @type {Partial<Record<keyof Api.PeriodSums, {label: string, formatValue: (value: number) => string}>>} */
const MEASURES = {
  messagesIn: { label: "Messages in", formatValue: format.compact },
  bytesIn: { label: "Bytes in", formatValue: format.bytes },
  bytesOut: { label: "Bytes out", formatValue: format.bytes },
  meanStorageBytes: { label: "Mean storage", formatValue: format.bytes },
  segmentHours: { label: "Segment-hours", formatValue: format.compact },
  peakLoad: { label: "Peak load", formatValue: format.percent },
  overloadedMinutes: { label: "Overloaded", formatValue: formatMinutes },
};
const LOAD_MEASURES = ["peakLoad", "overloadedMinutes"];
const TRAFFIC_MEASURES = ["messagesIn", "bytesIn", "bytesOut"];

/**
 * A figure that lacks a part of its days or topics is a lower bound.
 * @param {Api.PeriodSums} sums @param {string} measure
 */
function formatMeasure(sums, measure) {
  const value = /** @type {Record<string, any>} */ (sums)[measure];
  if (value === null) return "Unknown";

  const text = MEASURES[/** @type {keyof Api.PeriodSums} */ (measure)]?.formatValue(value);
  const lacksLoad = LOAD_MEASURES.includes(measure) && !sums.loadComplete;
  const lacksTraffic = TRAFFIC_MEASURES.includes(measure) && !sums.trafficComplete;
  if (!lacksLoad && !lacksTraffic) return text;
  return value ? `≥ ${text}` : "None known";
}

/** @param {Api.PeriodGroup} group */
function groupLabel({ tenant, namespace, topic, propertyKnown, propertyValue }) {
  if (tenant) return topic ?? namespace ?? tenant;
  if (!propertyKnown) return "Not recorded on these days";
  return propertyValue === null ? "Not set" : propertyValue || "Empty";
}

/** @param {Api.PeriodGroup} group */
function groupCell(group) {
  const label = groupLabel(group);
  if (group.deleted) return [pill("Deleted"), " ", h("span", { translate: "no" }, label)];
  if (group.topic) return topicCell(group);

  const isName = group.tenant || group.propertyValue;
  return [
    h("span", isName ? { translate: "no" } : { class: "muted" }, label),
    h("span", { class: "muted small nowrap" }, ` · ${format.count(group.topicCount, "topic")}`),
  ];
}

/** @type {import("../kit/table.js").Column<Api.PeriodGroup>[]} */
const COLUMNS = [
  { label: "Name", fullText: groupLabel, cell: groupCell },
  ...Object.entries(MEASURES).map(([measure, { label }]) => ({
    label,
    sort: measure,
    numeric: true,
    priority: measure === "bytesIn" ? undefined : 1,
    cell: (/** @type {Api.PeriodGroup} */ group) => formatMeasure(group, measure),
  })),
];

function chosenGrouping() {
  const grouping = params.get("period-by") ?? "";
  return Object.hasOwn(GROUPINGS, grouping) ? grouping : "namespace";
}

/** @param {import("../kit/table.js").TableQuery} page */
async function load({ limit, offset, sort, descending }) {
  const period = params.get("period") || "this-month";
  const grouping = chosenGrouping();
  const property = params.get("period-property")?.trim() || DEFAULT_PROPERTY;
  const query = {
    period,
    sort,
    descending,
    ...(grouping === "property" ? { property } : { groupBy: grouping }),
  };

  const report = await getCapacity("scalable-capacity/period", { ...query, limit, offset });
  return { rows: report.groups, nextOffset: report.nextOffset, report, query };
}

/** @param {Api.PeriodReport} report */
function gapsBanner({ total, missingDays, partialDays, daysLackingLoad }) {
  const notes = [
    missingDays.length > 0 && `Missing, and not counted: ${describeDays(missingDays)}.`,
    partialDays.length > 0 && `Only partly recorded: ${describeDays(partialDays)}.`,
    daysLackingLoad.length > 0 && `No complete load report: ${describeDays(daysLackingLoad)}.`,
  ].filter(Boolean);
  return total && notes.length > 0 && banner({ title: "Some days are incomplete", text: notes.join(" ") });
}

/** @param {Api.PeriodSums} total */
function totalTiles(total) {
  return Object.entries(MEASURES).map(([measure, { label }]) =>
    h(
      "div",
      { class: "measure kpi" },
      h("span", { class: "muted small" }, label),
      h("strong", {}, formatMeasure(total, measure)),
    ),
  );
}

export function mountPeriod() {
  const first = /** @type {HTMLInputElement} */ (byId("period-first"));
  const last = /** @type {HTMLInputElement} */ (byId("period-last"));
  /** @type {string|null} */
  let firstKeptDay = null;

  /** @param {HTMLInputElement} edited */
  function selectDays(edited) {
    if (!first.validity.valid || !last.validity.valid) return;
    params.set({ period: first.value <= last.value ? `${first.value}..${last.value}` : edited.value });
  }
  first.onchange = () => selectDays(first);
  last.onchange = () => selectDays(last);

  /** @param {Awaited<ReturnType<typeof load>>} page */
  function onShow({ report, query }) {
    firstKeptDay = report.firstKeptDay;
    // Setting the value would interrupt a user who is typing a date.
    if (document.activeElement !== first) first.value = report.firstDay;
    if (document.activeElement !== last) last.value = report.lastDay;

    const days = `${report.firstDay}..${report.lastDay}`;
    render(
      byId("period-tools"),
      report.total && csvButton("the period", "period.csv", { ...query, period: days }),
    );
    render(byId("period-gaps"), gapsBanner(report));
    render(byId("period-totals"), report.total && totalTiles(report.total));
  }

  function showControls() {
    const grouping = chosenGrouping();
    const period = params.get("period") || "this-month";
    byId("period-property").hidden = grouping !== "property";
    render(
      byId("period-choice"),
      segmented({
        label: "Period",
        options: PERIODS,
        value: period,
        onchange: (/** @type {string} */ value) => params.set({ period: value }),
      }),
    );
    render(
      byId("period-grouping"),
      segmented({
        label: "Group the period by",
        options: GROUPINGS,
        value: grouping,
        onchange: (/** @type {string} */ value) => params.set({ "period-by": value }),
      }),
    );
  }
  params.subscribe(["period", "period-by"], showControls);
  showControls();

  return remoteTable(byId("period"), {
    load,
    label: "Usage and load of the period",
    prefix: "period-",
    key: (group) => JSON.stringify([groupLabel(group), group.deleted, group.propertyValue]),
    columns: COLUMNS,
    sort: "-bytesIn",
    pageSize: 10,
    dependsOn: ["period", "period-by", ...bindFilters(byId("period-filters"))],
    intervalMs: INTERVAL_MS,
    onShow,
    empty: () =>
      emptyState({
        title: "No usage was recorded on these days",
        text: firstKeptDay
          ? `The records start on ${shortDay(firstKeptDay)}.`
          : "The next report starts the records.",
      }),
  });
}
