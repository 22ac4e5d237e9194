/** Who reads which keys of a subscription, as a picture and a table. The `consumer` parameter selects one. */

import {
  button,
  byId,
  config,
  emptyState,
  format,
  h,
  localTable,
  params,
  pill,
  render,
} from "../kit/index.js";
import { topic } from "./store.js";

const HASHES = 65_536;
const MAX_SEGMENTS = 32;
// With more ranges, a segment has no room for labels, and its bars need a scale of their own.
const MAX_LABELLED = 32;
const MAX_BLOCKERS = 6;
// A range of one hash is drawn as wide as this part of the average, so that a hot key is easy to see.
const MIN_WIDTH = 0.4;
const LEGEND = {
  success: "Caught up",
  accent: "Reading",
  warning: "Blocked",
  danger: "Unacknowledged or hot key",
  "": "Not being read",
};
const CAUSES = { stuck_message: "Unacknowledged", hot_key: "Hot key" };

/** @param {Api.KeyRangeStats} stats */
const size = ({ hashes }) => hashes.end - hashes.start + 1;
export const hashShare = (range) => size(range) / HASHES;
/** @param {Api.KeyRangeStats} stats */
const rangeKey = ({ segmentId, hashes }) => segmentId * HASHES + hashes.start;
const isSealed = (id) => topic.state?.segments.get(id)?.state === "SEALED";
const isSelected = ({ owner }) => owner !== null && owner === params.get("consumer");
const largest = (ranges, field) => ranges.reduce((max, each) => Math.max(max, each[field] ?? 0), 0);
const select = (consumer) => params.set({ consumer: consumer === params.get("consumer") ? null : consumer });

/** @param {Api.KeyRangeStats} range */
function describeHashes(range) {
  if (size(range) === HASHES) return "All";
  return size(range) === 1 ? `Only ${format.hash(range.hashes.start)}` : format.hashRange(range.hashes);
}

export function consumerLink(consumer) {
  function onclick(event) {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    select(consumer);
  }
  const href = topic.url("subscriptions", { subscription: params.get("subscription"), consumer });
  return h("a", { href, "aria-current": consumer === params.get("consumer"), onclick }, consumer);
}

const table = localTable(byId("drain-state"), {
  label: "Key ranges",
  prefix: "ranges-",
  pageSize: 8,
  sort: config.attached ? "-msgBacklog" : "-lagMs",
  key: rangeKey,
  dependsOn: ["consumer"],
  filter: (row) => !params.get("consumer") || isSelected(row),
  columns: [
    {
      label: "Segment",
      sort: "segment",
      value: rangeKey,
      cell: ({ segmentId }) =>
        h("a", { href: topic.url("overview", { segment: segmentId }) }, `#${segmentId}`),
    },
    { label: "Key hashes", cell: describeHashes },
    { label: "Consumer", sort: "owner", cell: ({ owner }) => (owner ? consumerLink(owner) : "–") },
    { label: "State", cell: ({ state, tone, note }) => [pill(state, tone), note && ` ${note}`] },
    { label: "Backlog", sort: "msgBacklog", numeric: true, cell: (row) => format.number(row.msgBacklog) },
    { label: "Lag", sort: "lagMs", numeric: true, cell: (row) => format.duration(row.lagMs) },
    {
      label: "Retains",
      sort: "retainedBytes",
      numeric: true,
      cell: (row) => format.bytes(row.retainedBytes),
    },
  ],
  empty: () => emptyState({ title: "No key ranges" }),
});

/** @param {Api.KeyRangeStats} range @param {Api.SubscriptionDetails} stats */
function describeState(range, stats, details, job) {
  const { segmentId, hashes, owner, nextOwner, msgBacklog, waitsFor, ancestorCount, ancestorBacklog } = range;
  const pending = range.msgPending > 0 && `apart from ${format.count(range.msgPending, "pending message")}`;
  if (range.drained) return { state: "Drained", tone: "", note: pending };
  if (ancestorCount > 0) {
    const ids = waitsFor.map((id) => `#${id}`).join(", ");
    const blockers = ancestorCount > MAX_BLOCKERS ? `${format.number(ancestorCount)} earlier segments` : ids;
    const note = `until ${blockers} ${ancestorCount > 1 ? "drain" : "drains"} (${format.count(ancestorBacklog, "message")})`;
    return { state: "Blocked", tone: "warning", note };
  }
  const note = nextOwner && `moving to ${nextOwner}`;
  if (msgBacklog === range.msgPending) return { state: "Caught up", tone: "success", note: note || pending };
  if (stats.pause) return { state: "Paused", tone: "", note };
  if (!owner && !stats.segments[segmentId]?.consumerCount)
    return { state: job ? "Waiting for the job" : "Waiting for a consumer", tone: "" };
  const isCause =
    Object.hasOwn(CAUSES, details?.cause ?? "") &&
    details.segmentId === segmentId &&
    hashes.start <= details.bucketHash &&
    details.bucketHash <= hashes.end;
  if (isCause && !(details.cause === "stuck_message" && range.position > details.offset))
    return { state: CAUSES[details.cause], tone: "danger", note };
  return { state: isSealed(segmentId) ? "Draining" : "Reading", tone: "accent", note };
}

