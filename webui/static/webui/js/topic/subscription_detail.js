/** The selected subscription's problem, history, consumers and key ranges. */

import { problemBanner } from "../diagnosis/problems.js";
import {
  api,
  button,
  byId,
  emptyState,
  format,
  h,
  localTable,
  params,
  pill,
  poll,
  render,
  supports,
  timeChart,
  timestamp,
} from "../kit/index.js";
import { HISTORY_INTERVAL_MS, loadHistory, timeAxis, withTimes } from "../stats/history.js";
import { isInternal, isReserved, jobLabel, lastSeen, typeLabel } from "../stats/subscriptions.js";
import { disconnectButton } from "../subscriptions/disconnect.js";
import { pauseBanner } from "../subscriptions/pause.js";
import { rateLimitBanner } from "../subscriptions/rate_limit.js";
import { refusal } from "../subscriptions/refusals.js";
import { watchAnnotations } from "./annotations.js";
import { showBlockedKeys } from "./blocked_keys.js";
import { consumerLimitButtons } from "./consumer_limits.js";
import { consumerLink, foldKeyRanges, hashShare, mountKeyRanges, showKeyRanges } from "./key_ranges.js";
import { lagThresholdButton, lagThresholdLines } from "./lag_threshold.js";
import { showQueueJobs } from "./queue_jobs.js";
import { topic } from "./store.js";
import { lastMove, subscriptionButtons, subscriptionRoles } from "./subscription_actions.js";

const PAGE_SIZE = 10;
const MAX_LISTED = 6;
const SESSIONS = {
  CONNECTED: ["Connected", "success"],
  GRACE: ["Reconnecting", "warning"],
  UNKNOWN: ["Unknown"],
};

const shortList = (items) =>
  items.slice(0, MAX_LISTED).join(", ") +
  (items.length > MAX_LISTED ? ` and ${items.length - MAX_LISTED} more` : "");
let lagChart, backlogChart, consumers;
/** @type {?Api.StreamJob} */
let job;
let shownKey;
/** @type {Api.SubscriptionSummary} */
let shownSummary;
/** @type {Api.SubscriptionReplication} */
let shownReplication;
/** @type {Api.SubscriptionDetails} */
let shownStats;
let problem;
let isStandby;
let polls = [];

/** Create the detail's charts and tables. Call this once, before `showSubscription`. */
export function mountSubscriptionDetail() {
  lagChart = timeChart(byId("lag-chart"), {
    label: "Lag and consumers",
    formatValue: format.duration,
    heightPx: 200,
  });
  backlogChart = timeChart(byId("backlog-chart"), { label: "Backlog", heightPx: 200 });
  byId("subscription-charts").after(watchAnnotations({ omittedKinds: ["LIMITED_AUTOSCALING"] }));

  mountConsumers();
  mountKeyRanges();
}

/** @param {Api.ConsumerStats} row */
function consumerAction({ consumerName: consumer, registeredAtMs, clientId }) {
  const target = { topic: topic.name, subscription: shownSummary.name, consumer, registeredAtMs, clientId };
  return disconnectButton(target, {
    variant: "quiet",
    disabledReason: refusal(shownSummary, "disconnect"),
    "aria-label": `Disconnect ${consumer}`,
  });
}

