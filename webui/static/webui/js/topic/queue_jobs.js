/** A queue's jobs by state. The `jobs` parameter selects the state. */

import {
  api,
  banner,
  button,
  byId,
  can,
  emptyState,
  format,
  h,
  params,
  pill,
  remoteTable,
  render,
  segmented,
  timestamp,
} from "../kit/index.js";
import { messageId, textPreview, valuePreview } from "../messages/values.js";
import { openJobAction, STATES } from "../subscriptions/job_actions.js";
import { refusal } from "../subscriptions/refusals.js";
import { topic } from "./store.js";

/** @typedef {Api.QueueJob["state"]} State */

const NOTES = {
  ready: "They wait for a consumer, the next one first.",
  running: "A consumer has started or prefetched them, the longest held first.",
  retrying: "They have failed, and wait for their next attempt.",
  scheduled: "They wait for their delivery time.",
};

/** @type {?{name: string, details: Api.SubscriptionDetails}} */
let shown = null;
/** @type {?{refresh: () => unknown}} */
let table = null;
let isComplete = true;

function selectedState() {
  const state = params.get("jobs", "ready");
  return /** @type {State} */ (Object.hasOwn(STATES, state) ? state : "ready");
}

/** @param {any} content */
const detail = (content) => content && h("p", { class: "muted small" }, content);

/** @param {Api.QueueJobCount} count */
const describeCount = ({ jobs, exact }) =>
  exact || jobs > 0 ? `${format.number(jobs)}${exact ? "" : "+"}` : "?";

/**
 * @param {string} label @param {import("../subscriptions/job_actions.js").Verb} verb
 * @param {Api.QueueJob} [job] @param {string|false} [obstacle]
 */
function action(label, verb, job, obstacle) {
  if (!shown) return null;
  const target = { topic: topic.name, subscription: shown.name, state: selectedState(), job };
  return button(label, {
    disabledReason: refusal(shown.details, "changeJobs") || obstacle,
    onclick: () => openJobAction(verb, target),
  });
}

/** @param {Api.QueueJob} job */
function actionsCell(job) {
  const reserved = job.reserved && "An open transaction has acknowledged it. Commit or abort that first.";
  const mayRun = job.mayRun && "Its last handler may still run, so it cannot start sooner yet.";
  return h(
    "div",
    { class: "row nowrap job-actions" },
    ["retrying", "scheduled"].includes(job.state) && action("Run now…", "run", job, mayRun),
    action("Dead letter…", "deadLetter", job, reserved),
    action("Cancel…", "cancel", job, reserved),
  );
}

/** @param {Api.QueueJob} job */
const jobId = ({ segmentId, offset }) =>
  segmentId === null || offset === null ? null : messageId({ segmentId, offset });

/** @param {Api.QueueJob} job */
function jobCell(job) {
  const id = jobId(job);
  if (id === null) return pill("Needs read");
  if (!job.message) return id;
  const link = h("a", { href: topic.url("messages", { message: id }) }, id);
  return [
    link,
    " ",
    job.message.key !== null && textPreview(job.message.key),
    detail(previewValue(job.message)),
  ];
}

/** @param {Api.PeekedMessage} message */
function previewValue({ value, encrypted }) {
  if (value === null || encrypted) return valuePreview(/** @type {any} */ ({ value, encrypted }));
  const bytes = Uint8Array.from(atob(value), (byte) => byte.charCodeAt(0));
  try {
    // The server may have cut the value within a character.
    return textPreview(new TextDecoder("utf-8", { fatal: true }).decode(bytes, { stream: true }));
  } catch {
    return pill("binary", "accent");
  }
}

/** @param {Api.QueueJob} job */
function timeCell({ state, dueAtMs, consumer, heldSinceMs, reserved }) {
  if (state !== "running") return timestamp(dueAtMs);
  const held =
    heldSinceMs === null ? "an unknown time" : format.duration(Math.max(0, Date.now() - heldSinceMs));
  return [
    h("span", { translate: "no" }, consumer),
    detail(reserved ? "In an open transaction" : `Held for ${held}`),
  ];
}

