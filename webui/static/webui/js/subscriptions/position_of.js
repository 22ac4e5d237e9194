/** The choice of another subscription's position, for creating or resetting a subscription. */

import { supports } from "../kit/index.js";
import { isInternal } from "../stats/subscriptions.js";

/**
 * Return the option for a dialog's `start` field, and the field that it shows. Both are empty without a choice.
 * @param {string[]} names The topic's other subscriptions.
 */
export function positionOfChoice(names) {
  const sources = supports("copyPosition") ? names.filter((name) => !isInternal(name)) : [];
  if (sources.length === 0) return { starts: {}, fields: [] };

  const field = {
    name: "positionOf",
    label: "Copy from",
    type: "select",
    options: Object.fromEntries(sources.map((name) => [name, name])),
    help: "Exactly the messages that it has not acknowledged by then will be delivered.",
    /** @param {{start?: string}} values */
    when: ({ start }) => start === "subscription",
  };
  return { starts: { subscription: "Another subscription's position" }, fields: [field] };
}
