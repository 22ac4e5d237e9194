/** Blocked topics and decisions across namespaces, and the selected namespace's policy. */

import {
  banner,
  bindFilters,
  byId,
  config,
  emptyState,
  params,
  timeRange,
  timeRangeQuery,
} from "../kit/index.js";
import { decisionTable } from "../scaling/decisions.js";
import { mountNamespacePolicy } from "../scaling/namespace_policy.js";

decisionTable(byId("blocked"), {
  label: "Blocked topics",
  timeLabel: "Since",
  prefix: "blocked-",
  pageSize: 5,
  criteria: () => ({ kind: "BLOCKED", latest: true }),
  empty: () => banner({ tone: "success", text: "No topic was blocked at its last evaluation." }),
});

decisionTable(byId("decisions"), {
  label: "Decisions",
  pageSize: 10,
  dependsOn: [...bindFilters(byId("decision-filters")), "range"],
  criteria: () => ({
    kind: params.get("kind"),
    search: params.get("search"),
    fromMs: timeRange().fromMs,
    toMs: timeRangeQuery().toMs,
  }),
  empty: () =>
    emptyState({
      icon: "gauge",
      title: "No matching decisions in this time range",
      text: "The autoscaler records a decision only if it differs from the previous one. Try a longer time range.",
    }),
});

if (config.namespace) mountNamespacePolicy(byId("policy"), config.namespace).focus(params.get("field"));
