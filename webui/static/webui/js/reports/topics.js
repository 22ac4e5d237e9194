/** The table of a report's topics, and the charts and keys of the chosen one. */

import {
  button,
  byId,
  can,
  facts,
  format,
  h,
  meter,
  params,
  pill,
  render,
  svg,
  timeChart,
  timeRange,
  topicUrl,
} from "../kit/index.js";
import { textPreview } from "../messages/values.js";
import { loadTone, MAX_RATIO } from "../topic/dag/load.js";
import { formatLoad, formatMinutes, shortName } from "./days.js";

const HOTTEST_SHADE = 5;
const MIN_KEY_SHARE = 0.01;
const MAX_KEYS = 6;
const MAX_HEADROOM = 20;
const HISTORY_DELAY_MS = 60_000;

/** A link that charts a topic. */
export function topicLink(topic, attributes) {
  const url = new URL(location.href);
  url.searchParams.set("topic", shortName(topic));
  function onclick(event) {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    params.set({ topic: shortName(topic) });
    byId("topic-report").scrollIntoView({ block: "nearest" });
  }
  return h("a", { href: url.href, onclick, ...attributes }, shortName(topic));
}

function heatColor(load) {
  if (load === null) return "var(--border-strong)";
  const position = Math.min(load / MAX_RATIO, 1) * HOTTEST_SHADE;
  const [lower, upper] = [Math.floor(position), Math.ceil(position)];
  return `color-mix(in srgb, var(--heat-${lower}), var(--heat-${upper}) ${(position - lower) * 100}%)`;
}

/** @param {Api.TopicReport} report @param {Api.DailyReport} row */
function heatStrip({ points }, { fromMs, toMs, stepMs }) {
  const viewBox = `0 0 ${(toMs - fromMs) / stepMs} 1`;
  return svg(
    "svg",
    { class: "heat-strip", viewBox, preserveAspectRatio: "none", "aria-hidden": true },
    points.map(({ atMs, peakLoad }) =>
      svg(
        "rect",
        { x: (atMs - fromMs) / stepMs, width: 1, height: 1, style: { fill: heatColor(peakLoad) } },
        svg("title", {}, `${format.time(atMs)}: ${formatLoad(peakLoad)}`),
      ),
    ),
  );
}

/** @param {Api.TopicReport} report */
const countMessages = ({ messages, messagesExact }, formatValue) =>
  (messagesExact === false ? "≈ " : "") + formatValue(messages);

const measure = (label, sort, formatValue) => ({
  label,
  sort,
  numeric: true,
  cell: (row) => formatValue(row[sort]),
});

/**
 * Each row also has its `report`, and whether it `isCharted`.
 * @type {import("../kit/table.js").Column<Api.TopicReport & {report: Api.DailyReport, isCharted: boolean}>[]}
 */
export const TOPIC_COLUMNS = [
  {
    label: "Topic",
    fullText: (row) => shortName(row.topic),
    cell: (row) => topicLink(row.topic, { "aria-current": row.isCharted }),
  },
  { label: "Busiest segment over time", cell: (row) => heatStrip(row, row.report) },
  { ...measure("Messages", "messages", format.compact), cell: (row) => countMessages(row, format.compact) },
  measure("Peak load", "peakLoad", (load) => pill(formatLoad(load), loadTone(load))),
  measure("Overloaded", "overloadedMinutes", formatMinutes),
];

const between = (low, high) => (low === high ? low : `${low} to ${high}`);

/** @param {Api.TopicReport} report */
function keyList({ topic, keys }) {
  const note = (text) => h("p", { class: "muted small" }, text);
  if (keys.length === 0)
    return note(
      can("read", shortName(topic))
        ? "No key stood out in the samples."
        : "Keys require the read permission on this topic.",
    );
  // Among many equally busy keys, the samples name some by chance.
  const busy = keys.filter(({ shareAtLeast }) => shareAtLeast >= MIN_KEY_SHARE).slice(0, MAX_KEYS);
  if (busy.length === 0)
    return note(
      `No key stood out. None had more than about ${format.percent(Math.max(keys[0].shareAtMost, MIN_KEY_SHARE))} of the messages.`,
    );
  const traceLink = (key) =>
    h(
      "a",
      {
        class: "truncate",
        href: topicUrl(topic, "messages", { view: "trace", key }),
        title: "Trace this key",
      },
      textPreview(key),
    );
  const unknownKey = (digest) =>
    h(
      "span",
      { class: "truncate muted", title: "No message with this key was found." },
      `Unknown key ${digest}`,
    );
  /** @param {Api.ReportKey} key */
  const row = ({ key, digest, shareAtLeast, shareAtMost }) =>
    h(
      "li",
      {},
      digest ? unknownKey(key) : traceLink(key),
      meter(shareAtLeast, shareAtLeast >= 0.5 ? "warning" : ""),
      h("span", { class: "numeric" }, between(format.percent(shareAtLeast), format.percent(shareAtMost))),
    );
  return [
    h("ul", { class: "hot-keys" }, busy.map(row)),
    note("Shares of the messages, estimated from samples."),
  ];
}

