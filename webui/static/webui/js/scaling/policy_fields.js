/**
 * The labels, help texts and units of the policy fields. The server provides their values and validates them.
 */

import { BYTE_RATE, DURATION } from "../admin/units.js";
import { config, format } from "../kit/index.js";
import { describeMinimums } from "./min_consumers.js";

const number = (label, help, unit) => ({ label, help, unit });
const seconds = (label, help) => ({ label, help, quantity: DURATION });
const toggle = (label, help) => ({ label, help, options: { true: "On", false: "Off" } });

function thresholds(action, verb, comparison) {
  const field = (metric, direction, kind) => ({
    label: `${verb} at ${metric}`,
    help: `The rate ${direction} ${comparison}.`,
    ...kind,
  });
  return {
    [`${action}MsgRateInThreshold`]: field("messages in", "from producers", { unit: "msg/s" }),
    [`${action}MsgRateOutThreshold`]: field("messages out", "to consumers", { unit: "msg/s" }),
    [`${action}BytesRateInThreshold`]: field("bytes in", "from producers", { quantity: BYTE_RATE }),
    [`${action}BytesRateOutThreshold`]: field("bytes out", "to consumers", { quantity: BYTE_RATE }),
  };
}

export const GROUPS = {
  General: {
    profile: {
      label: "Profile",
      help: "Sets the defaults. The recommended profile splits early and merges slowly.",
      get options() {
        return Object.fromEntries(config.profiles.map((name) => [name, name]));
      },
    },
    enabled: toggle("Autoscaling", "Manual splits and merges also work while it is off."),
    minSegments: number(
      "Minimum segments",
      "Merging stops at this count. By default, a topic also grows to it.",
    ),
    maxSegments: number("Maximum segments", "Splitting stops at this count."),
  },
  "Split thresholds": {
    ...thresholds("split", "Split", "above which a segment splits"),
    splitNodeShareThreshold: number(
      "Split at share of a node",
      "The fraction of a full node above which a segment splits, if another node has room. 0 turns it off.",
    ),
  },
  "Merge thresholds": thresholds(
    "merge",
    "Merge",
    "that a segment must be below to merge, if “Load after a merge” is 0",
  ),
  "Scaling windows": {
    schedules: {
      label: "Recurring windows",
      help: "The topic splits when a window opens, even if it is idle. Start a few minutes before the peak.",
    },
    oneTimeSchedules: {
      label: "One-time windows",
      help: "A one-time window opens on one date. Inherited ones apply too.",
    },
  },
  Timing: {
    splitCooldownSeconds: seconds("Split cooldown", "The minimum time between splits."),
    mergeCooldownSeconds: seconds("Merge cooldown", "The minimum time between merges."),
    mergeWindowSeconds: seconds("Merge window", "How long a segment must stay below all merge thresholds."),
    autoScaleIntervalSeconds: seconds(
      "Evaluation interval",
      "The minimum time between evaluations after load changes.",
    ),
    loadReportIntervalSeconds: seconds("Load report interval", "How often nodes sample the load."),
    rateWindowSeconds: seconds("Rate window", "Rates are averaged over this time."),
    maxActionsPerTick: number("Operations per decision", "The most splits or merges that start together."),
  },
  "Split options": {
    maxSplitChildren: number("Children per split", "The most segments that one split creates."),
    splitTargetShare: number(
      "Load after a split",
      "The target for each child, as a fraction of the split threshold.",
    ),
    splitToMinSegments: toggle("Grow to the minimum", "Split a topic that has too few segments."),
    consumerSettleSeconds: seconds(
      "Wait for new consumers",
      "Split once for the consumers that stay this long. 0 splits as each one joins.",
    ),
    shareQuietSegments: toggle(
      "Share quiet segments",
      "Do not split a quiet topic for consumers that can share its segments.",
    ),
    loadBalancedSplit: toggle("Split by load", "Divide the load evenly instead of the hash range."),
    lookAheadSeconds: seconds("Look-ahead", "Extrapolate rising load this far. 0 turns it off."),
    isolateDominantKey: toggle("Isolate a dominant key", "Split the other keys away from a very busy key."),
    dominantKeyShare: number("Dominant key share", "The fraction of the load that makes a key dominant."),
  },
  "Merge options": {
    minMergeSegments: number("Smallest merge", "The fewest adjacent segments in one merge."),
    maxMergeSegments: number("Largest merge", "The most adjacent segments in one merge."),
    mergeTargetShare: number(
      "Load after a merge",
      "A fraction of the split thresholds. If above 0, it replaces the merge thresholds.",
    ),
    mergePeakSeconds: seconds("Peak window", "Base merges on the peak load in this period."),
    mergeIdleShare: number(
      "Idle share",
      "Ignore a peak once the load is below this fraction of it. 0 turns it off.",
    ),
    mergeMinAgeSeconds: seconds("Minimum segment age", "Younger segments do not merge."),
    mergeRepeatSeconds: seconds(
      "Wait after a reverted merge",
      "Stops a small topic from merging and splitting in cycles.",
    ),
    maxDagDepth: number(
      "Merges per lineage",
      "Merging stops at this depth until retention prunes the ancestors.",
    ),
    mergeKeepsConsumers: toggle(
      "Keep a segment per consumer",
      "Never leave a stream consumer without a segment.",
    ),
    mergeAtMaxSegments: toggle(
      "Merge to allow a split",
      "At the segment limit, merge a quiet pair so that a hot segment can split.",
    ),
    mergeWaitsForLag: toggle(
      "Wait for lagging consumers",
      "Do not merge while a subscription with consumers is 30 seconds or more behind.",
    ),
  },
  "Entry buckets": {
    entryBucketLane: toggle(
      "Add entry buckets",
      "Let extra consumers share segments if the topic is quiet or at its limit.",
    ),
    splitVsRebucketMinMsgRateInThreshold: number(
      "Quiet topic rate",
      "The topic is quiet if its busiest segment is below this rate.",
      "msg/s",
    ),
    rebucketCooldownSeconds: seconds(
      "Rebucket cooldown",
      "The minimum time between changes to the number of entry buckets.",
    ),
  },
};

