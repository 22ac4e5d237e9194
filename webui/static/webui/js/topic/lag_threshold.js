/** A subscription's lag threshold: its editor, and its line in the lag chart. */

import { editSubscriptionSetting, UNLIMITED } from "../admin/settings.js";
import { button, format } from "../kit/index.js";
import { isInternal } from "../stats/subscriptions.js";
import { refusal } from "../subscriptions/refusals.js";
import { topic } from "./store.js";

/** A threshold beyond this multiple of the largest lag would flatten the chart. */
const MAX_LINE_RATIO = 4;

/** @param {Api.SubscriptionSummary} subscription */
export function lagThresholdButton(subscription) {
  const { name, lagThresholdSeconds: seconds } = subscription;
  if (isInternal(name) || seconds === undefined) return null;

  const label = seconds === UNLIMITED ? "No lag alert…" : `Alert after ${format.duration(seconds * 1000)}…`;
  const help = `${name} counts as a problem, and raises alerts, once its oldest unacknowledged message is this old.`;
  return button(label, {
    variant: "quiet",
    icon: "bell",
    disabledReason: refusal(subscription, "configure"),
    onclick: () =>
      editSubscriptionSetting(topic.name, name, "lagThreshold", { label: "Lag threshold", help }),
  });
}

/**
 * Return the series to add to a chart of these lags.
 * @param {Api.SubscriptionSummary} subscription @param {[number, ?number][]} points
 * @returns {{label: string, points: [number, number][], dashed: boolean}[]}
 */
export function lagThresholdLines({ name, lagThresholdSeconds: seconds }, points) {
  const thresholdMs = seconds * 1000;
  const isNear = seconds > 0 && points.some(([, lagMs]) => lagMs * MAX_LINE_RATIO >= thresholdMs);
  if (isInternal(name) || !isNear) return [];

  return [{ label: "Threshold", points: points.map(([timeMs]) => [timeMs, thresholdMs]), dashed: true }];
}
