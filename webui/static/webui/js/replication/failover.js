/** The answer to "Can I fail over now?", for the topics that other installations replicate to this one. */

import { scopePath } from "../admin/scopes.js";
import {
  actionDialog,
  api,
  banner,
  button,
  config,
  format,
  h,
  pill,
  remoteTable,
  render,
  topicUrl,
} from "../kit/index.js";

const INTERVAL_MS = 5000;
const STATUSES = {
  ready: { label: "Ready", tone: "success", title: "Ready to take over from" },
  not_ready: { label: "Not ready", tone: "danger", title: "Not ready to take over from" },
  unknown: { label: "Unknown", tone: "warning", title: "Not known whether it can take over from" },
};

/** A running source sends its results within this time. After it, a lost source shows as behind. */
const SETTLE_SECONDS = 30;

const note = (...content) => h("p", { class: "muted small" }, content);

/** @param {Api.FailoverSource} source */
function sourceBanner({ name, status, completeUpToMs, topics, readyTopics }) {
  const completeness =
    completeUpToMs === null
      ? "It is not known up to which time the messages are complete."
      : `Apart from gaps, all messages up to ${format.dateTime(completeUpToMs)} are here.`;
  return banner({
    tone: STATUSES[status].tone,
    title: `${STATUSES[status].title} ${name}`,
    text: `${format.number(readyTopics)} of ${format.count(topics, "topic")} ready. ${completeness}`,
  });
}

/** @param {string[]} omissions */
function notCheckedList(omissions) {
  const items = omissions.map((omission) => h("li", {}, omission));
  return h("div", { class: "muted small" }, h("b", {}, "This check cannot see:"), h("ul", {}, items));
}

/**
 * Show the commands of a fix, which stand between backticks, as code.
 * @param {string} fix
 */
const withCommands = (fix) =>
  fix.split(/`(scalable-topics .*)`/).map((part, index) => (index % 2 ? h("code", {}, part) : part));

/** @param {Api.Failover} check */
function verdicts({ sources, notChecked }) {
  if (sources.length > 0) return [sources.map(sourceBanner), notCheckedList(notChecked)];
  return note("No installation replicates to this one. Open this page on the side that would take over.");
}

/** @param {Api.FailoverTopic & {scope: string}} topic */
function topicCell({ scope, source, status, risks }) {
  const heading = h(
    "div",
    { class: "row" },
    h("a", { href: topicUrl(scope), translate: "no" }, scope),
    h("span", { class: "muted small" }, `from ${source}`),
    pill(STATUSES[status].label, STATUSES[status].tone),
  );
  /** @param {Api.FailoverRisk} risk */
  const describe = (risk) =>
    h(
      "div",
      {},
      h("p", { class: "small" }, risk.note && h("b", {}, "Note: "), risk.summary),
      note(withCommands(risk.fix)),
    );

  return h("div", { class: "stack", style: { "min-width": "16rem" } }, heading, risks.map(describe));
}

/** @param {Api.FailoverTopic} topic */
function completenessCell({ completeUpToMs }) {
  if (completeUpToMs === null) return "Unknown";
  return [
    h("span", { class: "nowrap" }, format.relative(completeUpToMs)),
    note(format.dateTime(completeUpToMs)),
  ];
}

/** @param {Api.FailoverTopic & {scope: string}} topic */
const replayCell = ({ scope, replays }) =>
  replays.map(({ subscription, fromMs }) => [
    h("a", { href: topicUrl(scope, "subscriptions", { subscription }), translate: "no" }, subscription),
    note(format.dateTime(fromMs)),
  ]);

/** @param {Api.FailoverTopic & {scope: string}} row */
function forgetButton(row) {
  const isSilent = row.risks.some(
    ({ cause }) => cause === "behind" || (cause === "unknown" && row.completeUpToMs === null),
  );
  return (
    isSilent && button("Forget…", { permission: "admin", scope: row.scope, onclick: () => openForget(row) })
  );
}

/** @param {Api.FailoverTopic & {scope: string}} topic */
function openForget({ scope, source, lineageId }) {
  const target = ({ wholeNamespace }) => (wholeNamespace ? scope.split("/", 2).join("/") : scope);
  actionDialog({
    title: `Forget ${source}`,
    submitLabel: "Forget",
    description: `Do this if ${source} is lost or no longer replicates ${scope}, and you have finished the failover. The check leaves it out until it sends again. Its messages stay.`,
    fields: [{ name: "wholeNamespace", label: "For all topics of the namespace", type: "checkbox" }],
    request: (values) => ({
      method: "DELETE",
      path: scopePath(target(values), "replication", "sources", lineageId),
    }),
    cli: (values) => ["replication", "forget", target(values), lineageId],
    successMessage: `Forgot ${source}.`,
  });
}

/** Show a verdict for each source in `summary`, and the topics in `table`. */
export function mountFailover(summary, table) {
  async function load({ limit, offset }) {
    const page = await api.get("scalable-failover", {
      namespace: config.namespace,
      settleSeconds: SETTLE_SECONDS,
      limit,
      offset,
    });
    render(summary, verdicts(page));
    const rows = page.topics.map((row) => ({ scope: row.topic.replace("topic://", ""), ...row }));
    return { rows, nextOffset: page.nextOffset };
  }

  remoteTable(table, {
    label: "Received topics",
    key: (row) => `${row.lineageId} ${row.scope}`,
    prefix: "failover-",
    pageSize: 10,
    intervalMs: INTERVAL_MS,
    // A verdict that cannot be renewed must not stay on the screen.
    load: (query) =>
      load(query).catch((error) => {
        render(summary);
        throw error;
      }),
    columns: [
      { label: "Topic", cell: topicCell },
      { label: "Complete up to", phoneLabel: true, cell: completenessCell },
      { label: "Replay processors from", phoneLabel: true, cell: replayCell },
      { label: "Actions", numeric: true, cell: forgetButton },
    ],
    empty: () => h("div", {}),
  });
}
