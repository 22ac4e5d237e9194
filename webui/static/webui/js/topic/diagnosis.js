/** Describe a topic's most urgent problem, with a button that fixes it. */

import { actionDialog, api, button, can, format, pageUrl, toast } from "../kit/index.js";
import { guardReason, METRICS } from "../scaling/sentences.js";
import { subscriptionUrl } from "../stats/subscriptions.js";
import { topic } from "./store.js";

const MAX_SEGMENTS = 65_536;
const QUOTAS = {
  storage: "The topic has reached its storage quota.",
  backlog: "A subscription has reached the backlog quota.",
  total_storage: "The namespace has reached its storage quota.",
  tenant_storage: "The tenant has reached its storage limit.",
};
/** The button label and tab for guards that block a split. */
const GUARDS = {
  SEGMENT_TOO_NARROW: ["Browse messages", "messages"],
  OPERATION_FAILED: ["View operations", "activity"],
  OPERATION_ABORTED: ["View operations", "activity"],
  OPERATION_IN_FLIGHT: ["View operations", "activity"],
  SPLIT_COOLDOWN: ["Split manually", "topology"],
};

const link = (label, href) => button(label, { variant: "primary", href });
const fix = (label, onclick) => button(label, { variant: "primary", permission: "admin", onclick });

/** Return the options of a banner, or a falsy value if nothing is wrong. `quota` may still be undefined. */
export function diagnose({ state, stats, quota }) {
  const { attachment } = state.detail;
  if (attachment)
    return (attachment.managed && (invalidPolicy(state) || overload(state))) || missingLoad(state, stats);
  return (
    rejectedProducers(quota) ||
    invalidPolicy(state) ||
    overload(state) ||
    lag(stats) ||
    missingLoad(state, stats) ||
    unused(stats)
  );
}

function rejectedProducers(quota) {
  const limit = quota?.blockedBy[0];
  if (!limit) return null;
  const [tenant, namespace] = topic.name.split("/");
  const pages = {
    total_storage: pageUrl(api.path("namespaces", tenant, namespace)),
    tenant_storage: pageUrl("tenants", { tenant }),
  };
  const href = pages[limit] ?? topic.url("settings");
  const text = QUOTAS[limit] ?? "The database's disk is nearly full.";
  return {
    tone: "danger",
    title: "This topic is rejecting new messages.",
    text,
    actions: link(QUOTAS[limit] ? "Change quota" : "Shorten retention", href),
  };
}

function invalidPolicy({ detail: { policy } }) {
  if (policy?.policy && !policy.violations?.length) return null;
  const title = "Autoscaling has stopped because the policy is invalid.";
  return {
    tone: "danger",
    title,
    text: policy?.violations?.join(". "),
    actions: link("Edit policy", topic.url("autoscaling")),
  };
}

function hottestSegment({ active, detail }) {
  let hottest = null;
  for (const metric of METRICS) {
    const threshold = detail.policy.policy[metric.threshold];
    for (const { segmentId } of active) {
      const value = detail.loads[segmentId]?.[metric.name];
      if (threshold > 0 && value / threshold > (hottest?.ratio ?? 1))
        hottest = { ...metric, segmentId, value, threshold, ratio: value / threshold };
    }
  }
  return hottest;
}

function overload(state) {
  const hottest = state.detail.loadKnown && hottestSegment(state);
  if (!hottest) return null;
  const { segmentId, verb, value, threshold, formatValue } = hottest;
  const load = `It ${verb} ${formatValue(value)} (split threshold: ${formatValue(threshold)})`;
  const obstacle = splitObstacle(state, segmentId);
  if (!obstacle) {
    const actions = [
      button("View decisions", { href: topic.url("autoscaling") }),
      link("Split manually", topic.url("topology", { segment: segmentId })),
    ];
    return {
      title: `Segment ${segmentId} is overloaded and is waiting to be split.`,
      text: `${load}.`,
      actions,
    };
  }
  const title = `Segment ${segmentId} is overloaded, but the autoscaler cannot split it.`;
  const actions = [
    button("Simulate a policy", { href: topic.url("autoscaling", { action: "simulate" }) }),
    obstacle.action,
  ];
  return { tone: "warning", title, text: `${load}, and ${obstacle.reason}.`, actions };
}

