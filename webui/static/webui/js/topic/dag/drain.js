/** Estimate when backlogs drain, from how fast they shrank while the page was open. */

import { format } from "../../kit/index.js";

const MAX_SAMPLES = 12;

export class DrainEstimator {
  #samples = [];

  /** Record a result of `loadBacklogs`. */
  add({ segmentId, atMs, subscriptions }) {
    const earlier = this.#samples.filter((sample) => sample.segmentId === segmentId && sample.atMs < atMs);
    this.#samples = [...earlier, { segmentId, atMs, subscriptions }].slice(-MAX_SAMPLES);
  }

  /** Return a sentence about a subscription's `field`, which is "msgBacklog" or "ancestorBacklog". */
  describe(subscription, field) {
    const find = (sample) => sample.subscriptions.find(({ name }) => name === subscription.name);
    const first = this.#samples.find(find);
    const elapsedMs = this.#samples.at(-1).atMs - first.atMs;
    if (elapsedMs === 0) return "Estimating the drain time…";
    const drained = find(first)[field] - subscription[field];
    if (drained <= 0) return "The backlog is not shrinking.";
    return `Drains in about ${format.duration(Math.ceil(((subscription[field] / drained) * elapsedMs) / 1000) * 1000)}.`;
  }
}
