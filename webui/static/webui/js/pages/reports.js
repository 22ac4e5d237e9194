/** The capacity report and each day's load, for a namespace or for all topics that the user can see. */

import {
  api,
  byId,
  can,
  config,
  emptyState,
  format,
  h,
  params,
  pill,
  poll,
  remoteTable,
  render,
} from "../kit/index.js";
import { capacityHeadline, findCapacityReport } from "../reports/capacity.js";
import { mountConsumerHours } from "../reports/consumers.js";
import { addDays, isDay, longDay } from "../reports/days.js";
import { downloadMenu } from "../reports/download.js";
import { mountJob } from "../reports/job.js";
import { mountOutlooks } from "../reports/outlooks.js";
import { mountPeriod } from "../reports/period.js";
import { recommendationCards } from "../reports/recommendations.js";
import { mountTopic, TOPIC_COLUMNS } from "../reports/topics.js";
import { totalTiles } from "../reports/totals.js";
import { unreadableBanner } from "../reports/unreadable.js";
import { mountUsage } from "../reports/usage.js";

const INTERVAL_MS = 60_000;
const SCHEDULE = can("superuser")
  ? "It runs every night, or now if you ask."
  : "It runs every night, and a superuser can start it sooner.";
/** @type {typeof api.get} */
const get = (path, query) => api.get(path, { namespace: config.namespace, ...query });
const selectDay = (day) => params.set({ day, range: null, offset: null });
const createButton = mountJob(byId("job"));
const showTopic = mountTopic();
/**
 * @typedef {object} Reports
 * @property {string} today
 * @property {Api.ReportSummary[]} reports
 * @property {string} day The selected day.
 * @property {Api.DailyReport} [report]
 * @property {Api.TopicReport} [topic]
 * @property {?Api.CapacityReport} [capacity]
 */

/** @type {Reports} */
let shown;
let table, capacityTables;

async function load() {
  const [capacity, daily] = await Promise.all([findCapacityReport(), loadDay()]);
  return { capacity, ...daily };
}

async function loadDay() {
  const { today, reports } = await get("scalable-reports");
  const wanted = params.get("day", "");
  const day = isDay(wanted) && wanted <= today ? wanted : (reports.at(-1)?.day ?? today);
  if (!reports.some((each) => each.day === day)) return { today, reports, day };
  const find = async (topic) =>
    (await get(api.path("scalable-reports", day, "topics"), { topic, limit: 1 })).topics[0];
  const [report, topic] = await Promise.all([
    get(api.path("scalable-reports", day)),
    find(params.get("topic")),
  ]);
  return { today, reports, day, report, topic: topic ?? (await find()) };
}

async function loadTopics(page) {
  const { report, topic } = shown;
  if (!topic) return { rows: [] };
  const { topics, nextOffset } = await get(api.path("scalable-reports", report.day, "topics"), page);
  const rows = topics.map((row) => ({ ...row, report, isCharted: row.topic === topic.topic }));
  return { rows, nextOffset, total: report.topicCount };
}

/** @param {Reports} latest */
function missing({ day, today, report }) {
  if (report)
    return [
      unreadableBanner(report.unreadableFiles),
      emptyState({ title: `These topics have no recorded load on ${longDay(day)}` }),
    ];
  return emptyState({
    icon: "chart-column",
    title: day === today ? "No report for today yet" : `No report for ${longDay(day)}`,
    text: `A Spark job compares each topic's load with its capacity, finds the busiest keys and recommends policy changes. ${SCHEDULE}`,
    actions: createButton("Report on this day", day, { icon: "play" }),
  });
}

/** @param {Reports} latest */
function dayHeadline({ day, today, report }) {
  const heading = h("h2", {}, `Load on ${longDay(day)}`);
  if (!report) return heading;

  const { complete, fromMs, toMs, createdAtMs } = report;
  return [
    heading,
    !complete && pill(day === today ? "Today so far" : "Part of the day", "accent"),
    h(
      "span",
      { class: "muted" },
      `${format.period(fromMs, toMs)} (${format.timeZone()}) · Created ${format.relative(createdAtMs)}`,
    ),
  ];
}

/** @param {Reports} latest */
function show(latest) {
  const isNewReport = latest.capacity?.createdAtMs !== shown?.capacity?.createdAtMs;
  shown = latest;
  showCapacity(latest, isNewReport);
  showDay(latest);
}

/** @param {Reports} latest */
function showCapacity({ capacity, today }, isNewReport) {
  byId("capacity").hidden = byId("sections").hidden = !capacity;
  byId("no-capacity").hidden = Boolean(capacity);
  render(byId("capacity-actions"), capacity && createButton("Update", today, { icon: "refresh-cw" }));

  if (!capacity) {
    const empty = emptyState({
      icon: "chart-column",
      title: "No capacity report yet",
      text: `A Spark job finds what runs out first, who uses what, and which topics are unused. ${SCHEDULE}`,
      actions: createButton("Create report", today, { icon: "play", variant: "primary" }),
    });
    return render(byId("no-capacity"), empty);
  }

  render(byId("capacity-headline"), capacityHeadline(capacity, today));
  if (!capacityTables) capacityTables = [mountOutlooks(), mountUsage(), mountPeriod(), mountConsumerHours()];
  else if (isNewReport) for (const capacityTable of capacityTables) capacityTable.refresh();
}

/** @param {Reports} latest */
function showDay(latest) {
  const { today, reports, day, report, topic, capacity } = latest;
  // Before the first job, one invitation to start it is enough.
  const hasRun = Boolean(capacity) || reports.length > 0;
  byId("daily").hidden = !hasRun;
  byId("report").hidden = !topic;
  byId("no-report").hidden = Boolean(topic) || !hasRun;

  // Setting the value would interrupt a user who is typing a date.
  if (document.activeElement !== byId("day")) Object.assign(byId("day"), { value: day, max: today });
  byId("previous-day").toggleAttribute("disabled", false);
  byId("next-day").toggleAttribute("disabled", day >= today);
  render(byId("headline"), dayHeadline(latest));
  render(
    byId("report-actions"),
    topic && downloadMenu(day),
    report && day !== today && createButton("Update this day", day, { icon: "refresh-cw" }),
  );
  if (!topic) return render(byId("no-report"), missing(latest));

  render(byId("unreadable"), unreadableBanner(report.unreadableFiles));
  render(byId("totals"), totalTiles(report, reports));
  render(byId("recommendations"), recommendationCards(report));
  showTopic(topic, report);
  if (table) table.refresh();
  else table = mountTable();
}

const mountTable = () =>
  remoteTable(byId("topics"), {
    label: "Topics",
    key: (row) => row.topic,
    columns: TOPIC_COLUMNS,
    sort: "-messages",
    pageSize: 10,
    intervalMs: INTERVAL_MS,
    load: loadTopics,
    empty: () => emptyState({ title: "No topics" }),
  });

const dayInput = /** @type {HTMLInputElement} */ (byId("day"));
dayInput.onchange = () => dayInput.validity.valid && selectDay(dayInput.value);
byId("previous-day").onclick = () => selectDay(addDays(shown.day, -1));
byId("next-day").onclick = () => selectDay(addDays(shown.day, 1));
poll({ element: byId("reports"), load, show, dependsOn: ["day", "topic", "range"], intervalMs: INTERVAL_MS });
