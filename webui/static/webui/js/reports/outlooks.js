/** "What runs out first": the list of resources, and the chart of the chosen one. */

import { scopeUrl } from "../admin/scopes.js";
import {
  banner,
  byId,
  can,
  dayChart,
  emptyState,
  format,
  h,
  meter,
  params,
  pill,
  remoteTable,
  render,
} from "../kit/index.js";
import { chartDays, csvButton, getCapacity, INTERVAL_MS, WEEK_DAYS } from "./capacity.js";
import { addDays, shortDay } from "./days.js";
import { usageLink } from "./usage.js";

const DAYS_FOR_TREND = 14;
const HORIZON_DAYS = 90;
const WARNING_RATIO = 0.8;
const MAX_HEADROOM = 5;
const DAYS_AFTER_THE_END = 3;

const formatCores = (cores) => `${Number(cores.toFixed(2))} ${cores === 1 ? "core" : "cores"}`;
const BUSIEST = "Each day's busiest five minutes";
const LARGEST = "Each day's largest size";
const KINDS = {
  node_cpu: { label: "Node CPU", formatValue: formatCores, peak: BUSIEST },
  disk: { label: "Disk", formatValue: format.bytes, peak: LARGEST },
  wal: { label: "Write-ahead log", formatValue: format.byteRate, peak: BUSIEST },
  commits: { label: "Database commits", formatValue: format.rate, peak: BUSIEST },
  tenant_storage: { label: "Tenant limit", formatValue: format.bytes, peak: LARGEST },
  total_storage: { label: "Namespace quota", formatValue: format.bytes, peak: LARGEST },
  storage: { label: "Topic quota", formatValue: format.bytes, peak: LARGEST },
};

/** @param {Api.ResourceOutlook} outlook */
const outlookKey = ({ kind, owner }) => (owner ? `${kind}:${owner}` : kind);

/** @param {Api.ResourceOutlook} outlook */
function verdictText({ verdict, kind, daysLeft }) {
  return {
    reached: "Limit reached",
    runs_out: daysLeft ? `In about ${format.count(daysLeft, "day")}` : "Any day now",
    beyond_horizon: `Over ${HORIZON_DAYS} days`,
    no_clear_growth: "No clear growth",
    not_enough_data: "Too little data",
    no_limit: kind === "commits" ? "CPU not measured" : "No budget set",
    not_measured: "Not measured",
  }[verdict];
}

/** @param {Api.ResourceOutlook} outlook */
function verdictTone({ verdict, urgent }) {
  if (urgent) return "danger";
  return { runs_out: "warning", beyond_horizon: "success", no_clear_growth: "success" }[verdict];
}

/** @param {Api.ResourceOutlook} outlook */
function verdictNote({ verdict, runsOutOn, provisional, completeDays }) {
  if (verdict === "not_enough_data") return `${completeDays} of ${DAYS_FOR_TREND} days`;
  return verdict === "runs_out" && `${shortDay(runsOutOn)}${provisional ? ", provisional" : ""}`;
}

/** @param {Api.ResourceOutlook} outlook */
function useCell({ kind, used, limit }) {
  if (used === null) return h("span", { class: "muted" }, "Unknown");
  const { formatValue } = KINDS[kind];
  if (!limit) return formatValue(used);

  const ratio = used / limit;
  const tone = ratio >= 1 ? "danger" : ratio >= WARNING_RATIO ? "warning" : "";
  return h(
    "div",
    { class: "outlook-use" },
    h("span", {}, format.percent(ratio), h("span", { class: "muted" }, ` of ${formatValue(limit)}`)),
    meter(ratio, tone),
  );
}

/** @param {Api.ResourceOutlook} outlook */
function growthCell({ kind, weeklyGrowth }) {
  if (weeklyGrowth === null) return "–";
  return `${weeklyGrowth > 0 ? "+" : ""}${KINDS[kind].formatValue(weeklyGrowth)}`;
}

/** @param {Api.ResourceOutlook & {isCharted?: boolean}} outlook */
function nameCell(outlook) {
  function onclick() {
    params.set({ resource: outlookKey(outlook) });
    byId("outlook").scrollIntoView({ block: "nearest" });
  }
  return [
    h(
      "button",
      { type: "button", class: "link", "aria-current": outlook.isCharted, onclick },
      outlook.owner ?? KINDS[outlook.kind].label,
    ),
    h("p", { class: "muted small" }, outlook.owner ? KINDS[outlook.kind].label : "Cluster"),
  ];
}

/** @type {import("../kit/table.js").Column<Api.ResourceOutlook>[]} */
const COLUMNS = [
  { label: "Resource", fullText: ({ owner, kind }) => owner ?? KINDS[kind].label, cell: nameCell },
  { label: "In use", cell: useCell },
  { label: "Per week", numeric: true, cell: growthCell },
  {
    label: "Runs out",
    numeric: true,
    cell: (outlook) => [
      pill(verdictText(outlook), verdictTone(outlook)),
      h("p", { class: "muted small" }, verdictNote(outlook)),
    ],
  },
];

/**
 * Return the use in `days` days, on a straight line that meets the limit on the predicted day.
 * @param {Api.ResourceOutlook} outlook
 */
