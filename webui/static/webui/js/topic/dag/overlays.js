/**
 * The data that the graph shows on its nodes.
 * An overlay takes the view and returns a function from a node's segments to a `Reading`.
 * @typedef {{value: string, note?: string, brief?: string, fill?: number, tick?: number,
 *   tone?: string, isBlocking?: boolean}} Reading
 *   `fill` and `tick` are fractions of the meter. `brief` is for the small nodes of sealed segments.
 */

import { format, params } from "../../kit/index.js";
import { formatMessageRate, formatRate, highest, loadTone, MAX_RATIO } from "./load.js";
import { formatConsumers } from "./view.js";

const lookUp = (values, members) => members.map((segment) => values?.get(segment.segmentId)).filter(Boolean);

/** @param {import("./view.js").TopologyView} view */
function load({ loadsInView }) {
  return (members) => {
    const loads = lookUp(loadsInView, members);
    if (loads.length === 0) return { value: "", note: "No load data yet" };
    const hottest = loads.reduce((a, b) => (b.ratio > a.ratio ? b : a));
    return { value: formatRate(hottest), ...loadMeter(hottest.ratio, members.length > 1) };
  };
}

const loadMeter = (ratio, isUpperBound) => ({
  note: (isUpperBound && ratio > 0 ? "≤" : "") + format.percent(ratio),
  fill: ratio / MAX_RATIO,
  tick: 1 / MAX_RATIO,
  tone: loadTone(ratio),
});

/** @param {import("./view.js").TopologyView} view */
const peak = (view) => (members) => {
  const peaks = lookUp(view.peaks, members);
  if (peaks.length === 0) return { value: "", note: "No load recorded" };
  const isUpperBound = members.length > 1 || peaks[0].isUpperBound;
  const ratio = highest(peaks.map((each) => each.ratio));
  const meter =
    ratio === undefined
      ? { note: (isUpperBound ? "≤" : "") + formatMessageRate(highest(peaks.map((each) => each.rate))) }
      : loadMeter(ratio, isUpperBound);
  if (view.timeMs !== null) return { value: "", ...meter };
  return { value: "peak", brief: `peak ${meter.note}`, ...meter };
};

/** @param {import("./view.js").TopologyView} data */
function backlog({ backlogs }) {
  const largest = (rows) => rows.reduce((max, row) => Math.max(max, row.msgBacklog), 0);
  const scale = largest([...(backlogs?.segments.values() ?? [])]) || 1;
  return (members) => {
    const rows = lookUp(backlogs?.segments, members);
    if (rows.length === 0) return { value: "–" };
    const messages = largest(rows);
    const blocked = rows.some((row) => row.blocked);
    return {
      value: blocked ? "blocked" : "",
      note: format.compact(messages),
      brief: messages > 0 ? `${format.compact(messages)} left` : "drained",
      fill: messages / scale,
      tone: blocked ? "warning" : "",
    };
  };
}

const consumers =
  ({ backlogs }) =>
  (members) => {
    const rows = lookUp(backlogs?.segments, members);
    if (rows.length === 0) return { value: "–" };
    if (members.length > 1)
      return { value: "", note: `${rows.filter((row) => row.consumerCount > 0).length} with a consumer` };
    return {
      value: rows[0].blocked ? "blocked" : "",
      note: formatConsumers(rows[0]),
      brief: rows[0].consumers[0],
    };
  };

/** The loads of this time have not arrived. */
const past = () => () => ({ value: "", note: "Active at that time" });

const OVERLAYS = { load, backlog, consumers };
export const OVERLAY_LABELS = { load: "Load", backlog: "Backlog", consumers: "Consumers" };

export function overlayName() {
  const name = params.get("overlay", "");
  return Object.hasOwn(OVERLAYS, name) ? name : "load";
}

/**
 * Return the reader of the chosen overlay. Only the load is recorded, so the past has no other.
 * @param {import("./view.js").TopologyView} view
 */
export function readOverlay(view) {
  if (view.isPast) return view.peaks ? peak(view) : past();

  const name = overlayName();
  const read = name === "load" && view.peaks ? peak(view) : OVERLAYS[name](view);
  return (members) => {
    const rows = lookUp(view.backlogs?.segments, members);
    const isBlocking = rows.some((row) => row.blocking);
    const messages = rows.length === 1 ? rows[0].msgBacklog : 0;
    return { brief: messages > 0 ? `${format.compact(messages)} left` : "", ...read(members), isBlocking };
  };
}
