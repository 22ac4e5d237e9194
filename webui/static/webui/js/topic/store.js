/** The live state of the page's topic. The header and the tab share one watch. */

import { api, config, live, topicUrl } from "../kit/index.js";
import { watchTopic } from "./watch.js";

const changes = new EventTarget();
const ready = Promise.withResolvers();
const gone = Promise.withResolvers();
let blockedReason;

export const topic = {
  /** "tenant/namespace/topic" */
  get name() {
    return /** @type {string} */ (config.topic);
  },
  get shortName() {
    return config.topic.split("/")[2];
  },
  /** What changing a subscription needs. Those in Pulsar belong to no role, so only administrators may. */
  get subscriptionPermission() {
    return config.attached ? "admin" : "consume";
  },

  /**
   * Null until the first snapshot.
   * @type {?import("./watch.js").TopicState}
   */
  state: null,
  /** Resolves with the first state. */
  ready: ready.promise,
  /** Resolves with a reason if the topic is missing, deleted or no longer accessible. */
  gone: gone.promise,

  /**
   * Return a REST path below the topic, as in `topic.path("stats", "summary")`.
   * @type {Api.PathBuilder<"scalable/{}">}
   */
  path: (/** @type {any[]} */ ...parts) => api.path("scalable", config.topic, ...parts),
  /** @type {Api.ScopedPathBuilder<"scalable/{}/subscriptions/{}">} */
  subscriptionPath: (name, /** @type {any[]} */ ...parts) =>
    api.subscriptionPath(config.topic, name, ...parts),
  /** Return the URL of one of the topic's tabs. */
  url: (tab, query) => topicUrl(config.topic, tab, query),

  /**
   * Call `listener` with the current state, if any, and after every change.
   * Returns a function that unsubscribes.
   * @param {(state: import("./watch.js").TopicState) => void} listener
   */
  subscribe(listener) {
    const notify = () => listener(topic.state);
    changes.addEventListener("change", notify);
    if (topic.state) notify();
    return () => changes.removeEventListener("change", notify);
  },

  /**
   * Call `listener` with the reason when the watch's WebSocket is blocked, and without one when that ends.
   * @param {(reason?: string) => void} listener
   */
  onBlocked(listener) {
    changes.addEventListener("blocked", () => listener(blockedReason));
    if (blockedReason) listener(blockedReason);
  },
};

/** Start to follow the topic. The header calls this once. */
export function startWatch() {
  watchTopic(topic.name, {
    onState(state) {
      if (topic.state === state) return;
      topic.state = state;
      ready.resolve(state);
      changes.dispatchEvent(new Event("change"));
    },
    onStatus(status, reason) {
      live.report(topic, status);
      if (status === "gone") {
        gone.resolve(reason);
      } else if (reason !== blockedReason) {
        blockedReason = reason;
        changes.dispatchEvent(new Event("blocked"));
      }
    },
  });
}
