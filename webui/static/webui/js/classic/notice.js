/** Say that a page leaves out Pulsar's classic topics, and link to them. */

import { api, banner, button, config, format, pageUrl, poll, render } from "../kit/index.js";

/** Polls list the classic topics once a minute, but the first listing should show soon after attaching. */
export const CLASSIC_INTERVAL_MS = 10_000;

export const classicTopicsUrl = (query = {}) => pageUrl("topics", { kind: "classic", ...query });

/** @param {Api.ClassicTotals[]} clusters @param {"topics"|"unknownTopics"|"msgRateIn"|"msgBacklog"} field */
export const addUp = (clusters, field) => clusters.reduce((sum, cluster) => sum + (cluster[field] ?? 0), 0);

/** @param {Api.ClassicTopicPage} page The page starts with the busiest topic. */
function describeTraffic({ clusters, topics: [busiest] }) {
  const unknownCount = addUp(clusters, "unknownTopics");
  if (unknownCount === addUp(clusters, "topics")) return "Their traffic and backlog are unknown.";

  const atLeast = unknownCount > 0 ? "at least " : "";
  const rate = format.compact(addUp(clusters, "msgRateIn"));
  const backlog = format.count(addUp(clusters, "msgBacklog"), "entry", "entries");
  const totals = `They get ${atLeast}${rate} messages a second, and have a backlog of ${atLeast}${backlog}.`;
  return busiest?.stats?.msgRateIn ? `${totals} The busiest is ${busiest.name}.` : totals;
}

/** @param {Api.ClassicTopicPage} page @param {string} subject @param {?string} search */
function classicBanner(page, subject, search) {
  const count = addUp(page.clusters, "topics");
  if (count === 0) {
    const notices = page.clusters.flatMap((cluster) => cluster.notices);
    return notices.length > 0 && banner({ title: "Classic topics may be missing.", text: notices.join(" ") });
  }
  return banner({
    title: `${subject} leaves out ${format.count(count, "classic topic")} of Pulsar.`,
    text: search ? `${format.number(page.total)} of them match this name.` : describeTraffic(page),
    actions: button("View classic topics", { href: classicTopicsUrl({ search }) }),
  });
}

/**
 * Keep a banner about the classic topics in the page's scope up to date.
 * @param {Element} element
 * @param {{subject: string, search?: () => ?string, onCount?: (count: number) => void}} options
 *   `subject` starts the banner's sentence. `search` returns the page's filter by name.
 */
export function mountClassicNotice(element, { subject, search = () => null, onCount }) {
  const query = { namespace: config.namespace, sort: "published", descending: true, limit: 1 };
  poll({
    load: () => api.get("scalable-classic-topics", { ...query, search: search() }),
    show(page) {
      render(element, classicBanner(page, subject, search()));
      onCount?.(addUp(page.clusters, "topics"));
    },
    dependsOn: ["search"],
    intervalMs: CLASSIC_INTERVAL_MS,
  });
}
