/** The subscription list across topics. */

import {
  api,
  bindFilters,
  button,
  byId,
  config,
  emptyState,
  pageUrl,
  params,
  remoteTable,
} from "../kit/index.js";
import { subscriptionColumns, subscriptionKey } from "../stats/subscriptions.js";
import { subscriptionActions } from "./bulk_actions.js";

const filters = bindFilters(byId("filters"));

async function load(query) {
  const criteria = {
    namespace: config.namespace,
    search: params.get("search"),
    lagging: params.get("lagging") === "true",
  };
  const page = await api.get("scalable-subscriptions", { ...criteria, ...query });
  return { ...page, rows: page.subscriptions };
}

function empty() {
  if (filters.some((name) => params.get(name))) {
    const actions = button("Clear filters", { onclick: () => params.set({ search: null, lagging: null }) });
    return emptyState({ icon: "search", title: "No subscriptions match these filters", actions });
  }
  const actions = button("View topics", { href: pageUrl("topics", { namespace: config.namespace }) });
  return emptyState({
    icon: "users",
    title: "No subscriptions yet",
    text: "Start a consumer, or create one on a topic's Subscriptions tab.",
    actions,
  });
}

remoteTable(byId("subscriptions"), {
  label: "Subscriptions",
  columns: Object.values(subscriptionColumns),
  key: subscriptionKey,
  sort: "-lag",
  dependsOn: filters,
  bulk: subscriptionActions,
  load,
  empty,
});
