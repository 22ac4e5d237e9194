/** Table columns and labels for subscription summaries. */

import { statusPill } from "../diagnosis/problems.js";
import { format, h, pill, topicUrl } from "../kit/index.js";

const ENGINES = { spark: "Spark", flink: "Flink", beam: "Beam" };
const TYPES = { STREAM: "Stream", QUEUE: "Queue", CHECKPOINT: "Checkpoint" };

export const subscriptionUrl = ({ topic, name }) => topicUrl(topic, "subscriptions", { subscription: name });
export const subscriptionKey = ({ topic, name }) => `${topic}/${name}`;
/** Whether the subscription holds the backlog for a peer. */
export const isReserved = (name) => name.startsWith("__replication.");
/** Whether the subscription is one of the server's own, which belong to no application. */
export const isInternal = (name) => isReserved(name) || name.startsWith("dlq-redrive-");
export const typeLabel = ({ type, exclusive }) => (exclusive ? "Exclusive stream" : TYPES[type]);
export const lagLabel = ({ lagMs, lagging }) =>
  lagging ? pill(format.duration(lagMs), "warning") : format.duration(lagMs);

export const jobLabel = ({ engine }) => `${ENGINES[engine]} job`;
export const lastSeen = ({ lastSeenAtMs }) => `Seen ${format.relative(lastSeenAtMs)}`;

function readers({ job, consumerCount }) {
  if (!job || consumerCount > 0) return format.number(consumerCount);
  return [jobLabel(job), h("p", { class: "muted small" }, lastSeen(job))];
}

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

function status(row) {
  if (row.pause) return pauseStatus(row);
  if (row.problem) return statusPill(row);
  if (row.standby) return statusPill(row) ?? pill("Standby", "accent");
  if (row.msgBacklog === null) return pill("Not measured yet");
  if (row.lagMs === null) return pill("Lag unknown");
  // A lag becomes a problem only once its cause is known.
  const progress = row.lagging ? pill("Lagging", "warning") : pill("Keeping up", "success");
  if (row.consumerCount > 0 || row.job?.running) return statusPill(row) ?? progress;
  if (row.job?.finished) return statusPill(row) ?? pill("Between runs");
  return statusPill(row) ?? pill(row.job ? "Job stopped" : "No consumers");
}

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
    cell({ topic }) {
      const [tenant, namespace, name] = topic.split("/");
      return [
        h("a", { href: topicUrl(topic) }, name),
        h("p", { class: "muted small truncate" }, `${tenant}/${namespace}`),
      ];
    },
  },
  status: { label: "Status", cell: status },
  type: { label: "Type", cell: typeLabel },
  consumers: { label: "Consumers", numeric: true, cell: readers },
  suggested: {
    label: "Suggested",
    numeric: true,
    cell: (row) =>
      row.lagMs === null || (row.job && row.consumerCount === 0)
        ? "–"
        : format.number(row.suggestedConsumers),
  },
  rate: {
    label: "Acknowledged",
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
    cell: ({ msgBacklog, backlogExact }) =>
      backlogExact === false
        ? h(
            "span",
            { title: "An estimate: the messages are too many to count, or Pulsar counts only their batches" },
            `≈ ${format.number(msgBacklog)}`,
          )
        : format.number(msgBacklog),
  },
  lag: { label: "Lag", sort: "lag", numeric: true, value: (row) => row.lagMs, cell: lagLabel },
  clears: { label: "Clears in", numeric: true, cell: clearsIn },
};