/** @param {Api.QueueJob} job */
const errorCell = ({ lastError }) =>
  can("read") ? h("p", { class: lastError ? "key-error" : null }, lastError ?? "–") : pill("Needs read");

/** @param {Api.QueueJobPage & {state: State}} page */
function showCounts({ counts, complete, state, jobs }) {
  isComplete = complete;
  const states = /** @type {State[]} */ (Object.keys(STATES));
  const options = Object.fromEntries(
    states.map((name) => [name, `${STATES[name]} ${describeCount(counts[name])}`]),
  );
  const onchange = (/** @type {string} */ name) => params.set({ jobs: name });
  render(byId("job-states"), segmented({ label: "State of the jobs", options, value: state, onchange }));

  const isCounted = states.every((name) => counts[name].exact);
  render(
    byId("jobs-note"),
    NOTES[state],
    !isCounted && " Some counts are partial, because the backlog is long.",
  );
  render(
    byId("jobs-partial"),
    !complete &&
      jobs.length > 0 &&
      banner({ text: "Further jobs are too far back to be listed. The actions on matching jobs find them." }),
  );

  const isEmpty = isCounted && states.every((name) => counts[name].jobs === 0);
  const none = isEmpty && "The queue has no jobs.";
  render(
    byId("jobs-tools"),
    action("Run matching…", "run", undefined, none),
    action("Dead-letter matching…", "deadLetter", undefined, none),
    action("Cancel matching…", "cancel", undefined, none),
  );
}

async function load(/** @type {import("../kit/table.js").TableQuery} */ { limit, offset }) {
  if (!shown) return { rows: [] };
  const state = selectedState();
  const query = { state, content: can("read"), limit, offset };
  const page = await api.get(topic.subscriptionPath(shown.name, "jobs"), query);
  const { jobs: total, exact: totalExact } = page.counts[state];
  const rows = page.jobs.map((job, index) => ({ ...job, rowKey: jobId(job) ?? index }));
  return { ...page, state, rows, total: Math.max(total, offset + page.jobs.length), totalExact };
}

const createTable = () =>
  remoteTable(byId("job-list"), {
    load,
    label: "Jobs",
    prefix: "jobs-",
    pageSize: 8,
    intervalMs: 5000,
    dependsOn: ["jobs"],
    key: (row) => row.rowKey,
    onShow: (page) => "counts" in page && showCounts(/** @type {any} */ (page)),
    /** @type {import("../kit/table.js").Column<Api.QueueJob & {rowKey: string|number}>[]} */
    columns: [
      { label: "Job", fullText: (row) => row.message?.key ?? "", cell: jobCell },
      { label: "Due, or held by", cell: timeCell },
      { label: "Attempts", numeric: true, cell: (row) => format.number(row.attempts) },
      { label: "Last error", cell: errorCell },
      { label: "Actions", cell: actionsCell },
    ],
    empty: () =>
      emptyState({
        title: `No ${selectedState()} jobs${isComplete ? "" : " found"}`,
        text: !isComplete && "Some may be too far back to be listed. The actions on matching jobs find them.",
      }),
  });

/**
 * Without `details`, hide the jobs.
 * @param {?string} name @param {Api.SubscriptionDetails} [details]
 */
export function showQueueJobs(name, details) {
  const previousName = shown?.name;
  shown = name && details ? { name, details } : null;
  byId("queue-jobs").hidden = !shown;
  if (shown?.name === previousName) return;

  // The buttons of another subscription's jobs must not stay on the page.
  for (const id of ["job-list", "job-states", "jobs-tools", "jobs-note", "jobs-partial"]) render(byId(id));
  table?.refresh();
  if (shown) table ??= createTable();
}