function project({ used, limit, daysLeft, weeklyGrowth }, days) {
  return used + days * (daysLeft ? (limit - used) / daysLeft : weeklyGrowth / WEEK_DAYS);
}

/** @param {Api.ResourceOutlook} outlook */
function drawChart(chart, outlook, reportDay) {
  const { kind, peaks, limit, verdict, daysLeft } = outlook;
  const futureDays =
    { runs_out: daysLeft + DAYS_AFTER_THE_END, beyond_horizon: DAYS_FOR_TREND }[verdict] ?? 0;
  const past = chartDays(peaks[0]?.day ?? reportDay, reportDay);
  const future = Array.from({ length: futureDays }, (_, index) => addDays(reportDay, index + 1));
  const days = [...past, ...future];

  const byDay = new Map(peaks.map((peak) => [peak.day, peak]));
  const projected = days.map((_, index) => {
    const daysAhead = index - past.length + 1;
    return daysAhead < 0 ? null : project(outlook, daysAhead);
  });
  // A distant limit would flatten the use.
  const isLimitNear = verdict === "runs_out" || peaks.some(({ value }) => limit <= MAX_HEADROOM * value);

  const series = [
    { label: KINDS[kind].peak, color: "accent", values: days.map((day) => byDay.get(day)?.value ?? null) },
    futureDays > 0 && { label: "At this growth", color: "accent", dashed: true, values: projected },
    limit && isLimitNear && { label: "Limit", color: "danger", dashed: true, values: days.map(() => limit) },
  ];
  chart.update({
    labels: days.map(shortDay),
    isPartial: days.map((day) => byDay.get(day)?.complete === false),
    series: series.filter(Boolean),
    formatValue: KINDS[kind].formatValue,
  });
}

/** @param {Api.ResourceOutlook} outlook */
function heading(outlook, reportDay) {
  const { kind, owner, used, limit, verdict, earliestDays, latestDays } = outlook;
  const { label, formatValue } = KINDS[kind];
  const latest = latestDays > HORIZON_DAYS ? "much later" : shortDay(addDays(reportDay, latestDays));
  const range =
    verdict === "runs_out" &&
    earliestDays !== latestDays &&
    ` Likely between ${shortDay(addDays(reportDay, earliestDays))} and ${latest}.`;

  return [
    h(
      "div",
      { class: "row" },
      h("h3", { class: "grow" }, label, owner && [" of ", h("a", { href: scopeUrl(owner) }, owner)]),
      used !== null &&
        h("span", { class: "muted" }, formatValue(used), limit ? ` of ${formatValue(limit)}` : ""),
    ),
    h("p", { class: "muted" }, outlook.summary, range),
  ];
}

/** @param {Api.ResourceOutlook} outlook */
function explanation(outlook, reportDay) {
  const { kind, used, peaks, fix, urgent, growingNamespaces, nodes, busiestNode, busiestNodeRatio } = outlook;
  const lastWeek = peaks.filter(({ day }) => day > addDays(reportDay, -WEEK_DAYS));
  const spike = KINDS[kind].peak === BUSIEST && lastWeek.find(({ value }) => value > used);
  const growing = growingNamespaces.map((name, index) => [index > 0 && ", ", usageLink(name)]);
  return [
    growing.length > 0 && h("p", {}, h("span", { class: "muted" }, "Growing most: "), growing),
    spike && h("p", { class: "muted" }, `The single spike on ${shortDay(spike.day)} does not count as use.`),
    nodes > 1 && h("p", { class: "muted" }, `The limit allows for the loss of one of the ${nodes} nodes.`),
    busiestNode &&
      h(
        "p",
        { class: "muted" },
        `The busiest node, ${busiestNode}, peaked at ${format.percent(busiestNodeRatio)} of its CPU.`,
      ),
    fix && banner({ tone: urgent ? "warning" : "accent", text: fix }),
  ];
}

async function load(page) {
  const { day, outlooks, nextOffset } = await getCapacity("scalable-capacity/outlooks", page);
  const charted = outlooks.find((outlook) => outlookKey(outlook) === params.get("resource")) ?? outlooks[0];
  const rows = outlooks.map((outlook) => ({ ...outlook, isCharted: outlook === charted }));
  return { rows, nextOffset, day, charted };
}

export function mountOutlooks() {
  const chart = dayChart(byId("outlook-chart"), { label: "Use and limit by day", heightPx: 220 });

  function onShow({ charted, day }) {
    byId("outlook").hidden = !charted;
    render(byId("outlook-tools"), charted && csvButton("what runs out", "outlooks.csv"));
    if (!charted) return;

    render(byId("outlook-heading"), heading(charted, day));
    render(byId("outlook-notes"), explanation(charted, day));
    drawChart(chart, charted, day);
  }

  const empty = () =>
    emptyState({
      icon: "hourglass",
      title: "No storage quota to watch",
      text: can("superuser")
        ? "The report has no resources."
        : "Quotas appear here if you may look up all of their topics. The nodes, the disk and the write-ahead log need a superuser.",
    });

  const table = remoteTable(byId("outlooks"), {
    label: "Resources",
    prefix: "resource-",
    key: outlookKey,
    columns: COLUMNS,
    pageSize: 8,
    intervalMs: INTERVAL_MS,
    load,
    onShow,
    empty,
  });
  params.subscribe(["resource"], table.refresh);
  return table;
}
