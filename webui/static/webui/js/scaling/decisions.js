/** Lists of autoscale decisions. */

import {
  api,
  badge,
  button,
  codeBlock,
  config,
  format,
  h,
  openDialog,
  remoteTable,
  timestamp,
  topicUrl,
} from "../kit/index.js";
import { topicColumn } from "./columns.js";
import { describeDecision } from "./sentences.js";

/** Lay out the result of `describeDecision`, with optional content on the right. */
export function eventRow({ icon, tone, title, text }, aside) {
  return h(
    "div",
    { class: "event" },
    badge(icon, tone),
    h("div", {}, h("b", {}, title), h("p", { class: "muted" }, text)),
    aside,
  );
}

/** A decision with all of its guards and measurements. */
export function decisionDetails(explanation) {
  const summary = describeDecision(explanation);
  return [
    eventRow(summary),
    summary.notes.length > 0 &&
      h(
        "ul",
        { class: "decision-notes muted small" },
        summary.notes.map((note) => h("li", {}, note)),
      ),
  ];
}

/** @param {Api.Decision} decision */
function openDecision({ atMs, explanation }) {
  const json = h(
    "details",
    {},
    h("summary", {}, "JSON"),
    codeBlock(JSON.stringify(explanation, null, 2), "decision"),
  );
  openDialog({
    title: `Decision on ${format.dateTime(atMs)}`,
    content: h("div", { class: "stack" }, decisionDetails(explanation), json),
  });
}

/**
 * Mount a table of the decisions of the page's topic or namespace. Other options are those of `remoteTable`.
 * `criteria()` returns the search parameters.
 * `editField(name)` opens a policy field without leaving the page.
 * @param {Element} element
 * @param {Omit<import("../kit/table.js").TableOptions, "columns"|"key">
 *   & {criteria: () => object, editField?: (name: string) => void}} options
 */
export function decisionTable(element, { criteria, editField, ...options }) {
  /** @param {Api.TopicDecision} decision */
  function actions(decision) {
    const { field } = describeDecision(decision.explanation);
    const target = editField
      ? { onclick: () => editField(field) }
      : { href: topicUrl(decision.topic, "autoscaling", { field }) };
    return h(
      "div",
      { class: "row nowrap form-buttons" },
      field && button("Edit policy", target),
      decision.operationId &&
        button("Operation", {
          href: topicUrl(decision.topic, "activity", { operation: decision.operationId }),
        }),
      button("Details", { variant: "quiet", onclick: () => openDecision(decision) }),
    );
  }

  async function load(query) {
    const page = await api.get("scalable-decisions", {
      topic: config.topic,
      namespace: config.namespace,
      ...criteria(),
      ...query,
    });
    return { ...page, rows: page.decisions };
  }

  /** @type {import("../kit/table.js").Column<Api.TopicDecision>[]} */
  const columns = [
    !config.topic && topicColumn("autoscaling"),
    { label: "Decision", cell: ({ explanation }) => eventRow(describeDecision(explanation)) },
    { label: "Time", numeric: true, cell: ({ atMs }) => timestamp(atMs) },
    { label: "Actions", numeric: true, cell: actions },
  ].filter(Boolean);
  return remoteTable(element, { columns, key: ({ id }) => id, load, intervalMs: 5000, ...options });
}
