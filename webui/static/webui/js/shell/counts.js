/** The topic and subscription counts in the sidebar. */

import { api, config, format, h, poll, render } from "../kit/index.js";

const REFRESH_INTERVAL_MS = 30_000;

export function watchCounts() {
  const [topics, subscriptions] = ["Topics", "Subscriptions"].map((page) =>
    document
      .querySelector(`#sidebar [data-page=${page}]`)
      ?.appendChild(h("span", { class: "sidebar-count" })),
  );
  if (!topics) return;
  poll({
    load: () => api.get("scalable-stats", { namespace: config.namespace }),
    show({ topicCount, subscriptionCount, laggingCount }) {
      render(topics, format.compact(topicCount));
      render(
        subscriptions,
        laggingCount > 0 ? `${format.compact(laggingCount)} lagging` : format.compact(subscriptionCount),
      );
      subscriptions.classList.toggle("warning", laggingCount > 0);
    },
    onError() {
      render(topics);
      render(subscriptions);
    },
    intervalMs: REFRESH_INTERVAL_MS,
  });
}
