/** The list of applications: the subscription names in the scope, each with its totals. */

import { api, bindFilters, button, byId, config, emptyState, pageUrl, remoteTable } from "../kit/index.js";
import { applicationColumns } from "../stats/applications.js";
import { qualifierCsvFields } from "../stats/subscriptions.js";
import { noMatches, readFilters } from "./filters.js";

const filters = bindFilters(byId("filters"));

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
  ...qualifierCsvFields((row) => row),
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
  columns: Object.values(applicationColumns),
  key: (row) => row.name,
  sort: "-lag",
  dependsOn: filters,
  csv: { filename: "applications", fields: csvFields },
  tools: byId("tools"),
  load,
  empty: () => noMatches("applications", filters) ?? empty(),
});
