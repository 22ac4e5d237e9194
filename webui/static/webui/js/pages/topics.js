/** The topic list. */

import { statusPill } from "../diagnosis/problems.js";
import {
  api,
  bindFilters,
  button,
  byId,
  can,
  config,
  emptyState,
  encodeName,
  format,
  h,
  isAttached,
  onAction,
  pageUrl,
  params,
  pill,
  propertyPills,
  remoteTable,
  render,
  timestamp,
  topicUrl,
} from "../kit/index.js";
import { lagLabel } from "../stats/subscriptions.js";
import { topicActions } from "./bulk_actions.js";
import { createTopicButton, openCreateTopic } from "./create_topic.js";

const filters = bindFilters(byId("filters"));
const fullName = (topic) => `${topic.namespace}/${topic.name}`;

function statusCell(topic) {
  const { problem, state, namespace, lastDecision } = topic;
  if (problem) return statusPill(topic);
  if (lastDecision?.rule === "CLUSTER_STALE") return pill("Stale", "warning");
  if (state !== "STEADY") return pill("Scaling", "accent");
  return isAttached(namespace) ? pill("In Pulsar") : (statusPill(topic) ?? pill("Healthy", "success"));
}

const columns = [
  {
    label: "Topic",
    sort: "name",
    fullText: (topic) => topic.name,
    cell: (topic) => h("a", { href: topicUrl(fullName(topic)) }, topic.name),
  },
  { label: "Status", cell: statusCell },
  {
    label: "Namespace",
    fullText: (topic) => topic.namespace,
    cell: ({ namespace }) => h("a", { class: "muted", href: pageUrl("topics", { namespace }) }, namespace),
  },
  {
    label: "Properties",
    fullText: ({ properties }) =>
      Object.entries(properties)
        .map((pair) => pair.join("="))
        .join("\n"),
    cell: (topic) => h("div", { class: "row nowrap" }, propertyPills(topic.properties, 1)),
  },
  {
    label: "Segments",
    sort: "segments",
    numeric: true,
    cell: (topic) => format.number(topic.activeSegments),
  },
  {
    label: "Messages in",
    sort: "published",
    numeric: true,
    cell: ({ stats }) => format.rate(stats?.msgRateIn),
  },
  {
    label: "Messages out",
    sort: "delivered",
    numeric: true,
    cell: ({ stats }) => format.rate(stats?.msgRateOut),
  },
  {
    label: "Backlog",
    sort: "backlog",
    numeric: true,
    cell: ({ stats }) => format.compact(stats?.msgBacklog),
  },
  {
    label: "Lag",
    sort: "lag",
    numeric: true,
    cell: ({ namespace, stats }) => (isAttached(namespace) ? "–" : lagLabel(stats ?? {})),
  },
  { label: "Storage", sort: "storage", numeric: true, cell: ({ stats }) => format.bytes(stats?.storageSize) },
  { label: "Created", sort: "created", numeric: true, cell: (topic) => timestamp(topic.createdAtMs) },
];

async function load(query) {
  const criteria = Object.fromEntries(filters.map((name) => [name, params.get(name)]));
  const page = await api.get("scalable-topics", { namespace: config.namespace, ...criteria, ...query });
  return { ...page, rows: page.topics };
}

function empty() {
  if (filters.some((name) => params.get(name))) {
    const onclick = () => params.set(Object.fromEntries(filters.map((name) => [name, null])));
    return emptyState({
      icon: "search",
      title: "No topics match these filters",
      actions: button("Clear filters", { onclick }),
    });
  }
  if (!can("lookup")) {
    const text = `Switch to another namespace, or ask an administrator to grant access to ${config.identity.role}.`;
    return emptyState({ icon: "lock", title: "No topics that you can access", text });
  }
  const text = "Create a topic to start sending messages. It splits and merges as its load changes.";
  return emptyState({ icon: "layers", title: "No topics yet", text, actions: createTopicButton() });
}

render(
  byId("actions"),
  config.namespace &&
    can("lookup") &&
    button("Namespace settings", {
      icon: "settings",
      href: pageUrl(`namespaces/${encodeName(config.namespace)}`),
    }),
  createTopicButton(),
);
remoteTable(byId("topics"), {
  label: "Topics",
  columns,
  key: fullName,
  sort: "name",
  dependsOn: filters,
  bulk: topicActions,
  load,
  empty,
});
onAction("create", openCreateTopic);
