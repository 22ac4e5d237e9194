/** A subscription's rate limit: its buttons, and the banner of a limited subscription. */

import { changeDialog } from "../admin/changes.js";
import { editSubscriptionSetting } from "../admin/settings.js";
import { banner, button, format, h } from "../kit/index.js";
import { refusal } from "./refusals.js";

/** @param {{topic: string, name: string} & import("./refusals.js").Refusable} subscription @param {string} label */
export const rateLimitButton = (subscription, label) =>
  button(label, {
    icon: "gauge",
    needs: "limitRate",
    permission: "consume",
    scope: subscription.topic,
    disabledReason: refusal(subscription, "limitRate"),
    onclick: () => editSubscriptionSetting(subscription.topic, subscription.name, "rateLimit"),
  });

/** @param {Api.SubscriptionSummary} subscription */
function openRemoveLimit({ topic, name, rateLimit }) {
  changeDialog({
    title: "Remove the rate limit",
    submitLabel: "Remove",
    description: `Subscription ${name} will receive its backlog as fast as its consumers take it.`,
    changes: () => [{ target: topic, subscription: name, setting: "rateLimit", old: rateLimit, new: null }],
    cli: () => ["settings", "remove", topic, "--subscription", name, "rateLimit"],
    successMessage: `Removed the limit of ${name}.`,
  });
}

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
      button("Remove limit…", {
        disabledReason: refusal(subscription, "configure"),
        onclick: () => openRemoveLimit(subscription),
      }),
    ),
  });
}
