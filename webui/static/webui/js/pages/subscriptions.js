/** The subscription list across topics. */

import {
  api,
  bindFilters,
  button,
  byId,
  config,
  emptyState,
  h,
  icon,
  pageUrl,
  remoteTable,
} from "../kit/index.js";
import {
  applicationUrl,
  isInternal,
  listColumns,
  subscriptionCsvFields,
  subscriptionKey,
} from "../stats/subscriptions.js";
import { subscriptionActions } from "./bulk_actions.js";
import { hasInvalidFilter, noMatches, readFilters } from "./filters.js";

const filters = bindFilters(byId("filters"));

/** @param {Api.ListedSubscription} row */
function nameCell(row) {
  const label = "Open the application";
  const attributes = { href: applicationUrl(row.name), class: "row-link", "aria-label": label, title: label };
  return h(
    "div",
    { class: "row nowrap" },
    h("span", { class: "truncate" }, listColumns.name.cell(row)),
    !isInternal(row.name) && h("a", attributes, icon("boxes")),
  );
}

async function load(query) {
  if (hasInvalidFilter()) return { rows: [] };

  const criteria = { namespace: config.namespace, ...readFilters(filters) };
  const page = await api.get("scalable-subscriptions", { ...criteria, ...query });
  return { ...page, rows: page.subscriptions };
}

function empty() {
  return emptyState({
    icon: "users",
    title: "No subscriptions yet",
    text: "Start a consumer, or create one on a topic's Subscriptions tab.",
    actions: button("View topics", { href: pageUrl("topics") }),
  });
}

remoteTable(byId("subscriptions"), {
  label: "Subscriptions",
  columns: Object.values({ ...listColumns, name: { ...listColumns.name, cell: nameCell } }),
  key: subscriptionKey,
  sort: "-lag",
  dependsOn: filters,
  bulk: subscriptionActions,
  csv: { filename: "subscriptions", fields: subscriptionCsvFields },
  tools: byId("tools"),
  load,
  empty: () => noMatches("subscriptions", filters) ?? empty(),
});
