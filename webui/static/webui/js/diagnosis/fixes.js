/** The buttons that fix a problem, or lead to the page that does. */

import { scopeUrl } from "../admin/scopes.js";
import {
  actionDialog,
  api,
  button,
  can,
  config,
  format,
  isAttached,
  pageUrl,
  toast,
  topicUrl,
} from "../kit/index.js";
import { openSkipLost } from "../messages/lost.js";
import { savePolicy } from "../scaling/policy_review.js";
import { resumeWritesButton } from "../topic/resume_writes.js";
import { lagFixes } from "./lag.js";

const MAX_SEGMENTS = 65_536;

const link = (label, href) => button(label, { href });
const primaryLink = (label, href) => button(label, { variant: "primary", href });
/** A scope that would hide the topic changes to the topic's namespace. */
const replicationUrl = (topic) =>
  pageUrl("replication", { namespace: config.namespace && topic.split("/", 2).join("/") });
const change = (label, scope, onclick) =>
  button(label, { variant: "primary", permission: "admin", scope, onclick });

/** @type {Partial<Record<Api.Problem["kind"], (problem: Api.Problem) => any>>} */
const FIXES = {
  lag: lagFixes,
  loss: ({ topic, details }) => {
    if (details.cause === "classic_topic") return null; // Only Pulsar's own tools can fix it.
    return details.cause === "missing_in_pulsar"
      ? change("Skip lost batches…", topic, () => openSkipLost(topic))
      : change("Acknowledge…", topic, () => openAcknowledgeLoss(topic));
  },
  overload: (problem) => [
    // A simulation has no nodes.
    problem.details.metric !== "nodeShare" &&
      link("Simulate a policy", topicUrl(problem.topic, "autoscaling", { action: "simulate" })),
    overloadFix(problem),
  ],
  autoscaling: autoscalingFix,
  transaction: ({ topic, details }) => [
    link("View transactions", pageUrl("transactions")),
    change("Abort…", topic, () => openAbortTransaction(details)),
  ],
  dead_letters: ({ topic }) =>
    primaryLink(isAttached(topic) ? "Inspect" : "Inspect and redrive", topicUrl(topic, "messages")),
  idle: ({ topic }) => [
    link("Change threshold", scopeUrl(topic)),
    primaryLink("View writers", topicUrl(topic, "connect")),
  ],
  quota: quotaFix,
  capacity: capacityFix,
  storage: storageFix,
  replication: replicationFix,
  credential: ({ details }) =>
    details.tokenId &&
    primaryLink("Replace token", pageUrl("access", { tab: "tokens", search: details.tokenId })),
  service: (problem) => can("superuser") && serviceFix(problem),
};

/** @param {Api.Problem} problem */
export const fixButtons = (problem) => FIXES[problem.kind]?.(problem);

/** @param {Api.Problem} problem */
function serviceFix({ details }) {
  if (details.cluster) return primaryLink("View Pulsar clusters", pageUrl("pulsar"));
  return ["autoscaler", "diagnosis", "task"].includes(details.cause)
    ? primaryLink("View internal tasks", pageUrl("cluster", { view: "tasks" }))
    : primaryLink("Check cluster health", pageUrl("cluster"));
}

/** A namespace has such a problem if its attached topics cannot be managed. @param {Api.Problem} problem */
function autoscalingFix({ topic, resource, details }) {
  if (topic) return primaryLink("Edit policy", topicUrl(topic, "autoscaling"));
  if (details.cause === "no_retention") return primaryLink("Change retention", scopeUrl(resource));
  return can("superuser") && primaryLink("View Pulsar clusters", pageUrl("pulsar"));
}

/** @param {Api.Problem} problem */
function replicationFix({ topic, subscription, details }) {
  if (subscription)
    return primaryLink("Manage subscription", topicUrl(topic, "subscriptions", { subscription }));
  if (details.cause === "settings") return primaryLink("Change settings", scopeUrl(topic));
  if (details.cause === "transaction") return primaryLink("View transactions", pageUrl("transactions"));
  return primaryLink("Manage replication", replicationUrl(topic));
}

/** @param {Api.Problem} problem */
function capacityFix({ resource, details }) {
  const chosen = [details.resourceKind, resource].filter(Boolean).join(":");
  const trend = link("View the trend", pageUrl("reports", { resource: chosen }));
  return [trend, resource && primaryLink("Change quota", scopeUrl(resource))];
}

