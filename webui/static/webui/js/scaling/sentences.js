/**
 * Put autoscale decisions and operations into words.
 * See docs/reference/autoscaling-policy.md for rules and guards.
 */

import { format } from "../kit/index.js";

const MAX_LISTED_IDS = 4;
const list = new Intl.ListFormat("en");
const messageRate = (value) => `${format.number(value < 100 ? value : Math.round(value))} msg/s`;
const seconds = (value) => format.duration(value * 1000);
const capitalize = (text) => text[0].toUpperCase() + text.slice(1);

const METRICS = [
  { name: "msgRateIn", threshold: "splitMsgRateInThreshold", verb: "receives", formatValue: messageRate },
  {
    name: "bytesRateIn",
    threshold: "splitBytesRateInThreshold",
    verb: "receives",
    formatValue: format.byteRate,
  },
  { name: "msgRateOut", threshold: "splitMsgRateOutThreshold", verb: "delivers", formatValue: messageRate },
  {
    name: "bytesRateOut",
    threshold: "splitBytesRateOutThreshold",
    verb: "delivers",
    formatValue: format.byteRate,
  },
];

export const KINDS = {
  SPLIT: { verb: "Split", icon: "split" },
  MERGE: { verb: "Merge", icon: "merge" },
  REBUCKET: { verb: "Rebucket", icon: "columns-3" },
};

/** `field` is the policy field that lifts the guard. `blocks` matches BLOCKING_GUARDS on the server. */
const GUARDS = {
  POLICY_INVALID: {
    blocks: true,
    title: "Invalid policy",
    field: "profile",
    reason: ({ detail }) => `the policy is invalid: ${detail}`,
  },
  DISABLED: { title: "Autoscaling off", field: "enabled", reason: () => "autoscaling is off" },
  OBSERVE_ONLY: {
    title: "Observing",
    reason: () => "this server makes decisions only in the advise and manage modes",
  },
  CLUSTER_STALE: { blocks: true, title: "Waiting for Pulsar", reason: () => "the data from Pulsar is stale" },
  OPERATION_IN_FLIGHT: {
    title: "Waiting for an operation",
    reason: () => "another operation is still running",
  },
  LOAD_UNKNOWN: {
    blocks: true,
    title: "Waiting for load data",
    reason: () => "there is no recent load report",
  },
  SEGMENT_LOAD_UNKNOWN: {
    title: "Waiting for load data",
    reason: ({ segmentIds }) => `there is no load data yet for ${segments(segmentIds)}`,
  },
  TREND_UNKNOWN: {
    title: "No change needed",
    reason: () => "the load pipeline has not reported a trend yet",
  },
  MAX_SEGMENTS: {
    blocks: true,
    field: "maxSegments",
    reason: ({ threshold }) => `the topic has reached its limit of ${format.count(threshold, "segment")}`,
  },
  SPLIT_COOLDOWN: {
    blocks: true,
    field: "splitCooldownSeconds",
    reason: () => "the cooldown after the last split has not ended",
  },
  REBUCKET_COOLDOWN: {
    blocks: true,
    field: "rebucketCooldownSeconds",
    reason: () => "the cooldown after the last rebucket has not ended",
  },
  SEGMENT_TOO_NARROW: { blocks: true, reason: () => "its hash range is too narrow to divide" },
  OPERATION_FAILED: { blocks: true, reason: () => "the last attempt failed" },
  OPERATION_ABORTED: { blocks: true, reason: () => "the last attempt was aborted" },
  MAX_DAG_DEPTH: {
    blocks: true,
    field: "maxDagDepth",
    reason: ({ threshold }) => `the lineage has reached its limit of ${format.count(threshold, "merge")}`,
  },
  MIN_SEGMENTS: {
    field: "minSegments",
    reason: ({ threshold }) => `the topic must keep at least ${format.count(threshold, "segment")}`,
  },
  MERGE_COOLDOWN: {
    field: "mergeCooldownSeconds",
    reason: () => "the cooldown after the last merge has not ended",
  },
  MERGE_WINDOW: {
    field: "mergeWindowSeconds",
    reason: ({ threshold }) => `the load must stay low for ${seconds(threshold)}`,
  },
  SEGMENT_TOO_YOUNG: {
    field: "mergeMinAgeSeconds",
    reason: ({ threshold }) => `a segment is less than ${seconds(threshold)} old`,
  },
  RUN_TOO_SHORT: {
    field: "minMergeSegments",
    reason: ({ threshold }) => `a merge needs ${threshold} adjacent cold segments`,
  },
  RECENT_PEAK: { field: "mergePeakSeconds", reason: () => "a recent peak was too high for one segment" },
  PEAK_UNKNOWN: { reason: () => "the recent peak load is unknown" },
  RECENT_MERGE_REVERTED: {
    field: "mergeRepeatSeconds",
    reason: () => "a split recently reverted a merge of this range",
  },
  SCHEDULED_MINIMUM: {
    field: "schedules",
    reason: ({ detail, threshold }) =>
      `the schedule “${detail}” keeps at least ${format.count(threshold, "segment")}`,
  },
  SUBSCRIPTION_LAGGING: {
    field: "mergeWaitsForLag",
    reason: ({ detail, current }) => `subscription ${detail} is ${seconds(current)} behind`,
  },
  DOMINANT_KEY: { field: "isolateDominantKey", reason: () => "a dominant key needs its own segment" },
  CONSUMERS_NEED_BUCKETS: { reason: () => "a consumer would be left without an entry bucket" },
  CONSUMERS_NEED_SEGMENTS: {
    field: "mergeKeepsConsumers",
    reason: () => "a consumer would be left without a segment",
  },
};

