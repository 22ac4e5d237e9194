/** Table columns and labels for subscription summaries. */

import { statusPill } from "../diagnosis/problems.js";
import { format, h, isAttached, pageUrl, pill, resourceName, topicUrl } from "../kit/index.js";
import { environmentOf } from "./environments.js";
import { backlogLabel } from "./figures.js";

const ENGINES = { spark: "Spark", flink: "Flink", beam: "Beam" };
const TYPES = { STREAM: "Stream", QUEUE: "Queue", CHECKPOINT: "Checkpoint" };

export const subscriptionUrl = ({ topic, name }) => topicUrl(topic, "subscriptions", { subscription: name });
export const applicationUrl = (name) => pageUrl("application", { name });
export const subscriptionNamespace = ({ topic }) => topic.split("/", 2).join("/");
/** @param {Api.ListedSubscription} row */
export const subscriptionEnvironment = (row) =>
  environmentOf(subscriptionNamespace(row), row.topicProperties);
export const subscriptionKey = ({ topic, name }) => `${topic}/${name}`;
/** Whether the subscription holds the backlog for a peer. */
export const isReserved = (name) => name.startsWith("__replication.");
/** Whether the subscription only records which dead letters were redriven or discarded. Nothing waits in it. */
export const isRecord = (name) => name.startsWith("dlq-redrive-");
/** Whether the subscription is one of the server's own, which belong to no application. */
export const isInternal = (name) => isReserved(name) || isRecord(name);
/** Say why a bulk action must leave a subscription out. Moving it would lose or repeat messages unseen. */
export function describeInternal(name) {
  if (isRecord(name)) return name === "dlq-redrive-discarded" ? "record of discards" : "record of redrives";
  return isReserved(name) && "replication link";
}

/** @param {Pick<Api.SubscriptionSummary, "topic"|"type"|"exclusive"|"consumerCount">} subscription */
export function typeLabel({ topic, type, exclusive, consumerCount }) {
  // Pulsar also reports a stream subscription as a queue while it has no consumers.
  if (type === "QUEUE" && !consumerCount && isAttached(topic.replace("topic://", ""))) return "Unknown";
  return exclusive ? "Exclusive stream" : TYPES[type];
}

/** Sort the server's own subscriptions after those of applications. @param {{name: string}} subscription */
export const applicationsFirst = ({ name }) => `${Number(isInternal(name))} ${name}`;

/** @param {Partial<Pick<Api.SubscriptionSummary, "lagMs"|"lagExact">>} summary */
export function formatLag(summary) {
  const { lagMs, lagExact } = summary;
  if (lagExact !== false || lagMs === null) return format.duration(lagMs);
  return isLagMeasured(summary) ? `at least ${format.duration(lagMs)}` : "None seen";
}

/**
 * A lower bound of less than a second says nothing.
 * @param {Partial<Pick<Api.SubscriptionSummary, "lagMs"|"lagExact">>} summary
 */
export const isLagMeasured = ({ lagMs, lagExact }) => lagMs !== null && (lagExact !== false || lagMs >= 1000);

/** @param {Partial<Pick<Api.SubscriptionSummary, "lagMs"|"lagExact"|"lagging">>} summary */
export const lagLabel = (summary) =>
  summary.lagging ? pill(formatLag(summary), "warning") : formatLag(summary);

/** @param {Api.StreamJob} job */
export const jobLabel = ({ engine }) => `${ENGINES[engine]} job`;
/** @param {Api.StreamJob} job */
export const lastSeen = ({ lastSeenAtMs }) => `Seen ${format.relative(lastSeenAtMs)}`;

/** @param {Api.SubscriptionSummary} summary */
function readers({ name, job, consumerCount, stale }) {
  if (stale || isInternal(name)) return "–";
  if (!job || consumerCount > 0) return format.number(consumerCount);
  return [jobLabel(job), h("p", { class: "muted small" }, lastSeen(job))];
}

/** @param {Api.SubscriptionSummary} summary */
function clearsIn({ lagging, clearsInSeconds }) {
  if (!lagging) return "–";
  return clearsInSeconds === null ? "No estimate" : `about ${format.duration(clearsInSeconds * 1000)}`;
}

/** @param {Api.Pause} pause */
export function describePause({ sinceMs, untilMs, by }) {
  const end = untilMs ? `until ${format.period(untilMs)} (${format.relative(untilMs)})` : "without an end";
  return `Paused by ${by} since ${format.period(sinceMs)}, ${end}.`;
}

/** The lag of a pause is intended, but other problems still matter. @param {Api.SubscriptionSummary} row */
function pauseStatus(row) {
  const { pause, problem } = row;
  const element = pill("Paused", problem?.details.cause === "paused" ? "warning" : "accent");
  element.title = describePause(pause);
  return [element, problem && problem.kind !== "lag" && [" ", statusPill(row)]];
}

/**
 * Return the text and the tone for a subscription that is being read.
 * @param {Pick<Api.SubscriptionSummary, "lagging"|"pace"|"lagExact">} row @returns {[string, string?]}
 */
