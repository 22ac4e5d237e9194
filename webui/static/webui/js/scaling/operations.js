/** The list of splits, merges and rebuckets, with abort and retry. */

import {
  actionDialog,
  api,
  badge,
  banner,
  bindFilters,
  button,
  byId,
  config,
  emptyState,
  facts,
  format,
  h,
  openDialog,
  params,
  pill,
  poll,
  remoteTable,
  render,
  timestamp,
  topicUrl,
} from "../kit/index.js";
import { topicColumn, topicName } from "./columns.js";
import { describeRule } from "./rules.js";
import { describeOperation, KINDS } from "./sentences.js";

const OUTCOMES = {
  SUCCEEDED: ["Succeeded", "success"],
  ABORTED: ["Aborted", "warning"],
  FAILED: ["Failed", "danger"],
};
const TIMINGS = {
  PLANNED: "Waiting for a worker",
  COMMITTED: "Changing the layout",
  WRITE_PAUSE: "Producers paused",
  NOTIFIED: "Reassigning consumers",
};

/** @param {Api.Operation} operation */
function statusPill({ outcome, phase, attempts, error }) {
  if (outcome) return pill(...OUTCOMES[outcome]);
  if (error) return pill("Waiting to retry", "warning");
  if (phase !== "PLANNED") return pill(TIMINGS.NOTIFIED, "accent");
  return pill(attempts === 0 ? TIMINGS.PLANNED : TIMINGS.COMMITTED, "accent");
}

/**
 * @param {Api.Operation} operation @param {string} label
 * @param {Partial<import("../kit/forms.js").Action> & {consequence: string, headers?: Record<string, string>,
 *   cliOptions?: string[], disabledReason?: string}} action
 */
function actionButton(
  operation,
  label,
  { consequence, headers, cliOptions = [], disabledReason, ...action },
) {
  const scope = topicName(operation);
  const command = /** @type {"abort"|"retry"} */ (label.toLowerCase());
  const onclick = () =>
    actionDialog({
      ...action,
      title: `${label} operation`,
      description: [h("b", {}, `${describeOperation(operation)} in ${scope}. `), consequence],
      request: () => ({
        method: "POST",
        path: api.path("scalable", scope, "operations", operation.operationId, command),
        headers,
      }),
      cli: () => ["operations", command, scope, operation.operationId, ...cliOptions],
    });
  return button(label, { key: command, permission: "admin", scope, disabledReason, onclick });
}

/** @param {Api.Operation} operation */
function actions(operation) {
  const { outcome, phase, operationId } = operation;
  const details = config.topic
    ? { onclick: () => openOperation(operationId) }
    : { href: topicUrl(operation.topic, "activity", { operation: operationId }) };
  return h(
    "div",
    { class: "row nowrap form-buttons" },
    !outcome &&
      actionButton(operation, "Abort", {
        consequence: "If you abort it, the segments stay as they are and no messages are lost.",
        disabledReason: phase !== "PLANNED" && "The new layout is already in effect.",
        danger: true,
        successMessage: "Aborted the operation.",
      }),
    outcome !== "SUCCEEDED" &&
      actionButton(operation, "Retry", {
        consequence: outcome
          ? "A retry requests the same change as a new operation."
          : "A retry queues the operation again without delay.",
        headers: { Prefer: "respond-async" },
        cliOptions: ["--no-wait"],
        successMessage: "Queued the operation.",
      }),
    button("Details", { variant: "quiet", ...details }),
  );
}

/** Show an operation of the page's topic in a dialog that has its own URL. */
export function openOperation(operationId) {
  const element = h("div", { class: "stack" });
  const dialog = openDialog({ title: "Operation", content: element });
  /** @param {Api.Operation} operation */
  const show = (operation) =>
    render(
      element,
      operation.error &&
        banner({ tone: "danger", title: operation.error.reason, text: operation.error.hint }),
      facts({
        Change: describeOperation(operation),
        Status: statusPill(operation),
        Requested: format.dateTime(operation.createdAtMs),
        "Requested by": operation.actor,
        Reason: describeRule(operation.reason),
        Attempts: operation.attempts,
        "Layout version (epoch)": format.number(operation.epoch),
        ...Object.fromEntries(
          Object.entries(TIMINGS).map(([step, label]) => [label, format.duration(operation.timings[step])]),
        ),
        ID: h("code", {}, operationId),
      }),
    );
  const { stop } = poll({
    element,
    show,
    load: () => api.get(api.path("scalable", config.topic, "operations", operationId)),
  });
  params.set({ operation: operationId });
  dialog.addEventListener("close", () => {
    stop();
    params.set({ operation: null });
  });
}

/**
 * Fill the scaling/operations.html card with the operations of the page's topic or namespace.
 * @param {{pageSize?: number}} [options]
 */
export function mountOperations({ pageSize } = {}) {
  const filters = bindFilters(byId("operation-filters"));
  /** @type {import("../kit/table.js").Column<Api.Operation>[]} */
  const columns = [
    !config.topic && topicColumn("activity"),
    {
      label: "Operation",
      cell: (row) =>
        h("div", { class: "operation" }, badge(KINDS[row.kind].icon), h("b", {}, describeOperation(row))),
    },
    {
      label: "Status",
      cell: (row) => [statusPill(row), row.error && h("p", { class: "muted small" }, row.error.reason)],
    },
    { label: "Requested by", cell: (row) => row.actor },
    { label: "Requested", numeric: true, cell: (row) => timestamp(row.createdAtMs) },
    {
      label: "Duration",
      priority: 2,
      numeric: true,
      cell: (row) => format.duration(row.finishedAtMs && row.finishedAtMs - row.createdAtMs),
    },
    { label: "Actions", numeric: true, cell: actions },
  ].filter(Boolean);

  async function load(query) {
    const criteria = Object.fromEntries(filters.map((name) => [name, params.get(name)]));
    const page = await api.get("scalable-operations", {
      topic: config.topic,
      namespace: config.namespace,
      ...criteria,
      ...query,
    });
    return { ...page, rows: page.operations };
  }

  function empty() {
    if (filters.some((name) => params.get(name)))
      return emptyState({ icon: "search", title: "No operations match these filters" });
    return emptyState({
      icon: "split",
      title: "No operations yet",
      text: "Splits and merges appear here. To start one, select a segment in a topic's DAG.",
    });
  }

  remoteTable(byId("operations"), {
    label: "Operations",
    columns,
    key: (row) => row.operationId,
    dependsOn: filters,
    intervalMs: 3000,
    pageSize,
    load,
    empty,
  });
}
