/** Display the server's diagnosis. The server decides what is a problem, and writes its sentences. */

import { scopeUrl } from "../admin/scopes.js";
import { banner, format, h, pill, timestamp, topicUrl } from "../kit/index.js";
import { fixButtons, INLINE_CAUSES } from "./fixes.js";
import { lagNote } from "./lag.js";

const LABELS = {
  service: "Service unhealthy",
  loss: "Messages lost",
  quota: "Quota",
  transaction: "Blocked",
  autoscaling: "Invalid policy",
  overload: "Overloaded",
  replication: "Replication",
  migration: "Schemas missing",
  lag: "Lagging",
  dead_letters: "Dead letters",
};
const CAUSE_LABELS = {
  runs_out: "Running out",
  ...Object.fromEntries(INLINE_CAUSES.map((cause) => [cause, "Not in Pulsar"])),
};

export const severityTone = (severity) => (severity === "critical" ? "danger" : "warning");

/** Return the pill for a row of a list, or null if the row is known to have no problem. */
export function statusPill({ status, problem }) {
  if (status === "healthy") return null;
  const label = CAUSE_LABELS[problem?.details.cause] ?? LABELS[status];
  const element = problem ? pill(label, severityTone(problem.severity)) : pill("Unknown");
  element.title = problem?.summary ?? "Topics have not been diagnosed recently.";
  return element;
}

/**
 * Show a problem with the buttons that fix it.
 * @param {object} problem
 * @param {{showResource?: boolean, note?: any}} options `note` follows the fix.
 */
export function problemBanner(problem, { showResource = false, note } = {}) {
  const { id, severity, summary, fix, resource, topic, startedAtMs } = problem;
  const link = showResource &&
    resource && [h("a", { href: topic ? topicUrl(topic) : scopeUrl(resource) }, resource), " · "];
  const origin = h("span", { class: "problem-origin muted small" }, link, "Started ", timestamp(startedAtMs));
  return h(
    "div",
    { class: "problem", key: id ?? summary },
    banner({
      tone: severityTone(severity),
      title: summary,
      text: [fix, problem.kind === "lag" && [" ", lagNote(problem)], note && [" ", note], origin],
      actions: h("div", { class: "row" }, fixButtons(problem)),
    }),
  );
}

/** Say why a list of problems may be incomplete. `diagnosis` is null if its request failed. */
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
