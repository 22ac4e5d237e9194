/** The badges in the sidebar: the problems that belong to a page, or else the size of its list. */

import { watchDiagnosis } from "../diagnosis/store.js";
import { api, config, format, h, poll, render } from "../kit/index.js";

const REFRESH_INTERVAL_MS = 30_000;
const BADGES = {
  Topics: { kinds: ["loss", "quota", "storage", "dead_letters"], word: "to check", size: "topicCount" },
  Subscriptions: { kinds: ["lag"], word: "lagging", size: "subscriptionCount" },
  Transactions: { kinds: ["transaction"], word: "blocking" },
  Scaling: { kinds: ["overload", "autoscaling"], word: "blocked" },
  "Capacity and usage": { kinds: ["capacity"], word: "" },
  Replication: { kinds: ["replication"], word: "to check" },
  Cluster: { kinds: ["service"], word: "unhealthy" },
};

export function watchCounts() {
  const elements = Object.keys(BADGES).map((page) => [
    page,
    document
      .querySelector(`#sidebar [data-page="${page}"]`)
      ?.appendChild(h("span", { class: "sidebar-count" })),
  ]);
  let sizes, counts;

  function show() {
    for (const [page, element] of elements) {
      if (!element) continue;
      const { kinds, word, size } = BADGES[page];
      const problems = kinds.reduce((sum, kind) => sum + (counts?.[kind] ?? 0), 0);
      render(
        element,
        problems > 0 ? `${format.compact(problems)} ${word}` : size && sizes && format.compact(sizes[size]),
      );
      element.classList.toggle("warning", problems > 0);
    }
  }

  /** @param {Api.ClusterStats} stats */
  function showSizes(stats) {
    sizes = stats;
    show();
  }

  watchDiagnosis((diagnosis) => {
    counts = diagnosis?.counts;
    show();
  });
  if (!document.querySelector("#sidebar [data-page=Topics]")) return;
  poll({
    load: () => api.get("scalable-stats", { namespace: config.namespace }),
    show: showSizes,
    onError: () => showSizes(undefined),
    intervalMs: REFRESH_INTERVAL_MS,
  });
}