export const FIELDS = new Map(Object.values(GROUPS).flatMap(Object.entries));

export const SCHEDULE_FIELDS = ["schedules", "oneTimeSchedules"];
const SCHEDULE_KEYS = ["name", "cron", "startsAt", "timeZone", "durationSeconds", "minSegments"];

/** The keys of windows in a fixed order. A key that is not listed would be left out, also a nested one. */
const listKeys = (schedules) => [
  ...SCHEDULE_KEYS,
  "minConsumers",
  ...schedules.flatMap(({ minConsumers }) => Object.keys(minConsumers ?? {})).sort(),
];

/** Return a field's value as text. Equal values have equal text, and an inherited value has none. */
export const toText = (value) =>
  Array.isArray(value) ? JSON.stringify(value, listKeys(value)) : String(value ?? "");

/** Return a typed value in the field's base unit. Text that is not understood stays, and the server refuses it. */
export function parseInput(name, text) {
  if (SCHEDULE_FIELDS.includes(name)) return JSON.parse(text);
  if (text === "true" || text === "false") return text === "true";

  const number = Number(/^[1-9]\d{0,2}(,\d{3})+$/.test(text) ? text.replaceAll(",", "") : text);
  return Number.isFinite(number) ? number : (readQuantity(name, text).value ?? text);
}

/** Return the `value` of text such as "5 min", or else `advice`. A field without units has neither. */
export function readQuantity(name, text) {
  try {
    return { value: FIELDS.get(name).quantity?.parse(text) };
  } catch (error) {
    return { advice: error.message };
  }
}

/** Return whether a field's text stands for a value, however the user has written it. */
export const standsFor = (name, text, value) =>
  toText(text.trim() ? parseInput(name, text.trim()) : undefined) === toText(value);

/** Return a field's value as the user would type it, with a unit if that is exact. */
export function toInput(name, value) {
  const text = Number.isFinite(value) && FIELDS.get(name).quantity?.format(value);
  return text && readQuantity(name, text).value === value ? text : toText(value);
}

function describeSchedule(schedule) {
  const { name, cron, startsAt, timeZone = "UTC", durationSeconds } = schedule;
  return `${name ? `${name}: ` : ""}${describeMinimums(schedule)} for ${format.duration(durationSeconds * 1000)} from ${cron ?? startsAt.replace("T", " ")} in ${timeZone}`;
}

/**
 * Return a field of an effective policy and its source, such as "64 (default)".
 * @param {string} name @param {Api.EffectivePolicy} row
 */
export const describeValue = (name, { policy, sources }) =>
  `${formatValue(name, policy[name])} (${sources[name]})`;

export function formatValue(name, value) {
  if (SCHEDULE_FIELDS.includes(name)) return value.map(describeSchedule).join("; ") || "None";
  if (FIELDS.get(name).quantity) return toInput(name, value);
  return FIELDS.get(name).options?.[value] ?? (Number.isInteger(value) ? format.number(value) : value);
}

/** Put a policy's overrides into the form's words. */
export const describePolicy = (overrides) =>
  Object.entries(overrides)
    .map(([name, value]) =>
      FIELDS.has(name)
        ? `${FIELDS.get(name).label}: ${formatValue(name, value)}`
        : `${name}: ${JSON.stringify(value)}`,
    )
    .join(", ");

export function labelWithUnit(name) {
  const { label, unit } = FIELDS.get(name);
  return unit ? `${label} (${unit})` : label;
}

/** Put a server message into the form's labels and units. */
export const withLabels = (message) =>
  message.replace(/\b([a-z]+[A-Z]\w+|schedules(?=:))(?: \((-?[\d.]+)\))?/g, (match, name, value) => {
    if (!FIELDS.has(name)) return match;
    return FIELDS.get(name).label + (value ? ` (${formatValue(name, Number(value))})` : "");
  });

/** Return an override as the NAME=VALUE arguments of the CLI. */
export const cliPairs = (override) =>
  Object.entries(override).map(([name, value]) => `${name}=${toText(value)}`);

/** The fields that have no effect on an attached Pulsar topic. */
export const LOCAL_FIELDS = [
  "splitNodeShareThreshold",
  "maxActionsPerTick",
  "maxSplitChildren",
  "splitTargetShare",
  "minMergeSegments",
  "maxMergeSegments",
  "consumerSettleSeconds",
  "shareQuietSegments",
  "loadBalancedSplit",
  "isolateDominantKey",
  "dominantKeyShare",
  "mergeWaitsForLag",
];