/** @param {Api.TopicReport} topic */
function describeThreshold({ splitThresholds: { msgRateIn }, thresholdsChanged }) {
  if (msgRateIn === undefined) return "Unknown";
  return `${format.rate(msgRateIn)} per segment${thresholdsChanged ? ", after a change on this day" : ""}`;
}

/** @param {Api.TopicReport} topic */
function topicFacts(topic) {
  return [
    h("h2", {}, "This topic"),
    facts({
      Messages: countMessages(topic, format.number),
      "Bytes in": format.bytes(topic.bytesIn),
      "Peak rate": format.rate(topic.peakRate),
      "Splits at": describeThreshold(topic),
      Segments: between(format.number(topic.fewestSegments), format.number(topic.mostSegments)),
      "Busiest segment":
        topic.peakLoad === null ? "Unknown" : `Up to ${format.percent(topic.peakLoad)} of its threshold`,
      Imbalance: topic.skew ? `${format.number(topic.skew)}× the mean` : "Not measured",
      "Time with traffic": formatMinutes(topic.minutes),
      "Time overloaded": formatMinutes(topic.overloadedMinutes),
      ...(topic.unjudgedMinutes && { "Threshold unknown for": formatMinutes(topic.unjudgedMinutes) }),
    }),
    h("h2", {}, "Busiest keys"),
    keyList(topic),
  ];
}

/** Return a function that shows one topic of a report. */
export function mountTopic() {
  const load = timeChart(byId("load-chart"), {
    label: "Load against capacity",
    formatValue: format.rate,
    heightPx: 250,
  });
  const busiest = timeChart(byId("segment-chart"), {
    label: "Load of the busiest segment",
    formatValue: format.percent,
    heightPx: 120,
    legend: false,
  });
  /** @param {Api.TopicReport} topic @param {Api.DailyReport} report */
  return (topic, { fromMs, toMs, stepMs, createdAtMs }) => {
    const byTime = new Map(topic.points.map((point) => [point.atMs, point]));
    const times = Array.from(
      { length: Math.ceil((toMs - fromMs) / stepMs) },
      (_, step) => fromMs + step * stepMs,
    );
    // A sealed segment's minute reaches the history before the others', which would look like a drop.
    // That minute stays if it has the peak which the report names.
    const peak = topic.points.toSorted((a, b) => b.peakLoad - a.peakLoad)[0];
    if (times.length > 2 && createdAtMs - toMs < HISTORY_DELAY_MS && peak?.atMs !== times.at(-1)) times.pop();
    /** @returns {import("../kit/charts.js").Series["points"]} */
    const line = (name) => times.map((atMs) => [atMs, byTime.get(atMs)?.[name] ?? null]);
    const zoom = timeRange();
    const range = zoom.isFixed ? zoom : { fromMs, toMs: Math.max(times.at(-1), fromMs + stepMs) };
    // A distant capacity would flatten the load.
    const lowest = Math.min(...topic.points.map(({ capacity }) => capacity ?? Infinity));
    const isNear = lowest <= MAX_HEADROOM * topic.peakRate;
    const lines = [
      { label: "Messages in", points: line("meanRate") },
      stepMs > 60_000 && { label: "Busiest minute", points: line("peakRate"), color: "accent", dashed: true },
      isNear && {
        label: "Capacity",
        points: line("capacity"),
        color: "success",
        isLimit: true,
      },
    ];
    load.update(lines.filter(Boolean), range);
    busiest.update(
      [
        { label: "Busiest segment", points: line("peakLoad"), color: "load-high" },
        {
          label: "Split threshold",
          points: times.map((atMs) => [atMs, 1]),
          color: "danger",
          dashed: true,
          isLimit: true,
        },
      ],
      range,
    );
    render(
      byId("topic-heading"),
      h("h2", {}, "Load against capacity"),
      h(
        "span",
        { class: "grow" },
        h("a", { href: topicUrl(topic.topic), translate: "no" }, shortName(topic.topic)),
      ),
      lowest === Infinity
        ? pill("The thresholds of this day are unknown")
        : !isNear && pill(`Capacity is off the chart: ${format.rate(lowest)}`, "success"),
      zoom.isFixed && button("Reset zoom", { icon: "zoom-out", onclick: () => params.set({ range: null }) }),
    );
    render(byId("topic-facts"), topicFacts(topic));
  };
}
