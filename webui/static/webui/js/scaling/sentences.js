/** Describe autoscale decisions and operations. The server writes the sentences of a decision. */

import { format } from "../kit/index.js";

export const KINDS = {
  SPLIT: { verb: "Split", icon: "split" },
  MERGE: { verb: "Merge", icon: "merge" },
  REBUCKET: { verb: "Rebucket", icon: "columns-3" },
};

/** The policy field that lifts each guard. */
const FIELDS = {
  POLICY_INVALID: "profile",
  DISABLED: "enabled",
  MAX_SEGMENTS: "maxSegments",
  SPLIT_COOLDOWN: "splitCooldownSeconds",
  REBUCKET_COOLDOWN: "rebucketCooldownSeconds",
  MAX_DAG_DEPTH: "maxDagDepth",
  MIN_SEGMENTS: "minSegments",
  MERGE_COOLDOWN: "mergeCooldownSeconds",
  MERGE_WINDOW: "mergeWindowSeconds",
  SEGMENT_TOO_YOUNG: "mergeMinAgeSeconds",
  RUN_TOO_SHORT: "minMergeSegments",
  RECENT_PEAK: "mergePeakSeconds",
  NODE_SHARE: "splitNodeShareThreshold",
  RECENT_MERGE_REVERTED: "mergeRepeatSeconds",
  SCHEDULED_MINIMUM: "schedules",
  SUBSCRIPTION_LAGGING: "mergeWaitsForLag",
  DOMINANT_KEY: "isolateDominantKey",
  CONSUMERS_NEED_SEGMENTS: "mergeKeepsConsumers",
  CONSUMERS_SETTLING: "consumerSettleSeconds",
};

/**
 * Describe a decision's `explanation`.
 * `text` gives the cause, `brief` its main sentence, and `notes` everything else.
 * @returns {{title: string, text: string, brief: string, notes: string[], icon: string,
 *   tone: string, field?: string}}
 */
export function describeDecision(decision) {
  const { title, reasons, notes, guard, untilMs } = decision.summary;
  const wait = untilMs > Date.now() ? ` The wait ends ${format.relative(untilMs)}.` : "";
  return {
    title,
    text: reasons.join(" ") + wait,
    brief: reasons.at(-1) + wait,
    notes,
    field: FIELDS[guard],
    ...appearance(decision),
  };
}

function appearance({ action, summary, rejected = [] }) {
  if (action)
    return { icon: KINDS[action]?.icon ?? "gauge", tone: rejected.length > 0 ? "danger" : "accent" };
  if (summary.blocked) return { icon: "pause", tone: "warning" };
  return summary.guard ? { icon: "clock", tone: "accent" } : { icon: "check", tone: "success" };
}

/**
 * "Split #7 into #12 and #13", or "Merge 5 segments into #14"
 * @param {Api.Operation} operation
 */
export function describeOperation({ kind, plan }) {
  const name = (ids) =>
    ids.length > 2 ? format.count(ids.length, "segment") : ids.map((id) => `#${id}`).join(" and ");
  return `${KINDS[kind].verb} ${name(plan.parentIds)} into ${name(plan.children.map((child) => child.segmentId))}`;
}
