/** The daily load reports of a namespace, or of all topics that the user can see. */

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
import { addDays, isDay, longDay } from "../reports/days.js";
import { downloadMenu } from "../reports/download.js";
import { mountJob } from "../reports/job.js";
import { recommendationCards } from "../reports/recommendations.js";
import { mountTopic, TOPIC_COLUMNS } from "../reports/topics.js";
import { totalTiles, trendCharts } from "../reports/trend.js";
import { unreadableBanner } from "../reports/unreadable.js";

const INTERVAL_MS = 60_000;
const get = (path, query) =>
  api.get(api.path("scalable-reports", ...path), { namespace: config.namespace, ...query });
const selectDay = (day) => params.set({ day, range: null, offset: null });
const createButton = mountJob(byId("job"));
const showTopic = mountTopic();
let shown, table;

async function load() {
  const { today, reports } = await get([]);
  const wanted = params.get("day", "");
  const day = isDay(wanted) && wanted <= today ? wanted : (reports.at(-1)?.day ?? today);
  if (!reports.some((each) => each.day === day)) return { today, reports, day };
  const find = async (topic) => (await get([day, "topics"], { topic, limit: 1 })).topics[0];
  const [report, topic] = await Promise.all([get([day]), find(params.get("topic"))]);
  return { today, reports, day, report, topic: topic ?? (await find()) };
}

async function loadTopics(page) {
  const { report, topic } = shown;
  if (!topic) return { rows: [] };
  const { topics, nextOffset } = await get([report.day, "topics"], page);
  const rows = topics.map((row) => ({ ...row, report, isCharted: row.topic === topic.topic }));
  return { rows, nextOffset, total: report.topicCount };
}

function missing({ day, today, report }) {
  if (report)
    return [
      unreadableBanner(report.unreadableFiles),
      emptyState({ title: `These topics have no recorded load on ${longDay(day)}` }),
    ];
  const when = can("superuser")
    ? "It runs every night, or now if you ask."
    : "It runs every night, and a superuser can start it sooner.";
  return emptyState({
    icon: "chart-column",
    title: day === today ? "No report for today yet" : `No report for ${longDay(day)}`,
    text: `A Spark job compares each topic's load with its capacity, finds the busiest keys and recommends policy changes. ${when}`,
    actions: createButton("Create report", day, { icon: "play", variant: "primary" }),
  });
}

function headline({ day, complete, fromMs, toMs, createdAtMs, unreadableFiles }, today) {
  return [
    h(
      "div",
      { class: "row" },
      h("h2", {}, longDay(day)),
      !complete && pill(day === today ? "Today so far" : "Part of the day", "accent"),
      h(
        "span",
        { class: "muted" },
        `${format.period(fromMs, toMs)} (${format.timeZone()}) · Created ${format.relative(createdAtMs)}`,
      ),
    ),
    unreadableBanner(unreadableFiles),
  ];
}

function show(latest) {
  const { today, reports, day, report, topic } = latest;
  // Setting the value would interrupt a user who is typing a date.
  if (document.activeElement !== byId("day")) Object.assign(byId("day"), { value: day, max: today });
  shown = latest;
  byId("previous-day").toggleAttribute("disabled", false);
  byId("next-day").toggleAttribute("disabled", day >= today);
  byId("report").hidden = !topic;
  byId("no-report").hidden = Boolean(topic);
  byId("trend-card").hidden = reports.length === 0;
  render(byId("trend"), trendCharts(latest, selectDay));
  render(
    byId("report-actions"),
    topic && downloadMenu(day),
    report && createButton("Update", day, { icon: "refresh-cw" }),
  );
  if (!topic) return render(byId("no-report"), missing(latest));
  render(byId("headline"), headline(report, today));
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
