/** Limit a subscription's delivery rate: the dialogs, and the banner of a limited subscription. */

import { conflictError } from "../admin/change_list.js";
import { actionDialog, api, banner, button, format, h, toast } from "../kit/index.js";

const MAX_MESSAGES_PER_SECOND = 10_000_000;

/** @typedef {{topic: string, name: string}} Target */

/** @param {Api.RateLimitPreview} preview */
function showPreview({ warnings, msgBacklog, clearsInSeconds }) {
  const backlog = msgBacklog && `The backlog of ${format.count(msgBacklog, "message")}`;
  const estimate = clearsInSeconds
    ? `${backlog} takes at least ${format.duration(clearsInSeconds * 1000)}.`
    : warnings.length === 0 && "No TTL or quota is known to be at risk.";
  return [
    estimate && h("p", {}, estimate),
    warnings.map(({ code, message }) =>
      banner({ tone: code === "local" ? "accent" : "warning", text: message }),
    ),
  ];
}

/** @param {Target} subscription */
async function openRateLimit({ topic, name }) {
  const { rateLimit } = await api.get(api.subscriptionPath(topic, name));

  /** @param {any} values @param {boolean} [preview] @returns {Api.Request} */
  const request = ({ messagesPerSecond }, preview) => ({
    method: "PUT",
    path: api.subscriptionPath(topic, name, "rateLimit"),
    query: { preview },
    body: { messagesPerSecond },
  });

  /** The request replaces any limit, also one that a colleague has just set. @param {any} values */
  async function send(values) {
    const { rateLimit: latest } = await api.get(api.subscriptionPath(topic, name));
    if (latest !== rateLimit && latest !== values.messagesPerSecond)
      throw conflictError(latest ? `${format.count(latest, "message")} per second` : "no limit");
    return api.send(request(values));
  }

  actionDialog({
    title: "Limit the delivery rate",
    submitLabel: "Save",
    permission: "consume",
    scope: topic,
    description: `The limit applies to all consumers of ${name} together. Each key stays in order.`,
    fields: [
      {
        name: "messagesPerSecond",
        label: "Messages per second",
        type: "number",
        required: true,
        min: 1,
        max: MAX_MESSAGES_PER_SECOND,
        value: rateLimit ?? "",
      },
    ],
    request: (values) => request(values),
    send,
    preview: async (values) => showPreview(await api.send(request(values, true))),
    cli: (/** @type {any} */ values) => [
      "subscriptions",
      "set-rate-limit",
      topic,
      "--subscription",
      name,
      values.messagesPerSecond,
    ],
    successMessage: `Limited ${name}.`,
  });
}

/** @param {Target} subscription */
function openRemoveLimit({ topic, name }) {
  actionDialog({
    title: "Remove the rate limit",
    submitLabel: "Remove",
    permission: "consume",
    scope: topic,
    description: `Subscription ${name} will receive its backlog as fast as its consumers take it.`,
    request: () => ({ method: "DELETE", path: api.subscriptionPath(topic, name, "rateLimit") }),
    cli: () => ["subscriptions", "remove-rate-limit", topic, "--subscription", name],
    successMessage: `Removed the limit of ${name}.`,
  });
}

/** @param {Target} subscription @param {string} label */
export const rateLimitButton = (subscription, label) =>
  button(label, {
    icon: "gauge",
    needs: "limitRate",
    permission: "consume",
    scope: subscription.topic,
    onclick: () => openRateLimit(subscription).catch((error) => toast(error.message, "danger")),
  });

/** @param {Api.SubscriptionSummary} subscription */
export function rateLimitBanner(subscription) {
  const { name, rateLimit } = subscription;
  if (!rateLimit) return null;
  return banner({
    title: `${name} receives at most ${format.count(rateLimit, "message")} per second.`,
    actions: h(
      "div",
      { class: "row" },
      rateLimitButton(subscription, "Change limit…"),
      button("Remove limit…", { permission: "consume", onclick: () => openRemoveLimit(subscription) }),
    ),
  });
}
