/** Blocked topics and decisions across namespaces, and the selected namespace's policy. */

import {
  bindFilters,
  byId,
  config,
  emptyState,
  pageUrl,
  params,
  render,
  timeRange,
  timeRangeQuery,
} from "../kit/index.js";
import { mountBlockedTopics } from "../scaling/blocked.js";
import { decisionTable } from "../scaling/decisions.js";
import { mountNamespacePolicy } from "../scaling/namespace_policy.js";
import { showOutages } from "../scaling/outages.js";
import { addWindowButton } from "../scaling/windows.js";
import { openNamespaceSwitcher } from "../shell/search.js";

const openWindows = () => location.assign(pageUrl("scaling", { view: "windows" }));

function criteria() {
  const [kind, search] = [params.get("kind"), params.get("search")];
  // Only a change is logged, so the decision that still holds may be older than the time range.
  if (kind === "STILL_BLOCKED") return { kind: "BLOCKED", latest: true, search };
  return { kind, search, fromMs: timeRange().fromMs, toMs: timeRangeQuery().toMs };
}

render(byId("actions"), addWindowButton({ onSuccess: openWindows }));
showOutages(byId("outages"), { needsLoad: true });
mountBlockedTopics(byId("blocked"));

decisionTable(byId("decisions"), {
  label: "Decisions",
  pageSize: 10,
  dependsOn: [...bindFilters(byId("decision-filters")), "range"],
  criteria,
  empty: () =>
    emptyState({
      icon: "gauge",
      title: "No matching decisions in this time range",
      text: "The autoscaler records a decision only if it differs from the previous one. Try a longer time range.",
    }),
});

if (config.namespace) mountNamespacePolicy(byId("policy"), config.namespace).focus(params.get("field"));
else byId("choose-namespace").addEventListener("click", openNamespaceSwitcher);
