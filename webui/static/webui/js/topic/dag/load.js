/** A segment's load: the highest ratio of one of its four rates to that rate's split threshold. */

import { format } from "../../kit/index.js";

/** The ratio at which meters are full and the heat scale ends. */
export const MAX_RATIO = 1.5;
const HIGH_RATIO = 0.75;

export const METRICS = [
  {
    name: "msgRateIn",
    label: "Messages in",
    threshold: "splitMsgRateInThreshold",
    format: format.compact,
    unit: " msg/s",
  },
  {
    name: "bytesRateIn",
    label: "Bytes in",
    threshold: "splitBytesRateInThreshold",
    format: format.bytes,
    unit: "/s",
  },
  {
    name: "msgRateOut",
    label: "Messages out",
    threshold: "splitMsgRateOutThreshold",
    format: format.compact,
    unit: "/s out",
  },
  {
    name: "bytesRateOut",
    label: "Bytes out",
    threshold: "splitBytesRateOutThreshold",
    format: format.bytes,
    unit: "/s out",
  },
];

/** @returns {{ratio: number, rate: number, metric: object, rates: object}} */
export function compareRates(rates, policy) {
  let highest = null;
  for (const metric of METRICS) {
    const rate = rates[metric.name] ?? 0;
    const ratio = rate / policy[metric.threshold];
    if (!highest || ratio > highest.ratio) highest = { ratio, rate, metric, rates };
  }
  return highest;
}

/**
 * Return the known loads of the active segments by id. There are none if the load reports are stale.
 * @param {import("../watch.js").TopicState} data
 */
export function currentLoads({ active, detail }) {
  if (!detail.loadKnown) return new Map();
  // A new segment has no report yet, however busy it is.
  const known = active.filter(({ segmentId }) => detail.loads[segmentId]);
  return new Map(
    known.map(({ segmentId }) => [segmentId, compareRates(detail.loads[segmentId], detail.policy.policy)]),
  );
}

/**
 * Return each segment's peak in a response of GET loadMap, by id.
 * A narrow segment shares a row with its neighbours, so its peak `isUpperBound`.
 * @param {Api.LoadMap} map
 */
export function peakLoads(map, segments) {
  const peaks = new Map();
  for (const { hashRange, fromMs, toMs, ratios } of map.rows) {
    for (const { segmentId, start, end, createdAtMs, sealedAtMs, state } of segments) {
      const endMs = state === "ACTIVE" ? Infinity : sealedAtMs;
      if (start > hashRange.end || end < hashRange.start || createdAtMs >= toMs || endMs <= fromMs) continue;
      const step = (timeMs) => Math.max(0, (timeMs - map.fromMs) / map.stepMs);
      const known = ratios
        .slice(Math.floor(step(createdAtMs)), Math.ceil(step(endMs)))
        .filter(Number.isFinite);
      if (known.length === 0) continue;
      const ratio = Math.max(peaks.get(segmentId)?.ratio ?? 0, ...known);
      peaks.set(segmentId, { ratio, isUpperBound: hashRange.end - hashRange.start > end - start });
    }
  }
  return peaks;
}

/**
 * Like `peakLoads`, for the one step that contains a time. Return null if the map does not reach that far.
 * @param {Api.LoadMap} map
 */
export function loadsAt(map, segments, timeMs) {
  if (timeMs < map.fromMs || timeMs > map.toMs) return null;

  const step = Math.floor((timeMs - map.fromMs) / map.stepMs);
  const rows = map.rows
    .filter((row) => row.fromMs <= timeMs && timeMs < row.toMs)
    .map((row) => ({ ...row, ratios: row.ratios.slice(step, step + 1) }));
  return peakLoads({ ...map, fromMs: map.fromMs + step * map.stepMs, rows }, segments);
}

export const formatRate = ({ metric, rate }) => metric.format(rate) + metric.unit;

export function loadTone(ratio) {
  if (ratio > 1) return "danger";
  return ratio >= HIGH_RATIO ? "warning" : "";
}
