/** The editors of a subscription's minimum and maximum of suggested consumers. */

import { editSubscriptionSetting } from "../admin/settings.js";
import { button, format, isAttached } from "../kit/index.js";
import { refusal } from "../subscriptions/refusals.js";
import { topic } from "./store.js";

/** @param {Api.SubscriptionSummary} summary */
export function consumerLimitButtons(summary) {
  const { name, minConsumers = 1, maxConsumers } = summary;
  if (isAttached(topic.name)) return null;

  const labels = {
    minConsumers: `At least ${format.count(minConsumers, "consumer")}…`,
    maxConsumers: maxConsumers ? `At most ${format.number(maxConsumers)}…` : "No maximum…",
  };
  return Object.entries(labels).map(([setting, label]) =>
    button(label, {
      variant: "quiet",
      disabledReason: refusal(summary, "configure"),
      onclick: () => editSubscriptionSetting(topic.name, name, setting),
    }),
  );
}
