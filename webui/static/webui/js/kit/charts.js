/** Charts over time and by day, sparklines and KPI tiles. */

import { annotations, MARK_STRIP_PX } from "./annotations.js";
import { h, svg } from "./dom.js";
import * as format from "./format.js";
import { config } from "./session.js";
import { dragToZoom } from "./time_range.js";

const SERIES_COLORS = ["accent", "success", "load-high", "danger", "load-normal", "muted"];
const DAY_MS = 86_400_000;
const TICK_STEPS_MS = [1, 2, 5, 10, 15, 30, 60, 120, 360, 720, 1440, 2880, 10_080].map(
  (minutes) => minutes * 60_000,
);
const TICK_SPACING_PX = 80;
const DURATION_STEPS_MS = [1, 2, 5, 10, 15, 30].map((seconds) => seconds * 1000).concat(TICK_STEPS_MS);
const MAX_VALUE_TICKS = 5;
const ANNOTATION_MARGIN_PX = 6;
const probes = new Map();
let library;

/**
 * Resolve a token such as "accent" to `rgba(…)` for a canvas.
 * Resolve it again on the document's "themechange" event.
 */
export function color(token, opacity = 1) {
  // Adding an element makes the browser compute the page's styles again, so each token keeps its probe.
  if (!probes.has(token))
    probes.set(
      token,
      document.body.appendChild(h("span", { hidden: true, style: { color: `var(--${token})` } })),
    );

  const [red, green, blue] = getComputedStyle(probes.get(token)).color.match(/[\d.]+/g) ?? [];
  return `rgba(${red}, ${green}, ${blue}, ${opacity})`;
}

/** A small trend line that starts at zero. Missing values leave a gap. */
export function sparkline(values, tone = "") {
  const known = values.filter(Number.isFinite);
  if (known.length < 2) return null;
  const max = Math.max(...known) || 1;
  const stepPx = 78 / values.findLastIndex(Number.isFinite);
  let [line, area] = ["", ""];
  for (const [index, value] of values.entries()) {
    if (!Number.isFinite(value)) continue;
    const [x, y] = [index * stepPx, 31 - (value / max) * 29];
    const [isFirst, isLast] = [index - 1, index + 1].map((other) => !Number.isFinite(values[other]));
    line += `${isFirst ? "M" : "L"}${x},${y}`;
    area += `${isFirst ? `M${x},32` : ""}L${x},${y}${isLast ? "V32z" : ""}`;
  }
  return svg(
    "svg",
    { class: `sparkline ${tone}`, viewBox: "0 0 78 32", preserveAspectRatio: "none", "aria-hidden": true },
    svg("path", { d: area, fill: "currentColor", opacity: 0.1 }),
    svg("path", {
      d: line,
      fill: "none",
      stroke: "currentColor",
      "stroke-width": 1.6,
      "stroke-linejoin": "round",
    }),
  );
}

/**
 * A tile for a `.kpis` container. `trend` holds the values of its sparkline.
 * @param {{label: string, value: any, note?: any, trend?: (?number)[], tone?: string}} options
 */
export function kpi({ label, value, note, trend = [], tone }) {
  return h(
    "div",
    { class: "card kpi", key: label },
    h("p", { class: "muted small" }, label),
    h("div", { class: "row nowrap" }, h("strong", {}, value), sparkline(trend, tone)),
    h("p", { class: "muted small", title: typeof note === "string" ? note : null }, note),
  );
}

/**
 * @typedef {object} Series
 * @property {string} label
 * @property {[timeMs: number, value: ?number][]} points A null value leaves a gap.
 * @property {string} [color] A token name.
 * @property {boolean} [dashed]
 * @property {boolean} [isLimit] Shades the room above the first series, and in red any excess.
 * @property {boolean} [stepped]
 * @property {boolean} [isCount] Uses a second axis on the right, which has whole numbers.
 */

/**
 * Mount a line chart that follows the theme, marks the page's annotations and zooms on a drag.
 * Chart.js loads on first use.
 */
