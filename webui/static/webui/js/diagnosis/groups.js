/**
 * Group problems by cause and subscription name, and show each group as one line that expands.
 *
 * @typedef {Api.Problem & Partial<Api.EndedProblem>} AnyProblem An open or an ended problem.
 *
 * @typedef {object} Group
 * @property {string} key
 * @property {AnyProblem[]} problems The open ones first, and then the newest.
 * @property {AnyProblem[]} open
 * @property {AnyProblem[]} shown Those that the line describes: the open ones, if there are any.
 * @property {string} severity
 * @property {boolean} isSilenced Whether it is open, and all its open problems are silenced.
 *
 * @typedef {object} Extras What the Problems page adds.
 * @property {(group: Group) => Node} [track] Draws the group's part of the timeline.
 * @property {(group: Group) => any} [groupNote]
 * @property {(problem: AnyProblem) => any} [problemNote]
 */

import { scopeUrl } from "../admin/scopes.js";
import { format, h, icon, pill, timestamp, topicUrl, verbatim } from "../kit/index.js";
import { contactLine } from "./contact.js";
import { lagNote } from "./lag.js";
import { describeStart, problemButtons, problemTitle, severityTone } from "./problems.js";
import { isSilenced, silenceButton } from "./silences.js";

const MAX_MEMBERS = 30;
/** What a link shows before and after an ended problem. */
const MARGIN_MS = 1_800_000;
const MAX_LINKED_MS = 6 * 86_400_000;

/** @param {AnyProblem} problem */
export const isOpen = (problem) => problem.endedAtMs === undefined;

/** @param {AnyProblem} a @param {AnyProblem} b */
const newestFirst = (a, b) => Number(isOpen(b)) - Number(isOpen(a)) || b.startedAtMs - a.startedAtMs;

/** @param {Group} group */
export function urgency({ open, severity, isSilenced }) {
  if (open.length === 0 || isSilenced) return 0;
  return severity === "critical" ? 2 : 1;
}

/**
 * Return the groups, most urgent first. Otherwise they keep the server's order, in which kinds take turns.
 * @param {AnyProblem[]} problems
 * @returns {Group[]}
 */
export function groupProblems(problems) {
  /** @param {AnyProblem} problem */
  const identify = ({ kind, details, subscription }) => JSON.stringify([kind, details.cause, subscription]);

  const groups = [...Map.groupBy(problems, identify)].map(([key, members]) => {
    members.sort(newestFirst);
    const open = members.filter(isOpen);
    const shown = open.length > 0 ? open : members;
    const unsilenced = open.filter((problem) => !isSilenced(problem));
    const deciding = unsilenced.length > 0 ? unsilenced : shown;
    return {
      key,
      problems: members,
      open,
      shown,
      severity: deciding.some((problem) => problem.severity === "critical") ? "critical" : "warning",
      isSilenced: open.length > 0 && unsilenced.length === 0,
    };
  });
  return groups.sort((a, b) => urgency(b) - urgency(a));
}

/**
 * Return a function that turns groups into a list, and remembers which are expanded.
 * @param {() => void} redraw @param {Extras} extras
 */
export function createGroupList(redraw, extras = {}) {
  const expanded = new Map();

  /** @param {Group} group */
  function item(group) {
    const isExpanded = expanded.get(group.key) ?? false;
    function toggle() {
      expanded.set(group.key, !isExpanded);
      redraw();
    }

    const attributes = {
      type: "button",
      class: "problem-toggle",
      "aria-expanded": isExpanded,
      onclick: toggle,
    };
    return h(
      "li",
      { key: group.key, class: "problem-group" },
      h(
        "div",
        { class: "problem-row" },
        h("button", attributes, heading(group, extras)),
        extras.track?.(group),
        h(
          "div",
          { class: "problem-action" },
          group.isSilenced ? silencedPill(group) : silenceButton(group.open),
        ),
      ),
      isExpanded && members(group, extras),
    );
  }

  /** @param {Group[]} groups @param {{isOnly?: boolean}} options An only group starts expanded. */
  return (groups, { isOnly = false } = {}) => {
    if (isOnly && !expanded.has(groups[0].key)) expanded.set(groups[0].key, true);
    return h("ul", { class: "problem-groups" }, groups.map(item));
  };
}

/** @param {Group} group */
function silencedPill({ open }) {
  const element = pill("Silenced");
  element.title = `Until ${format.dateTime(Math.min(...open.map((problem) => problem.silencedUntilMs)))}`;
  return element;
}

/** @param {Group} group @param {Extras} extras */
function heading(group, { groupNote }) {
  const [newest] = group.shown;
  const isCritical = group.severity === "critical";
  const isLoud = group.open.length > 0 && !group.isSilenced;
  const place = describePlace(group.shown);
  const facts = [place && verbatim(place), describeSize(group.shown), describeTime(group)].filter(Boolean);

  return [
    h(
      "span",
      { class: `problem-mark ${isLoud ? severityTone(group.severity) : ""}` },
      icon(isCritical ? "circle-alert" : "triangle-alert"),
      h("span", { class: "visually-hidden" }, isCritical ? "Critical: " : "Warning: "),
    ),
    h(
      "span",
      { class: "problem-text" },
      h("b", {}, newest.subscription && [verbatim(newest.subscription), " · "], problemTitle(newest)),
      h(
        "span",
        { class: "muted small" },
        facts.flatMap((fact, index) => [
          index > 0 && " · ",
          h("span", { class: index > 0 && "nowrap" }, fact),
        ]),
      ),
      groupNote?.(group),
    ),
    icon("chevron-down"),
  ];
}

