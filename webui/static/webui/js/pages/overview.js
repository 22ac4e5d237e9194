/** The overview of a namespace, or of all topics that the user can see. */

import {
  api,
  banner,
  button,
  byId,
  can,
  config,
  emptyState,
  format,
  h,
  pageUrl,
  poll,
  remoteTable,
  render,
  topicUrl,
} from "../kit/index.js";
import { HISTORY_INTERVAL_MS, mountHistoryCharts, statsTiles } from "../stats/history.js";
import { subscriptionColumns, subscriptionKey } from "../stats/subscriptions.js";
import { createTopicButton } from "./create_topic.js";

const TOP_COUNT = 5;
const STALE_AFTER_MS = 60_000;
const { namespace } = config;
const fullName = (topic) => `${topic.namespace}/${topic.name}`;
let stats, history;

function diagnosis() {
  if (!can("lookup")) {
    return {
      title: "You cannot access any topics here.",
      text: `Switch to another namespace, or ask an administrator to grant access to ${config.identity.role}.`,
    };
  }
  // Idle topics are rarely measured, so an old measurement is suspect only if it shows traffic.
  const isStale = stats.msgRateIn > 0 && history?.points.at(-1)?.timeMs - stats.measuredAtMs > STALE_AFTER_MS;
  if (stats.topicCount > 0 && (stats.measuredAtMs === null || isStale)) {
    return {
      tone: isStale ? "warning" : "accent",
      title: isStale
        ? `These stats were measured ${format.relative(stats.measuredAtMs)}.`
        : "Waiting for the first measurement.",
      text: "The collect-stats task measures busy topics every 10 seconds. It needs a running worker and beat.",
      actions: can("superuser") && button("View schedules", { href: pageUrl("schedules") }),
    };
  }
  return (
    stats.laggingCount > 0 && {
      tone: "warning",
      title: `${format.count(stats.laggingCount, "subscription is", "subscriptions are")} lagging.`,
      text: "Messages have been waiting for more than 30 seconds.",
      actions: button("View lagging subscriptions", {
        variant: "primary",
        href: pageUrl("subscriptions", { namespace, lagging: true }),
      }),
    }
  );
}

function show() {
  if (!stats) return;
  const problem = diagnosis();
  render(byId("diagnosis"), problem && banner(problem));
  render(
    byId("totals"),
    statsTiles(stats, history, {
      msgRateIn: { note: format.byteRate(stats.byteRateIn) },
      msgRateOut: { note: format.byteRate(stats.byteRateOut) },
      msgBacklog: {
        note: format.count(stats.subscriptionCount, "subscription"),
        tone: stats.laggingCount > 0 ? "danger" : "",
      },
      activeSegments: { note: format.count(stats.topicCount, "topic") },
      storageSize: { note: "Active and sealed segments" },
    }),
  );
}

/** Show the first few rows of a list, and link to the rest. */
function ranking(element, resource, sort, options) {
  byId(`all-${resource}`).href = pageUrl(resource, { namespace, sort: `-${sort}` });
  const load = async () => ({
    rows: (await api.get(`scalable-${resource}`, { namespace, sort, descending: true, limit: TOP_COUNT }))[
      resource
    ],
  });
  remoteTable(element, { load, paged: false, ...options });
}

render(byId("actions"), createTopicButton());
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
ranking(byId("busiest"), "topics", "published", {
  label: "Busiest topics",
  key: fullName,
  columns: [
    {
      label: "Topic",
      cell: (topic) => h("a", { href: topicUrl(fullName(topic)) }, namespace ? topic.name : fullName(topic)),
    },
    { label: "Segments", numeric: true, cell: (topic) => format.number(topic.activeSegments) },
    { label: "In", numeric: true, cell: (topic) => format.rate(topic.stats?.msgRateIn) },
    { label: "Out", numeric: true, cell: (topic) => format.rate(topic.stats?.msgRateOut) },
  ],
  empty: () =>
    emptyState({ icon: "layers", title: "No topics yet", text: "Create a topic to start sending messages." }),
});
ranking(byId("slowest"), "subscriptions", "lag", {
  label: "Subscriptions by lag",
  key: subscriptionKey,
  columns: ["name", "topic", "backlog", "lag"].map((name) => ({
    ...subscriptionColumns[name],
    sort: undefined,
  })),
  empty: () =>
    emptyState({
      icon: "users",
      title: "No subscriptions yet",
      text: "Start a consumer, or create one on a topic's Subscriptions tab.",
    }),
});