function mountConsumers() {
  consumers = localTable(byId("consumers"), {
    label: "Consumers",
    prefix: "consumers-",
    pageSize: PAGE_SIZE,
    sort: "-backlog",
    key: (row) => `${row.consumerName} ${row.role} ${row.clientId}`,
    dependsOn: ["consumer"],
    filter: (row) => row.consumerName === params.get("consumer", row.consumerName),
    /** @type {import("../kit/table.js").Column<Api.ConsumerStats & {assignment: any, backlog?: number, hasNamesake: boolean}>[]} */
    columns: [
      {
        label: "Consumer",
        sort: "consumerName",
        cell: (row) => [
          row.backlog === undefined ? row.consumerName : consumerLink(row.consumerName),
          row.hasNamesake && h("p", { class: "muted small" }, "Joined ", timestamp(row.registeredAtMs)),
        ],
      },
      ...(!supports("consume") ? [] : [{ label: "Status", cell: (row) => pill(...SESSIONS[row.session]) }]),
      { label: "Segments", cell: (row) => row.assignment },
      { label: "Backlog", sort: "backlog", numeric: true, cell: (row) => format.number(row.backlog) },
      {
        label: "Host",
        sort: "address",
        cell: (row) => [row.address ?? "–", h("p", { class: "muted small" }, row.clientVersion)],
      },
      ...(!supports("consume")
        ? []
        : [{ label: "Role", sort: "role", cell: (row) => row.role ?? "Unknown" }]),
      ...(!supports("disconnect") ? [] : [{ label: "Actions", cell: consumerAction }]),
    ],
    empty() {
      if (job)
        return emptyState({ icon: "activity", title: `Held by a ${jobLabel(job)}`, text: lastSeen(job) });
      if (isStandby)
        return emptyState({
          icon: "globe",
          title: "Standby",
          text: "Its consumers run, or last ran, on a peer.",
        });
      const seenAtMs = shownSummary?.consumersLastSeenAtMs;
      return emptyState({
        icon: "unplug",
        title: params.get("consumer") ? "This consumer is not connected" : "No consumers connected",
        text: seenAtMs && ["The last one was seen ", timestamp(seenAtMs), "."],
        actions: !seenAtMs && button("View code samples", { href: topic.url("connect") }),
      });
    },
  });
}

/** @param {Api.ConsumerStats} row @param {Api.SubscriptionDetails} stats @param {any} ranges */
function describeConsumer({ standby, segmentIds }, stats, ranges) {
  if (stats.type === "QUEUE") return { assignment: "All, shared" };
  if (segmentIds.length === 0) return { assignment: standby ? "Standing by" : "Waiting for a handover" };
  const bySegment = Map.groupBy(ranges ?? [], (each) => each.segmentId);
  function label(id) {
    const share = bySegment.get(id)?.reduce((sum, each) => sum + hashShare(each), 0);
    return share < 1 ? `${share < 0.01 ? "<1%" : format.percent(Math.min(share, 0.99))} of #${id}` : `#${id}`;
  }
  return {
    assignment: shortList(segmentIds.map(label)),
    backlog: (ranges ?? segmentIds.map((id) => stats.segments[id])).reduce(
      (sum, each) => sum + (each?.msgBacklog ?? 0),
      0,
    ),
  };
}

/** @param {Api.SubscriptionDetails} stats */
function describeLeader(stats) {
  if (stats.type === "QUEUE") return `${format.count(stats.unackedMessages, "message")} in flight`;
  if (topic.state?.leaderUrl) return `Leader: ${topic.state.leaderUrl}`;
  return stats.consumers.length > 0 ? "Electing a leader" : "No leader is needed until a consumer connects";
}

/** @param {Api.SubscriptionDetails} details */
function describeLosses({ missedMessages, skippedMessages }) {
  return [
    missedMessages > 0 && `${format.count(missedMessages, "unacknowledged message")} deleted`,
    skippedMessages > 0 && `${format.count(skippedMessages, "message")} skipped`,
  ].filter(Boolean);
}

/** @param {string} name @param {Api.SubscriptionDetails} stats */
function showStats(name, stats) {
  render(
    byId("subscription-roles"),
    supports("consume") && [subscriptionRoles({ name, roles: stats.roles }), lastMove(name, stats)],
  );
  render(
    byId("leader"),
    supports("consume") && [describeLeader(stats), ...describeLosses(stats)].join(" · "),
  );
  const owned = Map.groupBy(stats.keyRanges, (each) => each.owner);
  const byName = Map.groupBy(stats.consumers, (each) => each.consumerName);
  consumers.update(
    stats.consumers.map((each) => ({
      ...each,
      hasNamesake: byName.get(each.consumerName)?.length !== 1,
      ...describeConsumer(each, stats, owned.get(each.consumerName)),
    })),
  );
  showBlockedKeys(name, stats);

  // Pulsar reports no jobs, so an attached queue keeps its segments' backlogs.
  const hasJobs = stats.type === "QUEUE" && supports("queueJobs") && !isInternal(name);
  showQueueJobs(hasJobs ? name : null, stats);
  byId("key-ranges").hidden = hasJobs;
  showKeyRanges(stats, problem, job);
  shownStats = stats;
}