export function timeChart(element, { label, formatValue = format.compact, heightPx = 200, legend = true }) {
  const canvas = h("canvas", { role: "img", "aria-label": label });
  const empty = h("p", { class: "muted", hidden: true }, "No data in this time range");
  element.replaceChildren(h("div", { class: "chart", style: { height: `${heightPx}px` } }, canvas, empty));
  let chart, latest;
  dragToZoom(canvas.parentElement, (x) => {
    const axis = chart?.scales.x;
    return axis?.getValueForPixel(Math.min(Math.max(x, axis.left), axis.right));
  });

  async function draw() {
    if (!latest) return;
    const Chart = await loadLibrary();
    if (!chart) await takeTurn();
    if (!latest) return;
    const { series, range } = latest;
    const summaries = series.flatMap((line) => {
      const last = line.points.findLast(([, value]) => Number.isFinite(value));
      return last ? describeValue(line, last[1], formatValue) : [];
    });
    empty.hidden = summaries.length > 0;
    canvas.ariaLabel = [label, ...summaries].join(". ");
    const options = chartOptions({ series, range, formatValue, legend });
    const datasets = series.map((line, index) => {
      // Reusing a dataset keeps it hidden if the user has turned it off in the legend.
      const existing = chart?.data.datasets.find((dataset) => dataset.label === line.label);
      return Object.assign(existing ?? {}, toDataset(line, index));
    });
    if (!chart) {
      chart = new Chart(canvas, { type: "line", data: { datasets }, options, plugins: [annotationPlugin] });
      return;
    }
    chart.options = options;
    chart.data.datasets = datasets;
    chart.update();
  }

  const repaint = () => chart?.draw();
  document.addEventListener("themechange", draw);
  annotations.addEventListener("change", repaint);
  return {
    /** @param {Series[]} series @param {{fromMs: number, toMs: number}} [range] */
    update(series, range) {
      latest = { series, range };
      return draw();
    },
    destroy() {
      latest = null;
      document.removeEventListener("themechange", draw);
      annotations.removeEventListener("change", repaint);
      chart?.destroy();
    },
  };
}

/**
 * @typedef {object} DayData
 * @property {string[]} labels The names of the days.
 * @property {boolean[]} isPartial Marks the days that were not fully observed.
 * @property {{label: string, values: (?number)[], color: string, dashed?: boolean}[]} series
 * @property {(value: number) => string} formatValue
 */

/** Mount a chart with one value per day: lines, or stacked bars. Unlike a time, a day has no time zone. */
export function dayChart(element, { label, heightPx = 200, isStacked = false }) {
  const canvas = h("canvas", { role: "img", "aria-label": label });
  const empty = h("p", { class: "muted", hidden: true }, "No data");
  element.replaceChildren(h("div", { class: "chart", style: { height: `${heightPx}px` } }, canvas, empty));
  let chart, latest;

  async function draw() {
    if (!latest) return;
    const Chart = await loadLibrary();
    const { labels, series, isPartial, formatValue } = latest;

    const summaries = series.flatMap((line) => {
      const last = line.values.findLast(Number.isFinite);
      return last === undefined ? [] : `${line.label}: ${formatValue(last)}`;
    });
    empty.hidden = summaries.length > 0;
    canvas.ariaLabel = [label, ...summaries].join(". ");

    const options = dayChartOptions(latest, isStacked);
    chart ??= new Chart(canvas, { type: isStacked ? "bar" : "line", options });
    chart.options = options;
    chart.data.labels = labels;
    chart.data.datasets = series.map((line) => (isStacked ? toBars : toDayLine)(line, isPartial));
    chart.update();
  }

  document.addEventListener("themechange", draw);
  return {
    /** @param {DayData} data */
    update(data) {
      latest = data;
      return draw();
    },
  };
}

function toBars({ label, values, color: token }, isPartial) {
  const [full, pale] = [color(token), color(token, 0.4)];
  const backgroundColor = isPartial.map((partial) => (partial ? pale : full));
  return { label, data: values, backgroundColor, categoryPercentage: 0.85 };
}

