/** The usage of a topic or namespace, compared with its quotas. */

import { banner, byId, facts, format, h, meter, render, topicUrl } from "../kit/index.js";

const WARNING_RATIO = 0.8;
const MAX_TOPICS = 5;
const BLOCK_REASONS = {
  storage: "The topic is at its storage limit. Raise the limit, or see its overview for what fills it.",
  backlog: "A backlog is at its limit. Raise the limit, or see the topic's overview for whose it is.",
  total_storage:
    "The namespace is at its storage limit. Raise it, or let consumers and replication catch up.",
  tenant_storage: "The tenant is at its storage limit. Raise it, or let consumers and replication catch up.",
  disk: "The disk is nearly full. Enlarge it, or let consumers and replication catch up.",
};

/** An amount, with a bar if it has a positive limit. */
export function usageMeter(amount, limit, formatAmount = format.bytes) {
  const used = h("b", {}, formatAmount(amount));
  if (!(limit > 0)) return h("p", {}, used, h("span", { class: "muted" }, " (no limit)"));
  const ratio = amount / limit;
  return h(
    "div",
    { class: "usage" },
    h("p", {}, used, h("span", { class: "muted" }, ` of ${formatAmount(limit)} (${format.percent(ratio)})`)),
    meter(ratio, ratio >= 1 ? "danger" : ratio >= WARNING_RATIO ? "warning" : ""),
  );
}

/**
 * Show the response of a scope's quota endpoint.
 * @param {Api.QuotaStatus|Api.NamespaceQuotaStatus} status
 */
export function showUsage(status) {
  const text = status.blockedBy.map((limit) => BLOCK_REASONS[limit]).join(" ");
  render(
    byId("blocked"),
    text && banner({ tone: "danger", title: "The server is rejecting producers.", text }),
  );
  render(byId("usage"), "effective" in status ? topicUsage(status) : namespaceUsage(status));
}

const section = (title, content) => h("div", { class: "stack" }, h("h3", { class: "muted" }, title), content);

/** @param {Api.QuotaStatus} status */
function topicUsage({ usage, effective }) {
  return [
    section("Storage", usageMeter(usage.storageBytes, effective.storageBytes)),
    section("Largest backlog", usageMeter(usage.backlogBytes, effective.backlogBytes)),
    section(
      "Deleted by limits",
      facts({
        "Messages dropped at a quota": format.number(usage.droppedMessages),
        "Messages expired by the TTL": format.number(usage.expiredMessages),
        "Messages trimmed early": format.number(usage.trimmedMessages),
        "Expired subscriptions": format.number(usage.expiredSubscriptions),
      }),
    ),
  ];
}

/** @param {Api.NamespaceQuotaStatus} status */
function namespaceUsage({ usage, quota }) {
  const largest = Object.entries(usage.largestTopics).slice(0, MAX_TOPICS);
  const row = ([name, sizeBytes]) =>
    h(
      "div",
      { class: "row nowrap" },
      h(
        "a",
        { class: "grow truncate", href: topicUrl(name, "settings"), translate: "no" },
        name.split("/").at(-1),
      ),
      format.bytes(sizeBytes),
    );
  return [
    section("Storage", usageMeter(usage.storageBytes, quota.totalStorageBytes)),
    largest.length > 0 && section("Largest topics", largest.map(row)),
  ];
}
