/** The totals of a day's load. */

import { format, kpi } from "../kit/index.js";
import { formatLoad, formatMinutes } from "./days.js";

/** @param {Api.DailyReport} report @param {Api.ReportSummary[]} reports */
export function totalTiles(report, reports) {
  const { topicCount, overloadedTopicCount, unjudgedMinutes } = report;
  // A part of a day would look like a drop.
  const earlier = reports.filter(({ day, complete }) => complete && day <= report.day);
  const trend = (name) => earlier.map((day) => day[name]).filter((value) => value !== null);
  const tile = (name, formatValue, options) =>
    kpi({ value: formatValue(report[name]), trend: trend(name), ...options });

  return [
    tile("messages", format.compact, {
      label: "Messages",
      note: `Into ${format.count(topicCount, "topic")}`,
    }),
    tile("peakLoad", formatLoad, {
      label: "Busiest segment",
      note: unjudgedMinutes
        ? `Without ${formatMinutes(unjudgedMinutes)} whose threshold is unknown`
        : "Of its split threshold at that time",
    }),
    tile("overloadedMinutes", formatMinutes, {
      label: "Time overloaded",
      tone: "danger",
      note: overloadedTopicCount
        ? `Added up over ${format.count(overloadedTopicCount, "topic")}`
        : "Judged by one-minute averages",
    }),
  ];
}