/** The rules that do not split. */
const RULE_KINDS = {
  cold: "MERGE",
  "free-capacity": "MERGE",
  "at-max-segments": "REBUCKET",
  "below-split-rate-floor": "REBUCKET",
};

function listIds(ids) {
  const shown =
    ids.length > MAX_LISTED_IDS
      ? [...ids.slice(0, MAX_LISTED_IDS - 1), `${ids.length - MAX_LISTED_IDS + 1} more`]
      : ids;
  return list.format(shown.map(String));
}

const segments = (ids) => `${ids.length === 1 ? "segment" : "segments"} ${listIds(ids)}`;

/** Return a clause such as "the topic has reached its limit of 6 segments". */
const guardReason = (guard) => GUARDS[guard.guard]?.reason(guard) ?? `the guard ${guard.guard} applies`;

/** Return a sentence that compares a measurement with its threshold. */
export function describeMargin({ rule, metric, segmentIds, current, threshold, detail }) {
  if (rule === "schedule")
    return `The schedule “${detail}” needs ${format.count(threshold, "segment")}, and the topic has ${format.number(current)}.`;
  if (rule === "consumer-count")
    return `Subscription ${detail} has ${format.count(current, "consumer")} for ${format.count(threshold, "segment")}.`;
  if (metric === "consumers")
    return `${format.count(current, "consumer")} share ${format.count(threshold, "entry bucket")}.`;
  if (rule === "dominant-key")
    return `A dominant key in ${segments(segmentIds)} carries ${format.percent(current)} of the load.`;
  if (rule === "free-capacity") return "The merge lets an overloaded segment split within the segment limit.";
  const { verb, formatValue } = METRICS.find(({ name }) => name === metric);
  if (rule === "cold")
    return `The load of ${segments(segmentIds)} is ${formatValue(current)} (merge threshold: ${formatValue(threshold)}).`;
  return `Segment ${segmentIds[0]} ${verb} ${formatValue(current)} (split threshold: ${formatValue(threshold)}).`;
}

function describeGuard(guard) {
  const until =
    guard.nextEligibleAtMs > Date.now() ? ` (the wait ends ${format.relative(guard.nextEligibleAtMs)})` : "";
  return `${capitalize(guardReason(guard))}${until}.`;
}

/**
 * Describe a decision's `explanation`.
 * `text` gives the cause, `brief` its main sentence, and `notes` everything else.
 * @returns {{title: string, text: string, brief: string, notes: string[], icon: string,
 *   tone?: string, field?: string}}
 */
export function describeDecision(decision) {
  const { actions, heldBy, margins } = decision;
  const { sentences, ...summary } =
    actions.length > 0 ? describeActions(decision) : describeInaction(decision);
  const all = new Set([
    ...heldBy.map(describeGuard),
    ...[...actions.map(({ fired }) => fired), ...margins].map(describeMargin),
  ]);
  return {
    ...summary,
    text: sentences.join(" "),
    brief: sentences.at(-1),
    notes: [...all].filter((note) => !sentences.includes(note)),
  };
}

function describeActions({ action, segmentIds, fired, advisory, rejected = [] }) {
  const { verb, icon } = KINDS[action];
  const sentences = [
    describeMargin(fired),
    ...rejected.slice(0, 1).map(({ reason }) => `The request was rejected: ${reason}`),
  ];
  const title = `${advisory ? `Would ${verb.toLowerCase()}` : verb} ${segments(segmentIds)}`;
  return { title, icon, tone: rejected.length > 0 ? "danger" : "accent", sentences };
}

function describeInaction({ heldBy, margins }) {
  const guard = heldBy.find((each) => each.guard === "DISABLED" || GUARDS[each.guard]?.blocks) ?? heldBy[0];
  if (!guard)
    return {
      title: "No change needed",
      icon: "check",
      tone: "success",
      sentences: ["No segment needs to split or merge."],
    };
  const { title, blocks, field } = GUARDS[guard.guard] ?? {};
  // A margin can belong to other segments than the ones that the guard holds.
  const margin = margins.find(
    ({ rule, segmentIds }) =>
      rule === guard.rule &&
      (guard.segmentIds.length === 0 || segmentIds.every((id) => guard.segmentIds.includes(id))),
  );
  const ids = guard.segmentIds.length > 0 ? guard.segmentIds : (margin?.segmentIds ?? []);
  const subject =
    KINDS[RULE_KINDS[guard.rule] ?? "SPLIT"].verb + (ids.length > 0 ? ` of ${segments(ids)}` : "");
  return {
    title: title ?? `${subject} ${blocks ? "blocked" : "on hold"}`,
    icon: blocks ? "pause" : "clock",
    tone: blocks ? "warning" : "accent",
    field,
    sentences: [margin && describeMargin(margin), describeGuard(guard)].filter(Boolean),
  };
}

/** "Split #7 into #12 and #13", or "Merge 5 segments into #14" */
export function describeOperation({ kind, plan }) {
  const name = (ids) =>
    ids.length > 2 ? format.count(ids.length, "segment") : ids.map((id) => `#${id}`).join(" and ");
  return `${KINDS[kind].verb} ${name(plan.parentIds)} into ${name(plan.children.map((child) => child.segmentId))}`;
}