function drawRange(range, { count, scale }) {
  const { owner, state, tone, note, msgBacklog, lagMs } = range;
  const behind =
    msgBacklog > 0 &&
    [format.compact(msgBacklog), lagMs && format.duration(lagMs)].filter(Boolean).join(" · ");
  const lines = [
    `Key hashes: ${describeHashes(range)}`,
    owner,
    note ? `${state} (${note})` : state,
    behind && `Behind: ${behind}`,
  ];
  return h(
    "div",
    {
      key: rangeKey(range),
      class: `range ${isSelected(range) ? "selected" : ""}`,
      title: lines.filter(Boolean).join("\n"),
      style: {
        "--width": Math.max(size(range), (MIN_WIDTH * HASHES) / count, tone === "danger" ? HASHES / 12 : 0),
        "--fill": msgBacklog / scale,
      },
      "data-range-tone": tone,
      "data-owner": owner,
      onclick: () => owner && select(owner),
    },
    (count <= MAX_LABELLED || tone === "danger") &&
      h(
        "div",
        { class: "range-label" },
        h("b", { class: "truncate" }, h("bdi", {}, owner ?? state)),
        h(
          "span",
          { class: "truncate" },
          owner && tone === "danger" && `${state} · `,
          msgBacklog > 0 ? format.compact(msgBacklog) : owner && state,
          lagMs > 0 && h("span", { class: "range-lag" }, ` · ${format.duration(lagMs)}`),
        ),
      ),
  );
}

function drawSegment(ranges, commonScale) {
  const [{ segmentId }] = ranges;
  const count = ranges.length;
  const scale = count > MAX_LABELLED ? largest(ranges, "msgBacklog") || 1 : commonScale;
  const notes = [
    isSealed(segmentId) && "sealed",
    count > 1 && format.count(count, "range"),
    count > MAX_LABELLED &&
      format.count(new Set(ranges.flatMap((each) => each.owner ?? [])).size, "consumer"),
    count > MAX_LABELLED && `a full bar here is ${format.count(scale, "message")}`,
  ];
  return h(
    "div",
    { key: segmentId, class: "range-segment", style: { "--ranges": count } },
    h(
      "p",
      { class: "small" },
      h("b", {}, `#${segmentId} `),
      h("span", { class: "muted" }, notes.filter(Boolean).join(" · ")),
    ),
    h(
      "div",
      { class: "range-strip" },
      ranges.map((each) => drawRange(each, { count, scale })),
    ),
  );
}

function drawMap(ranges) {
  const segments = [...Map.groupBy(ranges, (each) => each.segmentId).values()].filter((parts) =>
    parts.some((each) => !each.drained),
  );
  const shown = new Set(
    segments.toSorted((a, b) => largest(b, "lagMs") - largest(a, "lagMs")).slice(0, MAX_SEGMENTS),
  );
  const scale = largest(ranges, "msgBacklog");
  const states = [...Map.groupBy(ranges, (each) => each.state)].map(
    ([state, { length }]) => `${length} ${state.toLowerCase()}`,
  );
  return [
    h(
      "div",
      {
        class: "range-map",
        role: "img",
        "aria-label": `Key ranges: ${states.join(", ")}. The table lists them.`,
      },
      segments.filter((each) => shown.has(each)).map((each) => drawSegment(each, scale || 1)),
    ),
    h(
      "div",
      { class: "row muted small" },
      h(
        "span",
        { class: "grow" },
        scale > 0 && `A full bar is a backlog of ${format.count(scale, "message")}. `,
        shown.size < segments.length &&
          `These are the ${shown.size} of ${format.number(segments.length)} segments with the most lag.`,
      ),
      Object.entries(LEGEND)
        .filter(([tone]) => ranges.some((each) => each.tone === tone))
        .map(([tone, label]) =>
          h("span", { class: "legend-item" }, h("span", { class: "swatch", "data-range-tone": tone }), label),
        ),
    ),
  ];
}

/**
 * `problem` and `job` are the subscription's, or null.
 * @param {Api.SubscriptionDetails} stats
 */
export function showKeyRanges(stats, problem, job) {
  const ranges = stats.keyRanges.map((each) => ({
    ...each,
    ...describeState(each, stats, problem?.details, job),
  }));
  const consumer = params.get("consumer");
  render(byId("range-map"), drawMap(ranges));
  render(
    byId("range-tools"),
    stats.keyRangeLimitReached && pill("At the limit of key ranges", "warning"),
    consumer && [pill(consumer, "accent"), button("Show all consumers", { onclick: () => select(null) })],
  );
  table.update(ranges);
}
