/** The page's time range. The `range` parameter holds a key of TIME_RANGES, or "<fromMs>-<toMs>". */

import { h } from "./dom.js";
import * as format from "./format.js";
import { params } from "./url.js";

const MINUTE_MS = 60_000;
const HOUR_MS = 60 * MINUTE_MS;
const MIN_DRAG_PX = 6;
export const MIN_RANGE_MS = 2 * MINUTE_MS;
export const MAX_RANGE_MS = 7 * 24 * HOUR_MS;

export const TIME_RANGES = new Map([
  ["5m", { label: "Last 5 minutes", durationMs: 5 * MINUTE_MS }],
  ["15m", { label: "Last 15 minutes", durationMs: 15 * MINUTE_MS }],
  ["1h", { label: "Last hour", durationMs: HOUR_MS }],
  ["6h", { label: "Last 6 hours", durationMs: 6 * HOUR_MS }],
  ["24h", { label: "Last 24 hours", durationMs: 24 * HOUR_MS }],
  ["7d", { label: "Last 7 days", durationMs: MAX_RANGE_MS }],
]);

/** Return the selected range. Unless it `isFixed`, it ends now. */
export function timeRange() {
  const key = params.get("range", "");
  const [fromMs, toMs] = /^\d{1,14}-\d{1,14}$/.test(key) ? key.split("-").map(Number) : [];
  const durationMs = toMs - fromMs;
  if (durationMs >= MIN_RANGE_MS && durationMs <= MAX_RANGE_MS)
    return { key, label: format.period(fromMs, toMs), durationMs, fromMs, toMs, isFixed: true };
  return recentRange(TIME_RANGES.has(key) ? key : "1h");
}

function recentRange(key) {
  const { label, durationMs } = /** @type {{label: string, durationMs: number}} */ (TIME_RANGES.get(key));
  const toMs = Date.now();
  return { key, label, durationMs, fromMs: toMs - durationMs, toMs, isFixed: false };
}

/** Return the selected range as parameters of the REST API. */
export function timeRangeQuery() {
  const { durationMs, toMs, isFixed } = timeRange();
  return { windowSeconds: Math.ceil(durationMs / 1000), toMs: isFixed ? toMs : null };
}

/** Return the page's URL with a range that no longer moves, so that it shows the same tomorrow. */
export function fixedRangeUrl() {
  const { fromMs, toMs } = timeRange();
  const url = new URL(location.href);
  url.searchParams.set("range", `${fromMs}-${toMs}`);
  return url.href;
}

/** Select a fixed range in whole seconds. One that is too short or too long keeps its centre. */
export function setTimeRange(fromMs, toMs) {
  const toSecond = (timeMs) => Math.round(timeMs / 1000) * 1000;
  const durationMs = toSecond(Math.min(Math.max(toMs - fromMs, MIN_RANGE_MS), MAX_RANGE_MS));
  const startMs = Math.max(0, toSecond((fromMs + toMs - durationMs) / 2));
  params.set({ range: `${startMs}-${startMs + durationMs}` });
}

/** Let the user drag across a positioned element to select a range. `toTime` converts its x to Unix ms. */
export function dragToZoom(element, toTime) {
  const selection = element.appendChild(h("div", { class: "zoom-selection", hidden: true }));
  const position = ({ clientX }) =>
    Math.min(Math.max(clientX - element.getBoundingClientRect().left, 0), element.clientWidth);
  /** @type {?number} */
  let start = null;
  function cancel() {
    start = null;
    selection.hidden = true;
  }
  element.classList.add("zoomable");
  element.addEventListener("pointerdown", (event) => (start = position(event)));
  element.addEventListener("pointercancel", cancel);
  element.addEventListener("pointermove", (event) => {
    if (start === null || event.buttons !== 1) return cancel();
    const width = Math.abs(position(event) - start);
    selection.hidden = width < MIN_DRAG_PX;
    if (selection.hidden) return;
    element.setPointerCapture(event.pointerId); // This also keeps the drag from counting as a click.
    Object.assign(selection.style, { left: `${Math.min(start, position(event))}px`, width: `${width}px` });
  });
  element.addEventListener("pointerup", (event) => {
    const times = selection.hidden ? [NaN] : [start, position(event)].map(toTime);
    cancel();
    if (times.every(Number.isFinite)) setTimeRange(Math.min(...times), Math.max(...times));
  });
}
