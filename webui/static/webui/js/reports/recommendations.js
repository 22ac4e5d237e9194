/** A report's recommendations. Each opens the place where the user can act on it. */

import { badge, button, h, topicUrl } from "../kit/index.js";
import { textPreview } from "../messages/values.js";
import { topicLink } from "./topics.js";

const BADGES = {
  hot_key: ["flame", "danger"],
  max_segments: ["arrow-up-to-line", "danger"],
  disabled: ["power", "warning"],
  late_splits: ["timer", "warning"],
  min_segments: ["merge", "success"],
};

function action({ topic, cause, changes, key }, range) {
  if (key) return button("Trace the key", { href: topicUrl(topic, "trace", { key }) });
  if (cause === "hot_key")
    return button("Open the load map", { href: topicUrl(topic, "topology", { range }) });
  const pairs = Object.entries(changes).map((pair) => pair.join("="));
  const href = topicUrl(topic, "autoscaling", { range, propose: pairs.join(",") });
  return pairs.length > 0
    ? button("Simulate and apply", { variant: "primary", href })
    : button("Open the policy", { href });
}

export function recommendationCards({ recommendations, fromMs, toMs }) {
  if (recommendations.length === 0)
    return h(
      "p",
      { class: "row" },
      badge("check", "success"),
      h("span", { class: "grow" }, "This report suggests no change."),
    );
  return recommendations.map((each) =>
    h(
      "article",
      { class: "recommendation", key: each.topic },
      badge(...BADGES[each.cause]),
      h(
        "div",
        { class: "stack" },
        h("div", {}, h("h3", {}, each.advice), topicLink(each.topic)),
        h("p", { class: "muted" }, each.finding, each.key && [" The key is ", textPreview(each.key), "."]),
        h("div", { class: "row" }, action(each, `${fromMs}-${toMs}`)),
      ),
    ),
  );
}
