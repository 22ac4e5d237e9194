/** Display the server's diagnosis. The server decides what is a problem, and writes its sentences. */

import { banner, format, h, pill, timestamp } from "../kit/index.js";
import { contactLine } from "./contact.js";
import { fixButtons } from "./fixes.js";
import { lagNote } from "./lag.js";
import { isSilenced, silenceButton } from "./silences.js";

export const KIND_LABELS = {
  service: "Service unhealthy",
  credential: "Credential",
  loss: "Messages lost",
  quota: "Quota",
  transaction: "Blocked",
  autoscaling: "Invalid policy",
  overload: "Overloaded",
  replication: "Replication",
  idle: "No messages",
  lag: "Lagging",
  dead_letters: "Dead letters",
  capacity: "Running out",
  storage: "Not in Pulsar",
};
const CAUSE_LABELS = {
  paused: "Long pause",
  rate_limit: "At rate limit",
  writes_paused: "Writes paused",
  message_ttl: "Expiring",
  missing_cursors: "Missing cursors",
  classic_consumer: "Classic consumer",
  leftover_hold: "Leftover hold",
};

export const severityTone = (severity) => (severity === "critical" ? "danger" : "warning");

/**
 * A notification that version 0.4 stored has no title.
 * @param {Api.Problem} problem
 */
export const problemTitle = (problem) => problem.title ?? KIND_LABELS[problem.kind];

/**
 * Return the pill for a row of a list, or null if the row is known to have no problem.
 * @param {{status?: string, problem?: Api.Problem}} data
 */
export function statusPill({ status, problem }) {
  if (status === "healthy") return null;
  const label = CAUSE_LABELS[problem?.details.cause] ?? KIND_LABELS[status] ?? problem?.title;
  const element = problem ? pill(label, severityTone(problem.severity)) : pill("Unknown");
  element.title =
    problem?.summary ?? "It has not been diagnosed recently, or Pulsar has not answered for it.";
  return element;
}

/**
 * Show a problem with the buttons that fix it.
 * @param {Api.Problem} problem
 * @param {{note?: any, hasSummary?: boolean}} options `note` follows the fix.
 */
export function problemBanner(problem, { note, hasSummary = true } = {}) {
  const { id, severity, summary } = problem;
  const origin = h("span", { class: "problem-origin muted small" }, describeStart(problem));
  return h(
    "div",
    { class: "problem", key: id ?? summary },
    banner({
      tone: severityTone(severity),
      title: hasSummary && summary,
      text: [
        problem.fix,
        problem.kind === "lag" && [" ", lagNote(problem)],
        note && [" ", note],
        contactLine(problem),
        origin,
      ],
      actions: problemButtons(problem),
    }),
  );
}

/** @param {Api.Problem} problem */
export const describeStart = (problem) => [
  "Started ",
  timestamp(problem.startedAtMs),
  isSilenced(problem) && ` · Silenced until ${format.period(problem.silencedUntilMs)}`,
];

/** @param {Api.Problem} problem */
export const problemButtons = (problem, { canSilence = true } = {}) =>
  h("div", { class: "row" }, canSilence && silenceButton([problem]), fixButtons(problem));

/**
 * Say why a list of problems may be incomplete. `diagnosis` is null if its request failed.
 * @param {Api.Diagnosis} diagnosis
 */
export function uncertaintyBanner(diagnosis) {
  if (!diagnosis)
    return banner({ tone: "warning", title: "The diagnosis is unavailable.", text: "Trying again." });
  if (!diagnosis.stale) return null;
  if (diagnosis.counts.service === 0)
    return banner({ title: "The cluster is starting.", text: "Topics will be diagnosed in a few seconds." });
  const when = diagnosis.checkedAtMs ? `were last diagnosed ${format.relative(diagnosis.checkedAtMs)}` : null;
  return h(
    "p",
    { class: "muted small" },
    `Topics ${when ?? "have not been diagnosed"}, so they may have other problems.`,
  );
}
