/** The capacity report's headline, and what its cards share. */

import { api, banner, button, can, config, format, h, pageUrl, pill, topicUrl } from "../kit/index.js";
import { addDays, longDay } from "./days.js";

export const INTERVAL_MS = 300_000;
export const WEEK_DAYS = 7;
const MIN_CHART_DAYS = 14;

/**
 * Read a part of the report for the page's namespace.
 * @type {typeof api.get}
 */
export const getCapacity = (path, query) => api.get(path, { namespace: config.namespace, ...query });

/** Return the report with its totals, or null if there is none yet. */
export async function findCapacityReport() {
  try {
    return await getCapacity("scalable-capacity");
  } catch (error) {
    if (error.code === "capacity_report_not_found") return null;
    throw error;
  }
}

/**
 * A link that saves all rows of a list.
 * @param {string} label @param {"usage.csv"|"period.csv"|"outlooks.csv"|"consumers.csv"} file
 * @param {object} [query]
 */
export function csvButton(label, file, query) {
  const href = api.url(api.path("scalable-capacity", file), { namespace: config.namespace, ...query });
  return button("CSV", { icon: "download", href, download: "", "aria-label": `Download ${label} as CSV` });
}

/**
 * Put the topic's own name first, so that a narrow cell cuts off its namespace instead.
 * @param {Pick<Api.OwnerUsage, "topic"|"namespace">} usage
 */
export function topicCell({ topic, namespace }) {
  const name = topic.slice(namespace.length + 1);
  return [h("a", { href: topicUrl(topic) }, name), h("span", { class: "muted small" }, ` · ${namespace}`)];
}

/** Return every day from `first` to `last`. A short history starts earlier, so that its bars stay narrow. */
export function chartDays(first, last) {
  const days = [];
  for (let day = last; day >= first || days.length < MIN_CHART_DAYS; day = addDays(day, -1))
    days.unshift(day);
  return days;
}

/** @param {Api.CapacityReport} report */
export function capacityHeadline(report, today) {
  const { day, createdAtMs, recordedDays, stale } = report;
  const jobsLink = can("superuser") && button("View jobs", { href: pageUrl("cluster", { view: "jobs" }) });

  return [
    h(
      "div",
      { class: "row" },
      h("h2", {}, `Up to ${longDay(day)}`),
      day === today && pill("Today so far", "accent"),
      h(
        "span",
        { class: "muted" },
        `${format.count(recordedDays.length, "day")} recorded · Created ${format.relative(createdAtMs)}`,
      ),
    ),
    stale &&
      banner({
        tone: "warning",
        title: "This report is out of date",
        text: "The nightly job has not replaced it. The days that are left count from its date, and raise no problems.",
        actions: jobsLink,
      }),
  ];
}
