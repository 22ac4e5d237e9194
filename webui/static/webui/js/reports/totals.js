/** The totals of a day's load. */

import { format, kpi } from "../kit/index.js";
import { formatMinutes } from "./days.js";

/** @param {Api.DailyReport} report @param {Api.ReportSummary[]} reports */
export function totalTiles(report, reports) {
  const { topicCount, overloadedTopicCount } = report;
  // A part of a day would look like a drop.
  const earlier = reports.filter(({ day, complete }) => complete && day <= report.day);
  const tile = (name, formatValue, options) =>
    kpi({ value: formatValue(report[name]), trend: earlier.map((day) => day[name]), ...options });

  return [
    tile("messages", format.compact, {
      label: "Messages",
      note: `Into ${format.count(topicCount, "topic")}`,
    }),
    tile("peakLoad", format.percent, { label: "Busiest segment", note: "Of its split threshold" }),
    tile("overloadedMinutes", formatMinutes, {
      label: "Time overloaded",
      tone: "danger",
      note: overloadedTopicCount
        ? `Added up over ${format.count(overloadedTopicCount, "topic")}`
        : "Judged by one-minute averages",
    }),
  ];
}
