/** Says why a topic is kept at one segment, and offers to let it scale. */

import { api, banner, button, poll, render } from "../kit/index.js";
import { topic } from "./store.js";

const REFRESH_INTERVAL_MS = 30_000;

/**
 * @param {Record<string, string>} properties
 * @param {?{maxSegments?: ?number}} override
 * @param {() => void} letScale
 */
function explain(properties, override, letScale) {
  if (override?.maxSegments !== 1 || topic.state?.active.length !== 1) return null;

  const reason =
    properties["pulsar.partitions"] === "0"
      ? "It was created as a non-partitioned Pulsar topic, whose consumers get all messages in order."
      : "Its own policy allows no more, which keeps all messages in order.";
  return banner({
    title: "This topic stays at one segment",
    text: `${reason} After a split, only messages with the same key are in order, and encrypted batches are refused.`,
    actions: button("Let it scale…", { permission: "admin", scope: topic.name, onclick: letScale }),
  });
}

/** @param {Element} element @param {() => void} letScale */
export function mountTotalOrder(element, letScale) {
  const poller = poll({
    load: () => Promise.all([api.get(topic.path("properties")), api.get(topic.path("autoScalePolicy"))]),
    intervalMs: REFRESH_INTERVAL_MS,
    show: ([properties, override]) => render(element, explain(properties, override, letScale)),
    onError: () => render(element), // The policy form reports the error.
  });

  let shownCounts = "";
  topic.subscribe(({ active, detail }) => {
    const counts = `${active.length} of ${detail.policy?.policy?.maxSegments}`;
    if (counts !== shownCounts) poller.refresh();
    shownCounts = counts;
  });
}
