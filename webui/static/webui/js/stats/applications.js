/** The columns that the lists of applications share. */

import { format, h, pill } from "../kit/index.js";
import { backlogLabel } from "./figures.js";
import { applicationUrl, lagLabel } from "./subscriptions.js";

/** @param {Api.Application} application */
function listExceptions({ problemCount, pausedCount }) {
  return [
    { count: problemCount, text: `${format.number(problemCount)} with problems`, tone: "warning" },
    { count: pausedCount, text: `${format.number(pausedCount)} paused`, tone: "accent" },
  ].filter(({ count }) => count > 0);
}

const SHORT_LAG_MS = 5000;

/** @param {Api.Application} application */
function statusCell(application) {
  const exceptions = listExceptions(application);
  if (exceptions.length > 0)
    return h(
      "div",
      { class: "row" },
      exceptions.map(({ text, tone }) => pill(text, tone)),
    );
  if (application.laggingCount > 0) return pill("Lagging", "warning");
  const isUnknown = application.stale || application.backlogKnown === false;
  if (application.msgBacklog === null) return pill(isUnknown ? "Unknown" : "Not measured yet");
  if (application.lagMs === null) return pill("Lag unknown");
  if (application.lagExact === false) return pill("No lag seen");
  // The sums cannot tell whether a longer lag grows. The application's page does.
  const keepsUp = application.consumerCount > 0 && application.lagMs < SHORT_LAG_MS;
  return keepsUp ? pill("Keeping up", "success") : pill("Not lagging");
}

/** @type {Record<string, import("../kit/table.js").Column<Api.Application>>} */
export const applicationColumns = {
  name: {
    label: "Application",
    sort: "name",
    fullText: (row) => row.name,
    phoneNote: (row) =>
      [format.count(row.topicCount, "topic"), ...listExceptions(row).map(({ text }) => text)].join(" · "),
    cell: (row) => h("a", { href: applicationUrl(row.name) }, row.name),
  },
  status: { label: "Status", priority: 1, cell: statusCell },
  topics: {
    label: "Topics",
    priority: 1,
    sort: "topics",
    numeric: true,
    cell: (row) => format.number(row.topicCount),
  },
  namespaces: {
    label: "Namespaces",
    priority: 2,
    numeric: true,
    cell: (row) => format.number(row.namespaceCount),
  },
  consumers: {
    label: "Consumers",
    priority: 1,
    numeric: true,
    cell: (row) => format.number(row.consumerCount),
  },
  deadLetters: {
    label: "Dead letters",
    priority: 1,
    sort: "deadLetters",
    numeric: true,
    cell: ({ deadLetters }) => (deadLetters ? pill(format.number(deadLetters), "warning") : "–"),
  },
  backlog: { label: "Backlog", sort: "backlog", numeric: true, cell: (row) => backlogLabel(row) },
  lag: {
    label: "Worst lag",
    sort: "lag",
    numeric: true,
    cell: (row) => lagLabel({ ...row, lagging: row.laggingCount > 0 }),
  },
};
