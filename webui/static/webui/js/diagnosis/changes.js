/** Show the changes of layouts and settings, and find those that came shortly before a problem. */

import { scopeUrl } from "../admin/scopes.js";
import { rewordLimits, rewordPolicy } from "../admin/wording.js";
import { format, h, topicUrl } from "../kit/index.js";

/** How long before a problem's start a change counts as a possible cause. */
export const LEAD_MS = 1_800_000;
const MAX_LISTED = 200;
const MAX_BEFORE = 3;

const contains = (outer, inner) => outer !== "" && `${inner}/`.startsWith(`${outer}/`);

/**
 * The server says which kinds of problems a change can cause. It must also have been made in the right place.
 * @param {Api.Change} change @param {Api.Problem} problem
 */
export function affects(change, problem) {
  if (!change.mayCause?.includes(problem.kind)) return false;
  if (problem.details.status === "saturated") return change.action === "topic.move";
  if (!problem.resource) return !change.resource;
  if (problem.kind !== "dead_letters") return concerns(change, problem.resource, problem.subscription);

  // The messages failed on the source. The dead-letter topic's own schema and retention arrive with them.
  if (change.resource === problem.resource) return change.action === "topic.thresholds";
  const { sourceTopic = problem.resource, sourceSubscription } = problem.details;
  return concerns(change, sourceTopic, sourceSubscription);
}

/** @param {Api.Change} change */
function concerns(change, resource, subscription) {
  if (change.subscription && subscription && change.subscription !== subscription) return false;
  return contains(change.resource, resource) || contains(resource, change.resource);
}

/** @param {Api.Change[]} changes @param {Api.Problem} problem */
export const findBefore = (changes, problem) =>
  changes.filter((change) => {
    const leadMs = problem.startedAtMs - change.atMs;
    return leadMs >= 0 && leadMs <= LEAD_MS && affects(change, problem);
  });

/** @param {Api.Change|Api.TopicChange} change */
export function describeChange({ action, text, subscription }) {
  if (action.endsWith(".policy")) return rewordPolicy(text);
  if (action === "namespace.limits") return rewordLimits(text);
  return subscription ? `${text}: ${subscription}` : text;
}

/** @param {Api.Change} change */
export const changeSwatch = ({ kind }) => h("span", { class: `swatch change ${kind}` });

/** @param {Api.Change} change @param {Api.Problem} problem */
const leadNote = (change, problem, suffix = "") =>
  h(
    "span",
    { class: "change-note small" },
    changeSwatch(change),
    h(
      "span",
      {},
      `${format.duration(problem.startedAtMs - change.atMs)} before: ${describeChange(change)}${suffix}`,
    ),
  );

/**
 * Name the last change of a setting before the newest of these problems that has one.
 * @param {Api.Change[]} changes @param {Api.Problem[]} problems
 */
export function lastChangeNote(changes, problems) {
  const settings = changes.filter(({ kind }) => kind === "configuration");
  for (const problem of problems) {
    const [change] = findBefore(settings, problem);
    if (change) return leadNote(change, problem);
  }
  return null;
}

/** @param {Api.Change[]} changes @param {Api.Problem} problem */
export function earlierChangeNotes(changes, problem) {
  return findBefore(changes, problem)
    .slice(0, MAX_BEFORE)
    .map((change) => {
      const place = change.resource === problem.resource ? "" : ` in ${change.resource}`;
      return leadNote(change, problem, place + (change.actor ? `, by ${change.actor}` : ""));
    });
}

/** @param {Api.Change} change */
function changeUrl({ resource, subscription }) {
  if (subscription) return topicUrl(resource, "subscriptions", { subscription });
  return resource.split("/").length === 3 ? topicUrl(resource) : scopeUrl(resource);
}

/** @param {Api.Change} change */
function changeRow(change) {
  const { atMs, resource, actor } = change;
  const place = resource ? h("a", { href: changeUrl(change) }, resource) : "Cluster";
  return h(
    "li",
    {},
    changeSwatch(change),
    h(
      "div",
      { class: "grow" },
      h("p", {}, describeChange(change)),
      h("p", { class: "muted small", translate: "no" }, place, actor && ` · ${actor}`),
    ),
    h("span", { class: "muted small nowrap", title: format.dateTime(atMs) }, format.period(atMs)),
  );
}

/** @param {Api.Change[]} changes @param {{isTruncated: boolean}} options */
export function changeList(changes, { isTruncated }) {
  if (changes.length === 0 && !isTruncated) return h("p", { class: "muted" }, "Nothing was changed.");

  const attributes = { class: "context-list", tabindex: 0, "aria-label": "Changes" };
  return [
    h("ul", attributes, changes.slice(0, MAX_LISTED).map(changeRow)),
    (isTruncated || changes.length > MAX_LISTED) &&
      h(
        "p",
        { class: "muted small" },
        "Older changes are missing. Search for a topic, or choose a shorter range.",
      ),
  ];
}
