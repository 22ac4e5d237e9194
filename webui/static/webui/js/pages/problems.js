/** The open and ended problems of a time range, on a timeline with the changes that may explain them. */

import {
  affects,
  changeList,
  describeChange,
  earlierChangeNotes,
  LEAD_MS,
  lastChangeNote,
} from "../diagnosis/changes.js";
import { createGroupList, groupProblems, isOpen } from "../diagnosis/groups.js";
import { KIND_LABELS, problemTitle, uncertaintyBanner } from "../diagnosis/problems.js";
import { isSilenced, mountSilences } from "../diagnosis/silences.js";
import { MAX_PROBLEMS, watchDiagnosis } from "../diagnosis/store.js";
import { groupTrack, legend, mountAxis, periodStart } from "../diagnosis/timeline.js";
import {
  api,
  bindFilters,
  button,
  byId,
  config,
  format,
  h,
  MAX_RANGE_MS,
  params,
  poll,
  render,
  timeRange,
  timeRangeQuery,
} from "../kit/index.js";

const HISTORY_INTERVAL_MS = 30_000;
const MAX_CHANGES = 500;
const MAX_GROUPS = 100;
const STATUS_FILTERS = {
  open: isOpen,
  ended: (problem) => !isOpen(problem),
  silenced: (problem) => isOpen(problem) && isSilenced(problem),
};

const { namespace } = config;
/** @type {?Api.Diagnosis | undefined} It is null if its request failed. */
let diagnosis;
/** @type {Api.EndedProblemPage | undefined} */
let history;
/** @type {Api.Changes} It also has the changes from shortly before the range. */
let log = { changes: [], truncated: false };

const changesInRange = () => log.changes.filter(({ atMs }) => atMs >= timeRange().fromMs);
const drawAxis = mountAxis(byId("timeline-axis"), byId("timeline"));
const groupList = createGroupList(show, {
  track: (group) => groupTrack(group, changesInRange()),
  groupNote: (group) => lastChangeNote(log.changes, group.shown),
  problemNote: (problem) => earlierChangeNotes(log.changes, problem),
});

/** Return whether the texts have all the words of the search. */
function matchesSearch(...texts) {
  const words = params.get("search", "").toLowerCase().replace("topic://", "").split(/\s+/);
  const text = texts.join(" ").toLowerCase();
  return words.every((word) => text.includes(word));
}

function selectProblems() {
  const { isFixed, toMs } = timeRange();
  const open = (diagnosis?.problems ?? []).filter((problem) => !isFixed || periodStart(problem) <= toMs);

  return [...open, ...(history?.problems ?? [])]
    .filter(STATUS_FILTERS[params.get("status")] ?? (() => true))
    .filter(({ kind }) => kind === params.get("kind", kind))
    .filter((problem) => matchesSearch(problem.resource, problem.subscription, problemTitle(problem)));
}

/**
 * A search keeps the changes that it matches, and those that affect the problems that it matches.
 * @param {Api.Problem[]} problems
 */
function selectChanges(problems) {
  return changesInRange().filter(
    (change) =>
      matchesSearch(change.resource, describeChange(change)) ||
      problems.some((problem) => affects(change, problem)),
  );
}

const note = (...content) => h("p", { class: "timeline-note row muted" }, content);

/** @param {import("../diagnosis/groups.js").Group[]} groups */
function section(title, groups, { isOnly, empty }) {
  return h(
    "section",
    { key: title },
    h("h2", {}, title),
    groups.length > 0 ? groupList(groups.slice(0, MAX_GROUPS), { isOnly }) : empty,
    groups.length > MAX_GROUPS && note(`And ${format.count(groups.length - MAX_GROUPS, "older group")}.`),
  );
}

function show() {
  const problems = selectProblems();
  const changes = selectChanges(problems);
  drawAxis(changes);
  render(byId("changes"), changeList(changes, { isTruncated: log.truncated }));
  if (diagnosis === undefined) return;

  const status = params.get("status");
  const none = params.get("search") || params.get("kind") || status === "silenced" ? "No matching" : "No";
  const longerRange =
    timeRange().durationMs < MAX_RANGE_MS &&
    button("Show the last 7 days", { onclick: () => params.set({ range: "7d" }) });

  const open = groupProblems(problems.filter(isOpen));
  const ended = groupProblems(problems.filter(STATUS_FILTERS.ended));
  const isOnly = open.length + ended.length === 1 && history !== undefined;
  const openSection =
    status !== "ended" &&
    section("Open", open, { isOnly, empty: diagnosis && note(`${none} open problems in this time range.`) });
  const endedSection =
    history &&
    !["open", "silenced"].includes(status) &&
    section("Ended", ended, {
      isOnly,
      empty: note(`${none} ended problems in this time range.`, longerRange),
    });

  const isTruncated = diagnosis?.nextOffset || history?.nextOffset;
  render(
    byId("problems"),
    uncertaintyBanner(diagnosis),
    // Whoever looks at the past wants what ended then, and not what is still open.
    timeRange().isFixed ? [endedSection, openSection] : [openSection, endedSection],
    isTruncated &&
      note("There are too many problems to show. Choose a namespace, a kind or a shorter range."),
  );
}

const filters = /** @type {HTMLFormElement} */ (byId("filters"));
filters.kind.append(...Object.entries(KIND_LABELS).map(([value, label]) => h("option", { value }, label)));
params.subscribe([...bindFilters(filters), "range"], show);
render(byId("timeline-legend"), legend());
new ResizeObserver(show).observe(byId("timeline-axis"));
mountSilences(byId("silences"));

const historyPoll = poll({
  load() {
    const kind = Object.hasOwn(KIND_LABELS, params.get("kind")) ? params.get("kind") : null;
    const query = { namespace, kind, limit: MAX_PROBLEMS, ...timeRangeQuery() };
    return api.get("scalable-problems/history", query);
  },
  show(page) {
    history = page;
    show();
  },
  // Only a failure of the history replaces this element, so the open problems stay visible.
  element: byId("timeline").appendChild(h("div")),
  dependsOn: ["range", "kind"],
  intervalMs: HISTORY_INTERVAL_MS,
});

poll({
  load() {
    const { windowSeconds, toMs } = timeRangeQuery();
    const range = { toMs, windowSeconds: windowSeconds + LEAD_MS / 1000 };
    return api.get("scalable-problems/changes", { namespace, ...range, maxPerKind: MAX_CHANGES });
  },
  show(response) {
    log = response;
    show();
  },
  element: byId("changes"),
  dependsOn: ["range"],
  intervalMs: HISTORY_INTERVAL_MS,
});

watchDiagnosis((latest) => {
  // A problem that has just ended or changed must not vanish until the next poll of the history.
  /** @param {Api.Problem} problem */
  const identify = (problem) => `${problem.id} ${periodStart(problem)}`;
  const remaining = new Set(latest?.problems.map(identify));
  if (latest && diagnosis?.problems.some((problem) => !remaining.has(identify(problem))))
    historyPoll.refresh();

  diagnosis = latest;
  show();
});
