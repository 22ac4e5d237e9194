/** Who reads which keys of a subscription. The `consumer` parameter selects one consumer. */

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
import { countBacklog } from "../stats/figures.js";
import { topic } from "./store.js";

const HASHES = 65_536;
const MAX_BLOCKERS = 6;
const CAUSES = { stuck_message: "Unacknowledged", hot_key: "Hot key" };

/** @param {Api.KeyRangeStats} stats */
const size = ({ hashes }) => hashes.end - hashes.start + 1;
export const hashShare = (range) => size(range) / HASHES;
/** @param {Api.KeyRangeStats} stats */
const rangeKey = ({ segmentId, hashes }) => segmentId * HASHES + hashes.start;
const isSealed = (id) => topic.state?.segments.get(id)?.state === "SEALED";
const isSelected = ({ owner }) => owner !== null && owner === params.get("consumer");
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

function describeReader({ owner, isShared }) {
  if (owner) return consumerLink(owner);
  return isShared ? "All, shared" : "–";
}

/** Pulsar reports neither figure for a segment. */
const AGE_COLUMNS = [
  { label: "Lag", sort: "lagMs", numeric: true, cell: (row) => format.duration(row.lagMs) },
  { label: "Retains", sort: "retainedBytes", numeric: true, cell: (row) => format.bytes(row.retainedBytes) },
];

let table;

export function mountKeyRanges() {
  table = localTable(byId("drain-state"), {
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
      { label: "Consumer", sort: "owner", cell: describeReader },
      { label: "State", cell: ({ state, tone, note }) => [pill(state, tone), note && ` ${note}`] },
      { label: "Backlog", sort: "msgBacklog", numeric: true, cell: (row) => format.number(row.msgBacklog) },
      ...(config.attached ? [] : AGE_COLUMNS),
    ],
    empty: () => emptyState({ title: "No key ranges" }),
  });
}

/** @param {Api.KeyRangeStats} range @param {Api.SubscriptionDetails} stats */
function describeState(range, stats, details, job) {
  const { segmentId, hashes, owner, nextOwner, msgBacklog, waitsFor, ancestorCount, ancestorBacklog } = range;
  const pending = range.msgPending > 0 && `apart from ${format.count(range.msgPending, "pending message")}`;
  if (range.drained) return { state: "Drained", tone: "", note: pending };
  if (ancestorCount > 0) {
    const ids = waitsFor.map((id) => `#${id}`).join(", ");
    const blockers = ancestorCount > MAX_BLOCKERS ? `${format.number(ancestorCount)} earlier segments` : ids;
    const note = `until ${blockers} ${ancestorCount > 1 ? "drain" : "drains"} (${countBacklog(ancestorBacklog)})`;
    return { state: "Blocked", tone: "warning", note };
  }
  const note = nextOwner && `moving to ${nextOwner}`;
  if (msgBacklog === range.msgPending) return { state: "Caught up", tone: "success", note: note || pending };
  if (stats.pause) return { state: "Paused", tone: "", note };
  if (!owner && !stats.segments[segmentId]?.consumerCount)
    return { state: job ? "Waiting for the job" : "Waiting for a consumer", tone: "" };
  if (details?.cause === "stalled_consumer" && (!owner || owner === details.consumer))
    return { state: "Unacknowledged", tone: "danger", note };
  const isCause =
    Object.hasOwn(CAUSES, details?.cause ?? "") &&
    details.segmentId === segmentId &&
    hashes.start <= details.bucketHash &&
    details.bucketHash <= hashes.end;
  if (isCause && !(details.cause === "stuck_message" && range.position > details.offset))
    return { state: CAUSES[details.cause], tone: "danger", note };
  return { state: isSealed(segmentId) ? "Draining" : "Reading", tone: "accent", note };
}

let wasNeeded = false;

/**
 * Unfold the table when the subscription falls behind, or the user selects a consumer.
 * The table does not fold again when the subscription recovers, because the user may be reading it.
 * @param {Api.SubscriptionSummary} summary
 * @param {boolean} isNew Whether the page showed another subscription until now.
 */
export function foldKeyRanges({ lagging, problem }, isNew) {
  const card = /** @type {HTMLDetailsElement} */ (byId("key-ranges"));
  const isNeeded = Boolean(lagging || problem || params.get("consumer"));
  if (isNew || (isNeeded && !wasNeeded)) card.open = isNeeded;
  wasNeeded = isNeeded;
}

/**
 * `problem` and `job` are the subscription's, or null.
 * @param {Api.SubscriptionDetails} stats
 */
export function showKeyRanges(stats, problem, job) {
  render(byId("range-limit"), stats.keyRangeLimitReached && "At the limit of key ranges");
  render(
    byId("all-consumers"),
    params.get("consumer") && button("Show all consumers", { onclick: () => select(null) }),
  );
  table.update(
    stats.keyRanges.map((range) => ({
      ...range,
      isShared: stats.type === "QUEUE" && stats.segments[range.segmentId]?.consumerCount > 0,
      ...describeState(range, stats, problem?.details, job),
    })),
  );
}
