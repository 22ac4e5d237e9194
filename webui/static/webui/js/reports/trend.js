/** A day's totals, and their trend over the stored days. */

import { format, h, kpi } from "../kit/index.js";
import { addDays, formatMinutes, shortDay } from "./days.js";

const MIN_DAYS = 14;
const MAX_DAYS = 31;
const MEASURES = {
  messages: { label: "Messages", formatValue: format.compact, tone: "accent" },
  overloadedMinutes: { label: "Time overloaded", formatValue: formatMinutes, tone: "danger" },
  segmentHours: { label: "Segment-hours", formatValue: format.number, tone: "accent" },
  savedHours: { label: "Segment-hours saved", formatValue: format.number, tone: "success" },
};

export function totalTiles(report, reports) {
  const { topicCount, overloadedTopicCount, segmentHours, neededHours, savedHours } = report;
  const notes = {
    messages: `Into ${format.count(topicCount, "topic")}`,
    overloadedMinutes: overloadedTopicCount
      ? `Added up over ${format.count(overloadedTopicCount, "topic")}`
      : "Judged by one-minute averages",
    segmentHours: `A perfect fit would take ${format.number(neededHours)}`,
    savedHours: `${format.percent(savedHours / (segmentHours + savedHours))} less than staying at peak size`,
  };
  // A part of a day would look like a drop.
  const earlier = reports.filter(({ day, complete }) => complete && day <= report.day);
  return Object.entries(MEASURES).map(([name, { label, formatValue, tone }]) =>
    kpi({
      label,
      tone,
      value: formatValue(report[name]),
      note: notes[name],
      trend: earlier.map((each) => each[name]),
    }),
  );
}

export function trendCharts({ reports, today, day: selected }, selectDay) {
  const byDay = new Map(reports.map((report) => [report.day, report]));
  const days = Array.from({ length: MAX_DAYS }, (_, age) => addDays(today, -age))
    .filter((day, age) => age < MIN_DAYS || day >= reports[0]?.day)
    .reverse();
  return ["messages", "overloadedMinutes", "savedHours"].map((name) => {
    const { label, formatValue, tone } = MEASURES[name];
    const highest = Math.max(...days.map((day) => byDay.get(day)?.[name] ?? 0));
    function bar(day) {
      const report = byDay.get(day);
      const value = report
        ? formatValue(report[name]) + (report.complete ? "" : " (incomplete)")
        : "no report";
      const title = `${shortDay(day)}: ${value}`;
      // The day picker serves the keyboard, with three stops instead of ninety.
      return h(
        "button",
        {
          type: "button",
          title,
          tabindex: -1,
          "aria-pressed": day === selected,
          onclick: () => selectDay(day),
        },
        report && h("span", { style: { height: `${(report[name] / (highest || 1)) * 100}%` } }),
      );
    }
    return h(
      "div",
      { class: "stack" },
      h(
        "div",
        { class: "row" },
        h("h3", { class: "grow" }, label),
        highest > 0 && h("span", { class: "muted small" }, `Highest: ${formatValue(highest)}`),
      ),
      h("div", { class: `day-bars ${tone}`, role: "group", "aria-label": `${label} by day` }, days.map(bar)),
      h("div", { class: "row muted small" }, h("span", { class: "grow" }, shortDay(days[0])), "Today"),
    );
  });
}