function toDayLine({ label, values, color: token, dashed = false }, isPartial) {
  const [full, hollow] = [color(token), color("surface")];
  return {
    label,
    data: values,
    borderColor: full,
    backgroundColor: color(token, 0.1),
    borderWidth: dashed ? 1.5 : 2,
    borderDash: dashed ? [4, 4] : [],
    fill: !dashed,
    pointRadius: dashed ? 0 : isPartial.map((partial) => (partial ? 3 : 1.5)),
    pointBackgroundColor: isPartial.map((partial) => (partial ? hollow : full)),
  };
}

/** @param {DayData} data @param {boolean} stacked */
function dayChartOptions({ series, isPartial, formatValue }, stacked) {
  const text = color("muted");
  const axis = { stacked, border: { display: false } };
  const ticks = { color: text, padding: 8, maxRotation: 0 };
  return {
    animation: false,
    maintainAspectRatio: false,
    interaction: { mode: "index", intersect: false },
    scales: {
      x: { ...axis, grid: { display: false, drawTicks: false }, ticks: { ...ticks, autoSkipPadding: 24 } },
      y: {
        ...axis,
        beginAtZero: true,
        grid: { color: color("border", 0.7), drawTicks: false },
        ticks: { ...ticks, maxTicksLimit: MAX_VALUE_TICKS, callback: (value) => formatValue(value) },
      },
    },
    plugins: {
      // The table below stacked bars names their colours.
      legend: {
        display: !stacked && series.length > 0,
        position: "bottom",
        labels: { color: text, boxWidth: 14, boxHeight: 0 },
      },
      tooltip: {
        filter: (item) => item.raw !== null,
        callbacks: {
          title: ([item]) => item && item.label + (isPartial[item.dataIndex] ? " (incomplete)" : ""),
          label: (item) => `${item.dataset.label}: ${formatValue(item.raw)}`,
        },
      },
    },
  };
}

const annotationPlugin = {
  id: "annotations",
  beforeDatasetsDraw({ ctx, chartArea, scales }) {
    const x = (timeMs) => scales.x.getPixelForValue(timeMs);
    annotations.paint(ctx, chartArea, x, color);
    annotations.paintMarks(ctx, chartArea, x, color);
  },
};

/** Describe the annotations between a tooltip's point and its neighbours, which can be far apart. */
function describeAnnotations([item]) {
  if (!item) return [];
  const { min, max, width } = item.chart.scales.x;
  const neighbour = item.dataset.data[item.dataIndex - 1] ?? item.dataset.data[1] ?? item.parsed;
  const marginMs = Math.max(
    ((max - min) / width) * ANNOTATION_MARGIN_PX,
    Math.abs(item.parsed.x - neighbour.x) / 2,
  );
  return annotations.describe(item.parsed.x, marginMs);
}

/** Return a round distance between the ticks of an axis of durations, such as 15 s or 2 h. */
function durationStep(series) {
  const maxMs = Math.max(0, ...series.flatMap((line) => line.points.map(([, value]) => value ?? 0)));
  const minStepMs = maxMs / (MAX_VALUE_TICKS - 1);
  return DURATION_STEPS_MS.find((step) => step >= minStepMs) ?? Math.ceil(minStepMs / DAY_MS) * DAY_MS;
}

/** @type {Promise<unknown>} */
let nextTurn = Promise.resolve();

/** Creating a chart is slow. With one in each frame, the first need not wait for all the others. */
function takeTurn() {
  const turn = nextTurn;
  nextTurn = turn.then(() => new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve))));
  return turn;
}

function loadLibrary() {
  library ??= new Promise((onload, onerror) =>
    document.head.append(h("script", { src: config.chartLibrary, onload, onerror })),
  )
    .then(() => {
      const { Chart } = /** @type {any} */ (window);
      Object.assign(Chart.defaults.font, { family: getComputedStyle(document.body).fontFamily, size: 11 });
      return Chart;
    })
    .catch(() => {
      library = null;
      throw new Error(
        "Could not load Chart.js. If this persists, run `python -m webui.vendor` on the server.",
      );
    });
  return library;
}

/** @param {Series} series @param {number} value @param {(value: number) => string} formatValue */
const describeValue = ({ label, isCount }, value, formatValue) =>
  `${label}: ${isCount ? format.number(value) : formatValue(value)}`;

