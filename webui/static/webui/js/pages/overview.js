/** The overview of a namespace, or of all topics that the user can see. */

import { mountClassicNotice } from "../classic/notice.js";
import { mountAttention } from "../diagnosis/attention.js";
import { watchDiagnosis } from "../diagnosis/store.js";
import {
  api,
  banner,
  button,
  byId,
  can,
  config,
  emptyState,
  format,
  pageUrl,
  poll,
  remoteTable,
  render,
  resourceName,
  topicUrl,
} from "../kit/index.js";
import { mountRecentScaling } from "../scaling/recent.js";
import { applicationColumns } from "../stats/applications.js";
import { knownStats } from "../stats/figures.js";
import { HISTORY_INTERVAL_MS, mountHistoryCharts, showBacklogUnit, statsTiles } from "../stats/history.js";
import { createTopicButton } from "./create_topic.js";

const TOP_COUNT = 5;
const { namespace } = config;
/** @param {Api.TopicSummary} topic */
const fullName = (topic) => `${topic.namespace}/${topic.name}`;
/** @type {Api.ClusterStats} */
let stats;
let history;
let classicCount = 0;

function showNoAccess() {
  const text = `Switch to another namespace, or ask an administrator to grant access to ${config.identity.role}.`;
  render(byId("no-access"), banner({ title: "You cannot access any topics here.", text }));
}

const attachOffer = () =>
  banner({
    title: "Do you already run Pulsar 5?",
    text: "Attach the cluster to see its topics here. Nothing changes in Pulsar until you allow it.",
    actions: button("Attach a Pulsar cluster", {
      icon: "plug",
      permission: "superuser",
      href: pageUrl("pulsar", { action: "attach" }),
    }),
  });

function show() {
  if (!stats) return;
  const isEmpty = stats.topicCount + classicCount === 0;
  render(byId("attach-offer"), isEmpty && !namespace && can("superuser") && attachOffer());

  const unknown =
    stats.unknownRateTopicCount > 0 && `${format.count(stats.unknownRateTopicCount, "topic")} unknown`;
  const lastKnown = stats.stale && "Partly out of date";

  const incomplete = stats.backlogKnown === false && "At least: some backlogs are unknown";
  showBacklogUnit(stats);
  render(
    byId("totals"),
    statsTiles(stats, history, {
      msgRateIn: { note: unknown || format.byteRate(stats.byteRateIn) },
      msgRateOut: { note: unknown || format.byteRate(stats.byteRateOut) },
      msgBacklog: {
        note: lastKnown || incomplete || format.count(stats.subscriptionCount, "subscription"),
        tone: stats.laggingCount > 0 ? "danger" : "",
      },
      activeSegments: { note: format.count(stats.topicCount, "topic") },
      storageSize: { note: lastKnown || "Active and sealed segments" },
    }),
  );
}

/**
 * Show the first few rows of a list, and link to the rest.
 * @param {Element} element @param {"topics"|"applications"} resource @param {string} sort @param {any} options
 */
function ranking(element, resource, sort, options) {
  byId(`all-${resource}`).setAttribute("href", pageUrl(resource, { namespace, sort: `-${sort}` }));
  const load = async () => ({
    rows: (await api.get(`scalable-${resource}`, { namespace, sort, descending: true, limit: TOP_COUNT }))[
      resource
    ],
  });
  return remoteTable(element, { load, paged: false, ...options });
}

render(byId("actions"), createTopicButton());
if (!can("lookup")) showNoAccess();
mountAttention(byId("attention"));
byId("all-problems").setAttribute("href", pageUrl("problems"));
mountRecentScaling(byId("recent-scaling"));
byId("all-operations").setAttribute("href", pageUrl("scaling", { namespace, view: "operations" }));
poll({
  element: byId("totals"),
  load: () => api.get("scalable-stats", { namespace }),
  show(latest) {
    stats = latest;
    show();
  },
  intervalMs: HISTORY_INTERVAL_MS,
});
mountHistoryCharts("scalable-stats/history", { namespace }, (latest) => {
  history = latest;
  show();
});
const busiest = ranking(byId("busiest"), "topics", "published", {
  label: "Busiest topics",
  key: fullName,
  /** @type {import("../kit/table.js").Column<Api.TopicSummary>[]} */
  columns: [
    {
      label: "Topic",
      fullText: fullName,
      cell: (topic) => resourceName(fullName(topic), topicUrl(fullName(topic))),
    },
    { label: "Segments", priority: 1, numeric: true, cell: (topic) => format.number(topic.activeSegments) },
    { label: "In", numeric: true, cell: (topic) => format.rate(knownStats(topic.stats)?.msgRateIn) },
    { label: "Out", numeric: true, cell: (topic) => format.rate(knownStats(topic.stats)?.msgRateOut) },
  ],
  empty: () =>
    emptyState({
      icon: "layers",
      title: classicCount > 0 ? "No scalable topics yet" : "No topics yet",
      text: "Create a topic to start sending messages.",
    }),
});
mountClassicNotice(byId("classic-notice"), {
  subject: "This overview",
  onCount(count) {
    if (count === classicCount) return;
    classicCount = count;
    show();
    busiest.refresh(); // Its empty state depends on the count.
  },
});
const slowest = ranking(byId("slowest"), "applications", "lag", {
  label: "Applications by lag",
  key: ({ name }) => name,
  columns: ["name", "status", "topics", "backlog", "lag"].map((name) => ({
    ...applicationColumns[name],
    sort: undefined,
  })),
  empty: () =>
    emptyState({
      icon: "boxes",
      title: "No applications yet",
      text: "An application appears here when it subscribes to a topic.",
    }),
});

// The ranking reloads less often than "Needs attention", and must not contradict it meanwhile.
let knownCounts;
watchDiagnosis((diagnosis) => {
  if (!diagnosis) return;
  const counts = JSON.stringify(diagnosis.counts);
  if (knownCounts && counts !== knownCounts) slowest.refresh();
  knownCounts = counts;
});
