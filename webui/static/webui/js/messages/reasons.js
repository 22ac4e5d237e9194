/** The counts of a dead-letter topic's reasons. The `reason` parameter filters the list by one of them. */

import { api, button, byId, format, h, meter, params, render, timestamp } from "../kit/index.js";
import { topic } from "../topic/store.js";
import { openDiscard } from "./discard.js";
import { openReasonRedrive } from "./redrive.js";
import { Scan, scanControls, scanWarnings } from "./scan.js";
import { visible } from "./values.js";

const REQUESTS_UNTIL_PAUSE = 10;
const FEW_REASONS = 5;
const MAX_SHOWN_REASONS = 100;
const NO_REASON_HELP =
  "Pulsar's clients record no reason. Neither does an attempt that timed out or crashed.";

/** @type {Map<string, Api.FailureReason>} */
let totals;
let scan = null;
let isExpanded = false;

/** Show the counts, unless they are already shown. */
export function showReasons() {
  if (!scan) countReasons();
}

export function recountReasons() {
  if (scan) countReasons();
}

export function hideReasons() {
  const stopped = scan;
  scan = null;
  stopped?.stop();
  byId("reasons").hidden = true;
}

function countReasons() {
  const counted = new Map();
  let requests = 0;

  async function read({ cursor }) {
    const page = await api.get(topic.path("failureReasons"), { cursor });
    for (const count of page.reasons) {
      const total = counted.get(count.reason) ?? { ...count, messages: 0, redriven: 0, discarded: 0 };
      total.messages += count.messages;
      total.redriven += count.redriven;
      total.discarded += count.discarded;
      counted.set(count.reason, total);
    }

    requests += 1;
    if (requests % REQUESTS_UNTIL_PAUSE === 0) started.stop();
    return { ...page, messages: [] };
  }

  const previous = scan;
  const started = new Scan({ read, wanted: Infinity, onChange: (changed) => changed === scan && draw() });
  [scan, totals] = [started, counted];
  previous?.stop();
  started.run();
}

function progress() {
  const total = scan.scanned + scan.last.remaining;
  const part = `the newest ${format.number(scan.scanned)} of ${format.count(total, "dead letter")}`;
  const summary = scan.isDone
    ? format.count(total, "dead letter")
    : `${scan.isRunning ? "Counting:" : "Partial counts:"} ${part}`;
  return [h("span", { class: "muted" }, summary), scanControls(scan, "Counting progress")];
}

/** @param {Api.FailureReason} count */
function reasonRow({ reason, messages, redriven, discarded, newest }) {
  const isSelected = reason === params.get("reason");
  const cell = (className, ...content) => h("td", { class: className }, content);
  const filter = h(
    "button",
    {
      type: "button",
      title: newest.reason ? `For example: ${visible(newest.reason)}` : NO_REASON_HELP,
      "aria-current": isSelected,
      onclick: () => params.set({ reason: isSelected ? null : reason }),
    },
    h("bdi", { class: "mono" }, visible(reason)),
  );
  const doneText = `All of them have been ${discarded > 0 ? "redriven or discarded" : "redriven"}.`;
  const disabledReason = scan.isDone && redriven + discarded === messages && doneText;
  const discard = button("Discard…", {
    permission: "admin",
    variant: "quiet",
    disabledReason,
    onclick: () => openDiscard(reason, recountReasons),
  });
  const redrive = button("Redrive…", {
    permission: "consume",
    disabledReason,
    onclick: () => openReasonRedrive(reason, newest, recountReasons),
  });

  return h(
    "tr",
    { key: reason },
    cell("reason", filter),
    cell("priority-1 reason-share", meter(messages / scan.scanned)),
    cell("numeric", format.number(messages), !scan.isDone && "+"),
    cell("numeric priority-1", redriven > 0 ? format.number(redriven) : "–"),
    cell("numeric priority-1", discarded > 0 ? format.number(discarded) : "–"),
    cell("muted priority-2", timestamp(newest.storedAtMs)),
    cell("numeric", redrive, " ", discard),
  );
}

function reasonTable(counts) {
  const heading = (className, content) => h("th", { scope: "col", class: className }, content);
  const headings = [
    heading(null, "Reason"),
    heading("priority-1", "Share"),
    heading("numeric", "Count"),
    heading("numeric priority-1", "Redriven"),
    heading("numeric priority-1", "Discarded"),
    heading("priority-2", "Newest"),
    heading(null, h("span", { class: "visually-hidden" }, "Actions")),
  ];
  return h(
    "table",
    { "aria-label": "Failure reasons" },
    h("thead", {}, h("tr", {}, headings)),
    h("tbody", {}, counts.map(reasonRow)),
  );
}

function expander(hiddenCount) {
  function onclick() {
    isExpanded = !isExpanded;
    draw();
  }
  const label = isExpanded ? "Show fewer" : `Show ${format.count(hiddenCount, "more reason")}`;
  const note = `${format.count(hiddenCount, "rarer reason")} not shown. Search their text instead.`;
  return h(
    "div",
    { class: "row" },
    button(label, { variant: "quiet", onclick }),
    isExpanded && hiddenCount > 0 && h("span", { class: "muted small" }, note),
  );
}

function draw() {
  // While the first page loads, the previous counts stay.
  if (!scan || !(scan.last || scan.error)) return;

  const counts = [...totals.values()].sort((a, b) => b.messages - a.messages);
  const limit = isExpanded ? MAX_SHOWN_REASONS : FEW_REASONS;
  const shown = counts.filter(({ reason }, index) => index < limit || reason === params.get("reason"));

  byId("reasons").hidden = scan.isDone && counts.length === 0;
  render(byId("reason-progress"), scan.last && progress());
  render(
    byId("reason-counts"),
    scanWarnings(scan, recountReasons),
    shown.length > 0 && reasonTable(shown),
    (isExpanded || shown.length < counts.length) && expander(counts.length - shown.length),
  );
}

params.subscribe(["reason"], draw);
