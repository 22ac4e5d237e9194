/** The topic list. With `kind=classic`, it shows the classic topics of attached Pulsar clusters instead. */

import { DURATION } from "../admin/units.js";
import { mountClassicList } from "../classic/list.js";
import { mountClassicNotice } from "../classic/notice.js";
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
  resourceName,
  segmented,
  topicUrl,
} from "../kit/index.js";
import { backlogLabel, knownStats } from "../stats/figures.js";
import { lagLabel, qualifierCsvFields } from "../stats/subscriptions.js";
import { topicActions } from "./bulk_actions.js";
import { createTopicButton, openCreateTopic } from "./create_topic.js";
import { hasInvalidFilter, noMatches, readFilters } from "./filters.js";

const isClassic = params.get("kind") === "classic";
if (isClassic) {
  for (const control of byId("filters").querySelectorAll("[name=property], select")) control.remove();
}
const filters = bindFilters(byId("filters"));
const search = () => params.get("search")?.trim();
let classicCount = 0;
/** @type {?Error} Why the server cannot tell which topics are unused. */
let unknownActivity = null;

/** @param {Api.TopicSummary} topic */
const fullName = (topic) => `${topic.namespace}/${topic.name}`;

/** @param {Api.TopicSummary} topic */
function statusCell(topic) {
  const { problem, state, lastDecision } = topic;
  if (topic.writesPaused && problem?.details.cause !== "writes_paused")
    return [pill("Writes paused", "accent"), problem && [" ", statusPill(topic)]];
  if (problem) return statusPill(topic);
  if (lastDecision?.rule === "CLUSTER_STALE") return pill("No current data", "warning");
  if (state !== "STEADY") return pill("Scaling", "accent");
  return statusPill(topic) ?? pill("Healthy", "success");
}

/** @param {Api.TopicSummary} topic */
function retentionText({ retentionSeconds, namespace }) {
  if (typeof retentionSeconds !== "number") return isAttached(namespace) ? "In Pulsar" : "Unknown";
  return retentionSeconds < 0 ? "Forever" : DURATION.format(retentionSeconds);
}

/** @type {import("../kit/table.js").Column<Api.TopicSummary>[]} */
const columns = [
  {
    label: "Topic",
    sort: "name",
    fullText: fullName,
    cell: (topic) => resourceName(fullName(topic), topicUrl(fullName(topic))),
  },
  { label: "Status", priority: 1, cell: statusCell },
  {
    label: "Properties",
    priority: 2,
    fullText: ({ properties }) =>
      Object.entries(properties)
        .map((pair) => pair.join("="))
        .join("\n"),
    cell: (topic) => h("div", { class: "row nowrap" }, propertyPills(topic.properties, 2)),
  },
  {
    label: "Segments",
    priority: 2,
    sort: "segments",
    numeric: true,
    cell: (topic) => format.number(topic.activeSegments),
  },
  {
    label: "Messages in",
    priority: 1,
    sort: "published",
    numeric: true,
    cell: ({ stats }) => format.rate(stats?.msgRateIn),
  },
  {
    label: "Messages out",
    priority: 2,
    sort: "delivered",
    numeric: true,
    cell: ({ stats }) => format.rate(stats?.msgRateOut),
  },
  {
    label: "Backlog",
    sort: "backlog",
    numeric: true,
    cell: ({ stats }) => backlogLabel(stats ?? {}, format.compact),
  },
  {
    label: "Lag",
    sort: "lag",
    numeric: true,
    cell: ({ stats }) => lagLabel(stats ?? {}),
  },
  {
    label: "Storage",
    priority: 1,
    sort: "storage",
    numeric: true,
    cell: ({ stats }) => format.bytes(stats?.storageSize),
  },
  { label: "Retention", priority: 1, numeric: true, cell: retentionText },
];

/** @type {Record<string, (topic: Api.TopicSummary) => any>} */
const csvFields = {
  namespace: (topic) => topic.namespace,
  topic: (topic) => topic.name,
  status: (topic) => topic.status,
  activeSegments: (topic) => topic.activeSegments,
  msgRateIn: ({ stats }) => stats?.msgRateIn,
  msgRateOut: ({ stats }) => stats?.msgRateOut,
  msgBacklog: ({ stats }) => stats?.msgBacklog,
  lagSeconds: ({ stats }) => (Number.isFinite(stats?.lagMs) ? stats.lagMs / 1000 : null),
  storageSize: ({ stats }) => stats?.storageSize,
  createdAt: (topic) => new Date(topic.createdAtMs).toISOString(),
  properties: (topic) => JSON.stringify(topic.properties),
  ...qualifierCsvFields((topic) => topic.stats),
  retentionSeconds: (topic) => topic.retentionSeconds,
};

async function load(query) {
  if (hasInvalidFilter()) return { rows: [] };

  const criteria = { namespace: config.namespace, ...readFilters(filters) };
  try {
    const page = await api.get("scalable-topics", { ...criteria, ...query });
    return { ...page, rows: page.topics.map((topic) => ({ ...topic, stats: knownStats(topic.stats) })) };
  } catch (error) {
    if (error.code !== "activity_unknown") throw error;
    return { rows: [], refusal: error };
  }
}

const unknownActivityState = () =>
  emptyState({ icon: "hourglass", title: "No topic is known to be unused", text: unknownActivity?.message });

function empty() {
  if (!can("lookup")) {
    const text = `Switch to another namespace, or ask an administrator to grant access to ${config.identity.role}.`;
    return emptyState({ icon: "lock", title: "No topics that you can access", text });
  }
  const title = classicCount > 0 ? "No scalable topics yet" : "No topics yet";
  const text = "Create a topic to start sending messages. It splits and merges as its load changes.";
  return emptyState({ icon: "layers", title, text, actions: createTopicButton() });
}

const kindSwitch = () =>
  segmented({
    label: "Kind of topic",
    options: { scalable: "Scalable", classic: "Classic" },
    value: isClassic ? "classic" : "scalable",
    onchange: (kind) => location.assign(pageUrl("topics", { kind, search: search() })),
  });

function showScalableTopics() {
  const table = remoteTable(byId("topics"), {
    label: "Topics",
    columns,
    key: fullName,
    sort: "name",
    dependsOn: filters,
    bulk: topicActions,
    csv: { filename: "topics", fields: csvFields },
    tools: byId("tools"),
    load,
    onShow: (page) => (unknownActivity = "refusal" in page ? page.refusal : null),
    empty: () => (unknownActivity ? unknownActivityState() : (noMatches("topics", filters) ?? empty())),
  });

  function onCount(count) {
    if (count === classicCount) return;
    classicCount = count;
    render(byId("kinds"), count > 0 && kindSwitch());
    table.refresh(); // Its empty state depends on the count.
  }
  mountClassicNotice(byId("classic-notice"), { subject: "This list", search, onCount });
}

function showClassicTopics() {
  render(byId("kinds"), kindSwitch());
  const filter = { search, noMatches: () => noMatches("classic topics", filters) };
  mountClassicList(byId("topics"), byId("classic-notice"), filter);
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
if (isClassic) showClassicTopics();
else showScalableTopics();
onAction("create", openCreateTopic);