function splitObstacle({ active, epoch, detail }, segmentId) {
  const { enabled, maxSegments } = detail.policy.policy;
  if (!enabled)
    return { reason: "autoscaling is off", action: fix("Turn on autoscaling…", enableAutoscaling) };
  if (active.length >= maxSegments) {
    return {
      reason: guardReason({ guard: "MAX_SEGMENTS", threshold: maxSegments }),
      action: fix("Raise limit…", () => raiseLimit(active.length)),
    };
  }
  const decision = detail.decision?.explanation;
  const applies = ({ guard, segmentIds }) =>
    guard in GUARDS && (segmentIds.length === 0 || segmentIds.includes(segmentId));
  const held = decision?.epoch === epoch && decision.heldBy.find(applies);
  if (!held) return null;
  const [label, tab] = GUARDS[held.guard];
  return { reason: guardReason(held), action: link(label, topic.url(tab, { segment: segmentId })) };
}

function lag({ subscriptions }) {
  const [worst, ...others] = subscriptions.filter((each) => each.lagging).sort((a, b) => b.lagMs - a.lagMs);
  if (!worst) return null;
  const consumers = worst.consumerCount > 0 ? format.count(worst.consumerCount, "consumer") : "no consumers";
  const more =
    others.length > 0
      ? ` ${format.count(others.length, "other subscription is", "other subscriptions are")} also lagging.`
      : "";
  return {
    tone: "warning",
    title: `Subscription ${worst.name} is ${format.duration(worst.lagMs)} behind.`,
    text: `It has ${format.count(worst.msgBacklog, "unacknowledged message")} and ${consumers}.${more}`,
    actions: [
      button("Add a consumer", { href: topic.url("connect") }),
      link("Manage subscription", subscriptionUrl(worst)),
    ],
  };
}

function missingLoad({ detail }, stats) {
  return (
    detail.policy.policy.enabled &&
    !detail.loadKnown &&
    stats.msgRateIn > 0 && {
      tone: "warning",
      title: "The autoscaler is waiting for load data.",
      text: "The Spark load reporter has not reported recently, so segments do not split or merge by load.",
      actions: can("superuser") && link("Check cluster health", pageUrl("cluster")),
    }
  );
}

function unused({ storageSize, producerCount }) {
  return (
    storageSize === 0 &&
    producerCount === 0 && {
      title: "This topic has no messages.",
      text: "Send one from the browser, or connect a producer.",
      actions: [
        button("View code samples", { href: topic.url("connect") }),
        button("Send a test message", {
          variant: "primary",
          permission: "produce",
          href: topic.url("messages", { action: "produce" }),
        }),
      ],
    }
  );
}

function raiseLimit(activeCount) {
  changePolicy({
    title: "Raise segment limit",
    fields: [
      {
        name: "maxSegments",
        label: "Maximum segments",
        type: "number",
        required: true,
        min: activeCount + 1,
        max: MAX_SEGMENTS,
        value: Math.min(activeCount * 2, MAX_SEGMENTS),
        help: `The topic has ${format.count(activeCount, "active segment")}.`,
      },
    ],
  });
}

function enableAutoscaling() {
  changePolicy({ title: "Turn on autoscaling" }, { enabled: true });
}

async function changePolicy(action, fixedValues = {}) {
  const path = topic.path("autoScalePolicy");
  const request = (override, values) => ({
    method: "POST",
    path,
    body: { ...override, ...fixedValues, ...values },
  });
  const shown = await api.get(path).catch((error) => toast(error.message, "danger"));
  if (shown === undefined || document.querySelector("dialog[open]")) return;
  actionDialog({
    ...action,
    permission: "admin",
    description: "The rest of the topic's autoscaling policy stays the same.",
    request: (values) => request(shown, values),
    // The request replaces the whole override, which may have changed while the dialog was open.
    send: async (values) => api.send(request(await api.get(path), values)),
    cli: (values) => [
      "autoscale",
      "set-policy",
      topic.name,
      "--merge",
      ...Object.entries({ ...fixedValues, ...values }).map((pair) => pair.join("=")),
    ],
    successMessage: "Saved the autoscaling policy.",
  });
}
