/** The list of applications: the subscription names in the scope, each with its totals. */

import {
  api,
  bindFilters,
  button,
  byId,
  config,
  emptyState,
  format,
  h,
  pageUrl,
  pill,
  remoteTable,
} from "../kit/index.js";
import { applicationUrl, lagLabel } from "../stats/subscriptions.js";
import { noMatches, readFilters } from "./filters.js";

const filters = bindFilters(byId("filters"));

/** @param {Api.Application} application */
function listExceptions({ problemCount, pausedCount }) {
  return [
    { count: problemCount, text: `${format.number(problemCount)} with problems`, tone: "warning" },
    { count: pausedCount, text: `${format.number(pausedCount)} paused`, tone: "accent" },
  ].filter(({ count }) => count > 0);
}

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
  if (application.msgBacklog === null) return pill("Not measured yet");
  if (application.lagMs === null) return pill("Lag unknown");
  return application.consumerCount > 0 ? pill("Keeping up", "success") : pill("Not lagging");
}

/** @type {import("../kit/table.js").Column<Api.Application>[]} */
const columns = [
  {
    label: "Application",
    sort: "name",
    fullText: (row) => row.name,
    phoneNote: (row) =>
      [format.count(row.topicCount, "topic"), ...listExceptions(row).map(({ text }) => text)].join(" · "),
    cell: (row) => h("a", { href: applicationUrl(row.name) }, row.name),
  },
  { label: "Status", priority: 1, cell: statusCell },
  {
    label: "Topics",
    priority: 1,
    sort: "topics",
    numeric: true,
    cell: (row) => format.number(row.topicCount),
  },
  { label: "Namespaces", priority: 2, numeric: true, cell: (row) => format.number(row.namespaceCount) },
  { label: "Consumers", priority: 1, numeric: true, cell: (row) => format.number(row.consumerCount) },
  {
    label: "Dead letters",
    priority: 1,
    sort: "deadLetters",
    numeric: true,
    cell: ({ deadLetters }) => (deadLetters ? pill(format.number(deadLetters), "warning") : "–"),
  },
  { label: "Backlog", sort: "backlog", numeric: true, cell: (row) => format.number(row.msgBacklog) },
  {
    label: "Worst lag",
    sort: "lag",
    numeric: true,
    cell: ({ lagMs, laggingCount }) => lagLabel({ lagMs, lagging: laggingCount > 0 }),
  },
];

/** @type {Record<string, (row: Api.Application) => any>} */
const csvFields = {
  application: (row) => row.name,
  topicCount: (row) => row.topicCount,
  consumerCount: (row) => row.consumerCount,
  msgBacklog: (row) => row.msgBacklog,
  lagSeconds: ({ lagMs }) => lagMs && lagMs / 1000,
  deadLetters: (row) => row.deadLetters,
  pausedCount: (row) => row.pausedCount,
  problemCount: (row) => row.problemCount,
};

async function load(query) {
  const criteria = { namespace: config.namespace, ...readFilters(filters) };
  const page = await api.get("scalable-applications", { ...criteria, ...query });
  return { ...page, rows: page.applications };
}

function empty() {
  return emptyState({
    icon: "boxes",
    title: "No applications yet",
    text: "An application appears here when it subscribes to a topic.",
    actions: button("View topics", { href: pageUrl("topics") }),
  });
}

remoteTable(byId("applications"), {
  label: "Applications",
  columns,
  key: (row) => row.name,
  sort: "-lag",
  dependsOn: filters,
  csv: { filename: "applications", fields: csvFields },
  tools: byId("tools"),
  load,
  empty: () => noMatches("applications", filters) ?? empty(),
});