/** A job and the server read without consumers. @param {Api.SubscriptionSummary} summary */
const hasOwnConsumers = ({ name, job, consumerCount }) => !isInternal(name) && (!job || consumerCount > 0);

/**
 * Return the lines of the suggestion and the consumers, without one that is unknown throughout.
 * @param {Api.StatsHistory} history @param {Api.SubscriptionHistory} subscription
 */
function consumerLines(history, { suggestedConsumers = [], consumerCount = [] }) {
  const lines = [
    { label: "Suggested", counts: suggestedConsumers, color: "success", dashed: true },
    { label: "Consumers", counts: consumerCount, color: "accent" },
  ];
  return lines
    .filter(({ counts }) => counts.some(Number.isFinite))
    .map((line) => ({ ...line, points: withTimes(history, line.counts), isCount: true, stepped: true }));
}

/** @param {Api.StatsHistory} history */
function showHistory(history) {
  const [[label, subscription]] = Object.entries(history.subscriptions);
  const points = withTimes(history, subscription.lagMs);
  const lines = [
    { label: "Lag", points, color: "load-high" },
    ...lagThresholdLines(shownSummary, points),
    ...(hasOwnConsumers(shownSummary) ? consumerLines(history, subscription) : []),
  ];

  lagChart.update(lines, timeAxis(history));
  backlogChart.update([{ label, points: withTimes(history, subscription.msgBacklog) }], timeAxis(history));
}

/** @param {Api.SubscriptionSummary} summary */
function describeSuggestion(summary) {
  if (!summary.suggestionText || !hasOwnConsumers(summary)) return null;
  return `Suggested now: ${format.count(summary.suggestedConsumers, "consumer")}. ${summary.suggestionText}`;
}

function showHeader() {
  render(byId("lag-threshold"), lagThresholdButton(shownSummary));
  render(byId("consumer-limits"), hasOwnConsumers(shownSummary) && consumerLimitButtons(shownSummary));
  render(byId("suggestion"), describeSuggestion(shownSummary));
  render(
    byId("subscription-header"),
    h("h2", { class: "truncate", translate: "no" }, shownSummary.name),
    pill(typeLabel(shownSummary).replace("Unknown", "Type unknown")),
    h("span", { class: "grow" }),
    h("div", { class: "row" }, subscriptionButtons(shownSummary, shownReplication)),
  );
}

/** @param {Api.SubscriptionReplication} replication */
function showReplication(replication) {
  shownReplication = replication;
  showHeader();
}

/**
 * Show the subscription with this summary and keep it up to date. Without a summary, hide the detail.
 * @param {Api.SubscriptionSummary} [summary]
 */
export function showSubscription(summary) {
  const key = summary && `${typeLabel(summary)} ${summary.name}`;
  problem = summary?.problem;
  job = summary?.job;
  isStandby = summary?.standby;
  shownSummary = summary;
  if (key !== shownKey) shownReplication = undefined;

  render(
    byId("subscription-problem"),
    summary && pauseBanner(summary),
    summary && rateLimitBanner(summary),
    problem && problemBanner({ ...problem, refusedActions: summary.refusedActions }),
  );
  if (summary) {
    showHeader();
    foldKeyRanges(summary, key !== shownKey);
  }
  if (key === shownKey) {
    if (shownStats) showStats(summary.name, shownStats);
    return;
  }
  shownStats = null;
  showBlockedKeys(null);
  showQueueJobs(null);
  shownKey = key;
  for (const { stop } of polls.splice(0)) stop();
  byId("selection").hidden = !summary;
  if (!summary) return;
  const { name } = summary;
  render(byId("subscription-roles"));
  polls = [
    poll({
      element: byId("subscription-detail"),
      load: () => api.get(topic.subscriptionPath(name)),
      show: (stats) => showStats(name, stats),
    }),
    poll({
      element: byId("subscription-charts"),
      load: () => loadHistory(topic.path("stats", "history"), { subscription: name }),
      show: showHistory,
      dependsOn: ["range"],
      intervalMs: HISTORY_INTERVAL_MS,
    }),
  ];
  if (!isReserved(name) && supports("localStorage"))
    polls.push(
      poll({ load: () => api.get(topic.subscriptionPath(name, "replication")), show: showReplication }),
    );
}