/**
 * "shop/eu/orders", "6 topics in shop/eu" or "9 topics in 3 namespaces"
 * @param {Api.Problem[]} problems
 */
function describePlace(problems) {
  const placeOf = ({ resource, details }) =>
    resource || (details.cluster ? `Pulsar cluster ${details.cluster}` : "Cluster");
  const resources = [...new Set(problems.map(placeOf))];
  if (resources.length === 1) return resources[0];
  if (!problems.every((problem) => problem.topic)) return format.count(resources.length, "place");

  const namespaces = [...new Set(resources.map((topic) => topic.split("/", 2).join("/")))];
  const where = namespaces.length > 2 ? `${namespaces.length} namespaces` : namespaces.sort().join(" and ");
  return `${resources.length} topics in ${where}`;
}

/** @param {AnyProblem[]} problems */
function describeSize(problems) {
  const values = (name) => problems.map(({ details }) => details[name] ?? 0);
  if (!isOpen(problems[0])) return null;

  const lagMs = Math.max(...values("lagMs"));
  if (lagMs > 0) {
    const isExact = problems.every(({ details }) => details.lagExact !== false);
    if (problems.length > 1) return `up to ${format.duration(lagMs)}${isExact ? "" : " or more"} behind`;
    return `${isExact ? "" : "at least "}${format.duration(lagMs)} behind`;
  }

  const messages = values("messages").reduce((sum, count) => sum + count);
  return messages > 0 && format.count(messages, "message");
}

/** @param {Group} group */
function describeTime({ open, shown }) {
  const [newest] = shown;
  if (open.length > 0) return [open.length > 1 ? "latest " : "started ", timestamp(newest.startedAtMs)];

  const fromMs = Math.min(...shown.map((problem) => problem.startedAtMs));
  const toMs = Math.max(...shown.map((problem) => problem.endedAtMs));
  return format.period(fromMs, toMs);
}

/** @param {Group} group @param {Extras} extras */
function members({ problems, open }, { problemNote }) {
  const isFixShared = open.length > 1 && open.every(({ fix }) => fix === open[0].fix);
  const fixLine = (...content) => h("p", { class: "problem-fix" }, icon("wrench"), content);

  /** @param {AnyProblem} problem */
  function row(problem) {
    const link = problem.resource && h("a", { href: problemUrl(problem), translate: "no" }, problem.resource);
    const time = isOpen(problem) ? describeStart(problem) : describeEnd(problem);
    return h(
      "li",
      { key: `${problem.id} ${problem.startedAtMs}`, class: "problem" },
      h(
        "div",
        { class: "grow" },
        h("div", { class: "problem-place" }, link, h("span", { class: "muted small" }, time)),
        h("p", {}, problem.summary, isOpen(problem) && problem.kind === "lag" && [" ", lagNote(problem)]),
        isOpen(problem) && !isFixShared && fixLine(problem.fix),
        contactLine(problem),
        problemNote?.(problem),
      ),
      isOpen(problem) && problemButtons(problem, { canSilence: open.length > 1 }),
    );
  }

  const hidden = problems.length - MAX_MEMBERS;
  const more = hidden > 0 && `And ${format.number(hidden)} older. Filter the Problems page to see them.`;
  return h(
    "ul",
    { class: "problem-members" },
    isFixShared && h("li", {}, fixLine(open[0].fix)),
    problems.slice(0, MAX_MEMBERS).map(row),
    more && h("li", { class: "muted small" }, more),
  );
}

/** @param {AnyProblem} problem */
const describeEnd = ({ startedAtMs, endedAtMs, occurrences, silencedUntilMs }) =>
  [
    format.period(startedAtMs, endedAtMs),
    occurrences > 1 ? `${occurrences} times` : `lasted ${format.duration(endedAtMs - startedAtMs)}`,
    silencedUntilMs && "was silenced",
  ]
    .filter(Boolean)
    .join(" · ");

/**
 * Link to the subscription or topic. The charts there show the time of an ended problem.
 * @param {AnyProblem} problem
 */
function problemUrl(problem) {
  const { resource, topic, subscription, startedAtMs, endedAtMs } = problem;
  if (!topic) return scopeUrl(resource);

  const fromMs = Math.max(startedAtMs - MARGIN_MS, endedAtMs - MAX_LINKED_MS);
  const time = isOpen(problem) ? {} : { range: `${fromMs}-${endedAtMs + MARGIN_MS}` };
  return topicUrl(topic, subscription ? "subscriptions" : "overview", { subscription, ...time });
}