/** @param {Api.Problem} problem */
function quotaFix({ resource, details }) {
  if (details.cause === "writes_paused") return resumeWritesButton(resource, details.role);
  if (["segments", "cursors"].includes(details.cause)) return primaryLink("View limits", scopeUrl(resource));
  const keeper = keeperLink(resource, details);
  if (details.cause === "backlog_age") return keeper; // The console cannot change a quota by age.
  // Pulsar has a backlog quota only for a whole namespace.
  const owner = isAttached(resource) ? resource.split("/", 2).join("/") : resource;
  if (details.cause !== "sealed_segments") return [keeper, primaryLink("Change quota", scopeUrl(owner))];
  return [keeper, link("View segments", topicUrl(resource, "overview", { segment: details.segmentId }))];
}

/**
 * Lead to what keeps a topic's messages. Releasing them can lose some, so this is never the primary button.
 * @param {string} topic @param {Api.Problem["details"]} problem
 */
function keeperLink(topic, { keptBy, subscription, peer }) {
  if (peer) return link("Manage replication", replicationUrl(topic));
  if (subscription) return link("Manage subscription", topicUrl(topic, "subscriptions", { subscription }));
  return keptBy === "retention" && link("Change retention", scopeUrl(topic));
}

/** @param {Api.Problem} problem */
function overloadFix({ topic, details: { cause, segmentId } }) {
  const tab = (label, name) => primaryLink(label, topicUrl(topic, name, { segment: segmentId }));
  switch (cause) {
    case "DISABLED":
      return change("Turn on autoscaling…", topic, () =>
        changePolicy(topic, { title: "Turn on autoscaling" }, { enabled: true }),
      );
    case "MAX_SEGMENTS":
      return change("Raise limit…", topic, () => raiseLimit(topic));
    case "HOT_KEY":
    case "SEGMENT_TOO_NARROW":
      return tab("Browse messages", "messages");
    case "SPLIT_COOLDOWN":
      return tab("Split manually", "overview");
    case "SINGLE_NODE":
    case "NODES_BUSY":
    case "NODE_BYPASSED":
    case "ALREADY_SPREAD":
      return can("superuser") && primaryLink("View nodes", pageUrl("cluster"));
    case "REJECTED":
      return tab("View decisions", "autoscaling");
    default:
      return tab("View operations", "activity");
  }
}

/** @param {Api.Problem["details"]} problem */
export function openAbortTransaction({ transactionId, owner }) {
  actionDialog({
    title: "Abort transaction",
    submitLabel: "Abort",
    description: `Its messages are discarded, and the messages that it acknowledged are delivered again. ${owner ? `Role ${owner}` : "Its owner"} can no longer commit it.`,
    danger: true,
    request: () => ({ method: "POST", path: api.path("transactions", transactionId, "abort") }),
    cli: () => ["transactions", "abort", transactionId],
    successMessage: "Aborted the transaction.",
  });
}

/** @param {Api.Problem} problem */
function storageFix({ resource, topic, details }) {
  if (details.hold) return link("View subscriptions", topicUrl(topic, "subscriptions"));
  return link("View storage policy", scopeUrl(resource));
}

function openAcknowledgeLoss(topic) {
  actionDialog({
    title: "Acknowledge lost messages",
    submitLabel: "Acknowledge",
    description:
      "This ends the problem and its alert, but restores nothing. The audit log keeps what was lost.",
    request: () => ({ method: "POST", path: api.path("scalable", topic, "acknowledgeLoss") }),
    cli: () => ["topics", "acknowledge-loss", topic],
    successMessage: "Acknowledged the loss.",
  });
}

const read = (path) => api.get(path).catch((error) => toast(error.message, "danger"));

async function raiseLimit(topic) {
  const stats = await read(api.path("scalable", topic, "stats", "summary"));
  if (!stats) return;
  const field = {
    name: "maxSegments",
    label: "Maximum segments",
    type: "number",
    required: true,
    min: stats.activeSegments + 1,
    max: MAX_SEGMENTS,
    value: Math.min(stats.activeSegments * 2, MAX_SEGMENTS),
    help: `The topic has ${format.count(stats.activeSegments, "active segment")}.`,
  };
  await changePolicy(topic, { title: "Raise segment limit", fields: [field] });
}

async function changePolicy(topic, action, fixedValues = {}) {
  const shown = await read(api.path("scalable", topic, "autoScalePolicy"));
  if (shown === undefined || document.querySelector("dialog[open]")) return;
  actionDialog({
    ...action,
    permission: "admin",
    scope: topic,
    description: "The rest of the topic's autoscaling policy stays the same.",
    ...savePolicy(topic, shown, (values) => ({ ...fixedValues, ...values })),
    cli: (values) => [
      "autoscale",
      "set-policy",
      topic,
      "--merge",
      ...Object.entries({ ...fixedValues, ...values }).map((pair) => pair.join("=")),
    ],
    successMessage: "Saved the autoscaling policy.",
  });
}
