/** The editors of a subscription's minimum and maximum of suggested consumers. */

import { openEditor } from "../admin/settings.js";
import { api, button, format, isAttached, toast } from "../kit/index.js";
import { topic } from "./store.js";
import { refusal } from "../subscriptions/refusals.js";

/** @param {string} subscription @param {string} name The setting. */
async function openLimit(subscription, name) {
  /** @type {Api.SettingValues} */
  const { settings, incarnation } = await api.get(topic.subscriptionPath(subscription, "settings"));
  const setting = settings.find((each) => each.name === name);
  if (setting)
    openEditor(topic.name, setting, incarnation, {
      subscription,
      title: `${setting.label} of ${subscription}`,
    });
}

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
      onclick: () => openLimit(name, setting).catch((error) => toast(error.message, "danger")),
    }),
  );
}