/** @param {Series} series @param {number} index */
function toDataset(series, index) {
  const { label, points, dashed = false, stepped = false, isLimit = false, isCount = false } = series;
  const token = series.color ?? (dashed ? "muted" : SERIES_COLORS[index % SERIES_COLORS.length]);
  const hasValue = (position) => Number.isFinite(points[position]?.[1]);
  const isAlone = points.map((_, at) => hasValue(at) && !hasValue(at - 1) && !hasValue(at + 1));
  return {
    label,
    stepped,
    yAxisID: isCount ? "count" : "y",
    data: points.map(([x, y]) => ({ x, y })),
    borderColor: color(token),
    backgroundColor: color(token, 0.1),
    borderWidth: dashed && !isCount ? 1 : 2,
    borderDash: dashed ? [4, 4] : [],
    fill: isLimit
      ? { target: 0, above: color("success", 0.07), below: color("danger", 0.35) }
      : index === 0 && !dashed,
    // An array makes Chart.js resolve every option for each point.
    pointRadius: isAlone.includes(true) ? isAlone.map((alone) => (alone ? 2 : 0)) : 0,
  };
}

function chartOptions({ series, range, formatValue, legend }) {
  const text = color("muted");
  const axis = {
    type: "linear",
    border: { display: false },
    grid: { color: color("border", 0.7), drawTicks: false },
  };
  const ticks = { color: text, padding: 8, maxRotation: 0 };
  const precision = series.every((line) => line.points.every(([, value]) => Number.isInteger(value ?? 0)))
    ? 0
    : undefined;
  return {
    animation: false,
    maintainAspectRatio: false,
    layout: { padding: { top: MARK_STRIP_PX } },
    interaction: { mode: "nearest", axis: "x", intersect: false },
    scales: {
      x: {
        ...axis,
        bounds: "data",
        min: range?.fromMs,
        max: range?.toMs,
        afterBuildTicks: alignTicks,
        ticks: { ...ticks, callback: formatTimeTick },
      },
      y: {
        ...axis,
        beginAtZero: true,
        ticks: {
          ...ticks,
          precision,
          stepSize:
            formatValue === format.duration
              ? durationStep(series.filter((line) => !line.isCount))
              : undefined,
          maxTicksLimit: MAX_VALUE_TICKS,
          callback: (value) => formatValue(value),
        },
      },
      count: {
        ...axis,
        display: series.some((line) => line.isCount),
        position: "right",
        beginAtZero: true,
        grace: "10%",
        grid: { display: false, drawTicks: false },
        ticks: { ...ticks, precision: 0, maxTicksLimit: MAX_VALUE_TICKS },
      },
    },
    plugins: {
      legend: {
        display: legend && series.length > 1,
        position: "bottom",
        labels: { color: text, boxWidth: 14, boxHeight: 0 },
      },
      tooltip: {
        callbacks: {
          title: ([item]) => format.dateTime(item?.parsed.x),
          label: (item) => describeValue(series[item.datasetIndex], item.parsed.y, formatValue),
          footer: describeAnnotations,
        },
      },
    },
  };
}

/** The time scale of Chart.js would need a date library. */
function alignTicks(scale) {
  scale.ticks = timeTicks(scale.min, scale.max, scale.chart.width).map((value) => ({ value }));
}

/** Return the ticks of a time axis, which are round times in the chosen zone. */
export function timeTicks(fromMs, toMs, widthPx) {
  const minStepMs = (toMs - fromMs) / Math.max(3, widthPx / TICK_SPACING_PX);
  const stepMs = TICK_STEPS_MS.find((step) => step >= minStepMs) ?? Math.ceil(minStepMs / DAY_MS) * DAY_MS;
  const zoneMs = -format.zoneOffsetMs(toMs);
  const firstMs = Math.ceil((fromMs - zoneMs) / stepMs) * stepMs + zoneMs;

  const ticks = [];
  for (let timeMs = firstMs; timeMs <= toMs; timeMs += stepMs) ticks.push(timeMs);
  return ticks;
}

export const formatTimeTick = (timeMs) =>
  format.time(timeMs) === "00:00" ? format.date(timeMs) : format.time(timeMs);
