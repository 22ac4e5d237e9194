/** The topics that nobody has used for a week, and those that are written but not read. */

import { byId, emptyState, format, params, remoteTable, render, segmented } from "../kit/index.js";
import { countCompleteDays, csvButton, getCapacity, INTERVAL_MS, topicCell, WEEK_DAYS } from "./capacity.js";

const ACTIVITIES = {
  unused: {
    label: "Unused",
    count: "unusedTopicCount",
    days: "idleDays",
    note: "No message in or out for a week",
    none: "No topic is known to be unused for a week",
  },
  unread: {
    label: "Written, never read",
    count: "unreadTopicCount",
    days: "unreadDays",
    note: "Messages came in, but none went out for a week",
    none: "No topic is known to be unread for a week",
  },
};

const measure = (label, sort, formatValue) => ({
  label,
  sort,
  numeric: true,
  cell: (row) => formatValue(row.week[sort]),
});

/** @type {import("../kit/table.js").Column<Api.OwnerUsage & {quietDays: number}>[]} */
const COLUMNS = [
  {
    label: "Topic",
    fullText: (row) => row.topic,
    cell: topicCell,
  },
  measure("Storage", "storageBytes", format.bytes),
  // The count starts at the report's first day, or after a missing one.
  { label: "For at least", numeric: true, cell: (row) => format.count(row.quietDays, "day") },
  measure("Messages in", "messagesIn", format.compact),
  measure("Segment-hours", "segmentHours", format.compact),
];

/** @param {() => Api.CapacityReport} getReport Returns the capacity report that the page shows. */
export function mountUnused(getReport) {
  async function load(page) {
    const report = getReport();
    const fallback = report.unusedTopicCount === 0 && report.unreadTopicCount > 0 ? "unread" : "unused";
    const activity = Object.hasOwn(ACTIVITIES, params.get("activity")) ? params.get("activity") : fallback;
    const { usage, nextOffset } = await getCapacity("scalable-capacity/usage", { ...page, activity });

    const rows = usage.map((row) => ({ ...row, quietDays: row[ACTIVITIES[activity].days] }));
    return { rows, nextOffset, total: report[ACTIVITIES[activity].count], activity };
  }

  let shownActivity;
  function onShow({ activity, rows }) {
    shownActivity = activity;
    const report = getReport();
    const isKnown = countCompleteDays(report) >= WEEK_DAYS;
    const options = Object.fromEntries(
      Object.entries(ACTIVITIES).map(([name, { label, count }]) => [name, `${label} (${report[count]})`]),
    );
    const onchange = (value) => params.set({ activity: value });

    render(byId("unused-note"), ACTIVITIES[activity].note);
    render(
      byId("unused-tools"),
      isKnown && segmented({ label: "Activity", options, value: activity, onchange }),
      rows.length > 0 && csvButton("these topics", "usage.csv", { activity }),
    );
  }

  function empty() {
    const completeDays = countCompleteDays(getReport());
    if (completeDays >= WEEK_DAYS)
      return emptyState({ icon: "check", tone: "success", title: ACTIVITIES[shownActivity].none });
    return emptyState({
      icon: "hourglass",
      title: "Too early to tell",
      text: `This list needs ${WEEK_DAYS} complete days, and has ${completeDays} so far.`,
    });
  }

  return remoteTable(byId("unused"), {
    label: "Unused topics",
    prefix: "unused-",
    key: (row) => row.topic,
    columns: COLUMNS,
    sort: "-storageBytes",
    pageSize: 5,
    dependsOn: ["activity"],
    intervalMs: INTERVAL_MS,
    load,
    onShow,
    empty,
  });
}
