/** Draw problems as bars and changes as marks, on the page's time range. The lists have the same as text. */

import {
  dragToZoom,
  format,
  formatTimeTick,
  h,
  joinPeriods,
  render,
  timeRange,
  timeTicks,
} from "../kit/index.js";
import { affects, changeSwatch, describeChange, findBefore, LEAD_MS } from "./changes.js";
import { isOpen } from "./groups.js";
import { isSilenced } from "./silences.js";

/** Changes of one kind that are in the same part of the range share a mark. */
const MARK_SLOTS = 100;
const MAX_DESCRIBED = 5;
/** A label that is this close to an end of the axis would stick out. */
const EDGE_PX = 18;

/** Return a time's place in the range, from 0 to 1. */
const position = (timeMs, { fromMs, durationMs }) => Math.min(Math.max((timeMs - fromMs) / durationMs, 0), 1);
const percent = (ratio) => `${(100 * ratio).toFixed(3)}%`;

/**
 * When the problem's present cause and severity began.
 * @param {Api.Problem} problem
 */
export const periodStart = (problem) => problem.changedAtMs ?? problem.startedAtMs;

/** @param {Api.Change[]} changes Those in the time range. */
function changeMarks(changes, range) {
  /** @param {Api.Change} change */
  const findSlot = ({ kind, atMs }) => `${kind} ${Math.round(position(atMs, range) * MARK_SLOTS)}`;

  return [...Map.groupBy(changes, findSlot).values()].map((close) => {
    const lines = close
      .slice(0, MAX_DESCRIBED)
      .map((change) => `${format.period(change.atMs)}  ${change.resource}  ${describeChange(change)}`);
    if (close.length > MAX_DESCRIBED) lines.push(`and ${close.length - MAX_DESCRIBED} more`);

    const style = { left: percent(position(close[0].atMs, range)) };
    return h("span", { class: "timeline-mark", style, title: lines.join("\n") }, changeSwatch(close[0]));
  });
}

/**
 * Return the settings that changed shortly before or during a problem, and the last split or merge before it.
 * @param {Api.Change[]} changes @param {import("./groups.js").AnyProblem} problem
 */
function selectMarked(changes, problem) {
  const { startedAtMs, endedAtMs = Infinity } = problem;
  const settings = changes
    .filter(
      ({ kind, atMs }) => kind === "configuration" && atMs >= startedAtMs - LEAD_MS && atMs <= endedAtMs,
    )
    .filter((change) => affects(change, problem));
  const layouts = findBefore(changes, problem).filter(({ kind }) => kind !== "configuration");
  return [...settings, ...layouts.slice(0, 1)];
}

/**
 * Return a group's bars, with the changes that may explain its problems.
 * @param {import("./groups.js").Group} group @param {Api.Change[]} changes
 */
export function groupTrack({ problems }, changes) {
  const range = timeRange();
  /** @param {Api.Problem} problem */
  const findStyle = (problem) => (isOpen(problem) && isSilenced(problem) ? "silenced" : problem.severity);

  const bars = [...Map.groupBy(problems, findStyle)].flatMap(([styleName, members]) => {
    const periods = members.map((problem) => ({
      fromMs: periodStart(problem),
      toMs: problem.endedAtMs ?? Date.now(),
    }));
    return joinPeriods(periods).map(({ fromMs, toMs }) => {
      const [start, end] = [position(fromMs, range), position(toMs, range)];
      const style = { right: percent(1 - end), width: percent(end - start) };
      return h("span", { class: `timeline-bar is-${styleName}`, style, title: format.period(fromMs, toMs) });
    });
  });

  const related = [...new Set(problems.flatMap((problem) => selectMarked(changes, problem)))];
  return h("div", { class: "timeline-track", "aria-hidden": true }, bars, changeMarks(related, range));
}

export function legend() {
  const entry = (swatch, label) => h("span", { class: "legend-item" }, swatch, label);
  return [
    entry(h("span", { class: "swatch is-warning" }), "Warning"),
    entry(h("span", { class: "swatch is-critical" }), "Critical"),
    entry(h("span", { class: "swatch change configuration" }), "Setting"),
    entry(h("span", { class: "swatch change layout" }), "Split, merge or move"),
  ];
}

/**
 * Mount the time axis, which has all changes below it. Return a function that draws it.
 * @param {HTMLElement} element @param {HTMLElement} timeline Gets the spacing of the tracks' grid lines.
 */
export function mountAxis(element, timeline) {
  const content = element.appendChild(h("div"));
  dragToZoom(element, (x) => timeRange().fromMs + (x / element.clientWidth) * timeRange().durationMs);

  /** @param {Api.Change[]} changes */
  return (changes) => {
    const range = timeRange();
    const widthPx = element.clientWidth;
    const ticks = timeTicks(range.fromMs, range.toMs, widthPx).map((timeMs) => ({
      label: formatTimeTick(timeMs),
      at: position(timeMs, range),
    }));

    timeline.style.setProperty("--first-tick", percent(ticks[0]?.at ?? 0));
    timeline.style.setProperty("--tick-step", percent(ticks.length > 1 ? ticks[1].at - ticks[0].at : 1));

    const labels = ticks
      .filter(({ at }) => Math.min(at, 1 - at) * widthPx >= EDGE_PX)
      .map(({ label, at }) => h("span", { style: { left: percent(at) } }, label));
    render(
      content,
      h("div", { class: "timeline-ticks muted" }, labels),
      h("div", { class: "timeline-track" }, changeMarks(changes, range)),
    );
  };
}
