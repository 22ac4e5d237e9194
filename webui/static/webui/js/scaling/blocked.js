/** The topics that the autoscaler cannot help. They are the problems that the sidebar's badge counts. */

import { fixButtons } from "../diagnosis/fixes.js";
import { uncertaintyBanner } from "../diagnosis/problems.js";
import { api, config, h, remoteTable, timestamp } from "../kit/index.js";
import { topicColumn } from "./columns.js";

/** Page through the invalid policies, and then through the overloaded topics. */
async function load({ limit, offset }) {
  const query = { namespace: config.namespace, limit };
  const invalid = await api.get("scalable-problems", { ...query, kind: "autoscaling", offset });
  const overloaded = await api.get("scalable-problems", {
    ...query,
    kind: "overload",
    offset: Math.max(0, offset - invalid.total),
  });

  const rows = [...invalid.problems, ...overloaded.problems].slice(0, limit);
  return { rows, total: invalid.total + overloaded.total, diagnosis: overloaded };
}

/** @param {Api.Problem} problem */
const problemCell = ({ summary, fix }) =>
  h("div", { class: "sentence" }, summary, h("p", { class: "muted" }, fix));

export function mountBlockedTopics(element) {
  let diagnosis;

  remoteTable(element, {
    label: "Blocked topics",
    prefix: "blocked-",
    pageSize: 5,
    intervalMs: 5000,
    key: ({ kind, topic }) => `${kind} ${topic}`,
    load,
    onShow: (page) => (diagnosis = page.diagnosis),
    columns: [
      topicColumn("autoscaling"),
      { label: "Problem", cell: problemCell },
      { label: "Since", numeric: true, cell: ({ startedAtMs }) => timestamp(startedAtMs) },
      {
        label: "Actions",
        numeric: true,
        cell: (problem) => h("div", { class: "row form-buttons" }, fixButtons(problem)),
      },
    ],
    empty: () =>
      uncertaintyBanner(diagnosis) ??
      h("p", { class: "muted" }, "No topic is known to be overloaded or to have an invalid policy."),
  });
}