export function describeProgress({ lagging, pace, lagExact }) {
  if (lagging) return ["Lagging", "warning"];
  if (pace === "falling_behind") return ["Falling behind", "warning"];
  if (pace === "behind") return ["Behind"];
  return lagExact === false ? ["No lag seen"] : ["Keeping up", "success"];
}

/** @param {Api.SubscriptionSummary} row */
function status(row) {
  if (row.pause) return pauseStatus(row);
  if (row.problem) return statusPill(row);
  if (row.standby) return statusPill(row) ?? pill("Standby", "accent");
  if (row.msgBacklog === null)
    return pill(row.stale || row.backlogKnown === false ? "Unknown" : "Not measured yet");
  if (row.lagMs === null) return pill("Lag unknown");
  // A lag becomes a problem only once its cause is known.
  if (row.consumerCount > 0 || row.job?.running) return statusPill(row) ?? pill(...describeProgress(row));
  if (isInternal(row.name)) return statusPill(row) ?? pill(format.capitalize(describeInternal(row.name)));
  if (row.suggestedConsumers === 0 && row.suggestionReason === "idle" && !row.job)
    return statusPill(row) ?? pill("Scaled to zero", "success");
  if (row.job?.finished) return statusPill(row) ?? pill("Between runs");
  return statusPill(row) ?? pill(row.job ? "Job stopped" : "No consumers");
}

/** @param {Api.SubscriptionSummary} row */
function backlogCell(row) {
  if (isRecord(row.name)) return "–";
  if (row.backlogExact !== false || row.backlogInEntries) return backlogLabel(row);
  const title = "An estimate: the messages are too many to count";
  return h("span", { title }, `≈ ${format.number(row.msgBacklog)}`);
}

/** @type {Record<string, import("../kit/table.js").Column<Api.SubscriptionSummary>>} */
export const subscriptionColumns = {
  name: {
    label: "Subscription",
    sort: "name",
    fullText: (row) => row.name,
    cell: (row) => h("a", { href: subscriptionUrl(row) }, row.name),
  },
  topic: {
    label: "Topic",
    fullText: (row) => row.topic,
    cell: ({ topic }) => resourceName(topic, topicUrl(topic)),
  },
  status: { label: "Status", cell: status },
  type: { label: "Type", priority: 2, cell: typeLabel },
  consumers: { label: "Consumers", priority: 1, numeric: true, cell: readers },
  suggested: {
    label: "Suggested",
    priority: 2,
    numeric: true,
    cell: (row) =>
      row.lagMs === null ||
      isInternal(row.name) ||
      isAttached(row.topic) ||
      (row.job && row.consumerCount === 0)
        ? "–"
        : format.number(row.suggestedConsumers),
  },
  rate: {
    label: "Acknowledged",
    priority: 2,
    sort: "rate",
    numeric: true,
    value: (row) => row.msgAckRate,
    cell: (row) => format.rate(row.msgAckRate),
  },
  backlog: {
    label: "Backlog",
    sort: "backlog",
    numeric: true,
    value: (row) => row.msgBacklog,
    cell: backlogCell,
  },
  lag: {
    label: "Lag",
    sort: "lag",
    numeric: true,
    value: (row) => row.lagMs,
    cell: (row) => (isRecord(row.name) ? "–" : lagLabel(row)),
  },
  clears: { label: "Clears in", priority: 2, numeric: true, cell: clearsIn },
};

/**
 * The columns of a list across topics. On a phone, the first column stands in for the topic and status.
 * @type {Record<string, import("../kit/table.js").Column<Api.SubscriptionSummary>>}
 */
export const listColumns = {
  ...subscriptionColumns,
  name: {
    ...subscriptionColumns.name,
    phoneNote: (row) => (row.pause ? `${row.topic} · Paused` : row.topic),
  },
  topic: { ...subscriptionColumns.topic, priority: 1 },
  status: { ...subscriptionColumns.status, priority: 1 },
};

/**
 * Return the CSV columns that say what a row's `msgBacklog` counts, and whether its lag is only a lower bound.
 * @param {(row: any) => ?{backlogInEntries?: boolean, lagExact?: boolean, lagMs: ?number}} getFigures
 */
export const qualifierCsvFields = (getFigures) => ({
  backlogUnit: (row) => (getFigures(row)?.backlogInEntries ? "entries" : "messages"),
  lagPrecision(row) {
    const figures = getFigures(row);
    if (!Number.isFinite(figures?.lagMs)) return null;
    return figures.lagExact === false ? "at least" : "exact";
  },
});

/** @type {Record<string, (row: Api.ListedSubscription) => any>} */
export const subscriptionCsvFields = {
  subscription: (row) => row.name,
  namespace: subscriptionNamespace,
  topic: (row) => row.topic.split("/")[2],
  type: (row) => row.type,
  status: (row) => row.status,
  paused: (row) => Boolean(row.pause),
  consumerCount: (row) => row.consumerCount,
  suggestedConsumers: (row) => row.suggestedConsumers,
  msgAckRate: (row) => row.msgAckRate,
  msgBacklog: (row) => row.msgBacklog,
  lagSeconds: (row) => row.lagSeconds,
  deadLetters: (row) => row.deadLetters,
  ...qualifierCsvFields((row) => row),
};
