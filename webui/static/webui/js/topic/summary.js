/** The overview's diagnosis, tiles and charts. None of their requests grows with the number of segments. */

import { api, byId, format, poll, render, supports, verbatim } from "../kit/index.js";
import { mountHistoryCharts, showBacklogUnit, statsTiles } from "../stats/history.js";
import { formatLag, isLagMeasured, isRecord } from "../stats/subscriptions.js";
import { topicBanners } from "./diagnosis.js";
import { topic } from "./store.js";

const SETTINGS_INTERVAL_MS = 30_000;
const PROBLEM_LIMIT = 20;

/** @param {Promise<import("./dag/view.js").TopologyView>} topology */
export function mountSummary(topology) {
  /** @type {any} */
  const data = {};
  const update = (name) => (value) => {
    data[name] = value;
    render(byId("diagnosis"), topicBanners(data));
    if (!data.stats) return;
    render(byId("totals"), tiles(data));
    showBacklogUnit(data.stats);
  };
  /** @param {"retentionPolicy"} name */
  const pollSetting = (name) =>
    poll({
      load: () => api.get(topic.path(name)),
      show: update(name),
      onError: () => update(name)(undefined),
      intervalMs: SETTINGS_INTERVAL_MS,
    });
  const polls = [
    poll({
      element: byId("totals"),
      load: () => api.get(topic.path("stats", "summary")),
      show: update("stats"),
    }),
    poll({
      load: () => api.get("scalable-problems", { topic: topic.name, limit: PROBLEM_LIMIT }).catch(() => null),
      show: update("diagnosis"),
    }),
    mountHistoryCharts(topic.path("stats", "history"), {}, update("history")),
    ...(supports("settings") ? [pollSetting("retentionPolicy")] : []),
  ];
  topic.subscribe(update("state"));
  topology.then((view) => view.subscribe(() => update("backlogs")(view.backlogs)));
  for (const { stop } of polls) topic.gone.then(stop);
}

/**
 * Take the sizes from the segment panel's snapshot, so that the tiles agree with it.
 * @param {Api.StatsSummary} stats @param {Api.Backlogs} backlogs
 */
function withSizes(stats, backlogs) {
  if (!backlogs) return stats;
  const totals = new Map(Object.entries(backlogs.totals));
  const subscriptions = stats.subscriptions.map((each) => ({
    ...each,
    msgBacklog: totals.get(each.name) ?? each.msgBacklog,
  }));
  const msgBacklog = Math.max(0, ...totals.values());
  return { ...stats, subscriptions, msgBacklog, storageSize: backlogs.storageSize };
}

/** @param {{state?: import("./watch.js").TopicState, stats?: Api.StatsSummary, backlogs?: Api.Backlogs, history?: Api.StatsHistory, retentionPolicy?: Api.RetentionSetting}} data */
function tiles({ state, stats: measured, backlogs, history, retentionPolicy }) {
  if (measured.stale) {
    const unknown = { value: "–", note: "Unknown" };
    const details = { msgRateIn: unknown, msgRateOut: unknown, msgBacklog: unknown, storageSize: unknown };
    return statsTiles(measured, history, { ...details, activeSegments: { note: "Last known" } });
  }

  const subscriptions = measured.subscriptions.filter(({ name }) => !isRecord(name));
  const stats = withSizes({ ...measured, subscriptions }, backlogs);
  const backlogLabel = stats.backlogInEntries ? "Largest backlog in entries" : "Largest backlog";
  return statsTiles(stats, history, {
    msgRateIn: {
      note: `${format.byteRate(stats.byteRateIn)} · ${format.count(stats.producerCount, "producer")}`,
    },
    msgRateOut: messagesOut(stats),
    msgBacklog: { label: backlogLabel, ...largestBacklog(stats, history) },
    activeSegments: state && segmentCount(state),
    storageSize: {
      note: retentionPolicy && `Retention: ${describeRetention(retentionPolicy.effective.value)}`,
    },
  });
}

/**
 * Consumers can work on prefetched messages for minutes, during which the nodes deliver nothing.
 * @param {Api.StatsSummary} summary
 */
function messagesOut({ subscriptions, msgRateOut }) {
  const sum = (field) => subscriptions.reduce((total, each) => total + (each[field] ?? 0), 0);
  const consumers = format.count(sum("consumerCount"), "consumer");
  if (msgRateOut === 0 && sum("consumerCount") > 0 && sum("msgAckRate") > 0)
    return { value: format.rate(sum("msgAckRate")), note: `Acknowledged from prefetch · ${consumers}` };
  return { note: `${format.count(subscriptions.length, "subscription")} · ${consumers}` };
}

/** @param {Api.StatsSummary} summary @param {Api.StatsHistory} history */
function largestBacklog({ subscriptions, blockedBy, backlogKnown }, history) {
  if (backlogKnown === false) return { value: "–", note: "A cursor is missing", trend: [] };

  const [largest] = subscriptions.toSorted((a, b) => b.msgBacklog - a.msgBacklog);
  if (blockedBy && blockedBy.msgWaiting >= (largest?.msgBacklog ?? 0)) {
    const note = `Behind a transaction for ${format.duration(blockedBy.waitingMs)}`;
    const isProblem = subscriptions.some(({ status }) => status === "transaction");
    return { value: format.compact(blockedBy.msgWaiting), note, tone: isProblem ? "danger" : "" };
  }
  if (!largest?.msgBacklog) return { note: largest ? "All subscriptions caught up" : "No subscriptions" };
  const trend = history?.subscriptions[largest.name]?.msgBacklog ?? [];
  const growing = largest.lagging && largest.msgBacklog > (trend.at(-3) ?? Infinity) ? ", growing" : "";
  const note = [
    verbatim(largest.name),
    isLagMeasured(largest) && ` · ${formatLag(largest)} behind${growing}`,
  ];
  return { value: format.compact(largest.msgBacklog), note, trend, tone: largest.lagging ? "danger" : "" };
}

/** @param {import("./watch.js").TopicState} data */
function segmentCount({ active, detail }) {
  const policy = detail.policy?.policy;
  const prefix = policy?.enabled ? `Limit ${format.compact(policy.maxSegments)} ·` : "Layout";
  const newest = active.reduce((a, b) => (b.createdAtEpoch > a.createdAtEpoch ? b : a));
  const change =
    newest.createdAtEpoch > 0 ? `changed ${format.relative(newest.createdAtMs)}` : "never changed";
  return { value: format.number(active.length), note: `${prefix} ${change}` };
}

function describeRetention(seconds) {
  if (seconds < 0) return "forever";
  return seconds === 0 ? "until acknowledged" : format.duration(seconds * 1000);
}
