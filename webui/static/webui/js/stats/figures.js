/** Figures that can be unknown, or can count Pulsar's entries instead of messages. */

import { config, format, h } from "../kit/index.js";

const ENTRIES_HINT = "Pulsar counts entries, each of which can be a batch of messages";

/**
 * Replace the unknown figures of a listed topic with null.
 * @param {Api.ListedStats} stats @returns {Api.ListedStats}
 */
export const knownStats = (stats) =>
  stats && {
    ...stats,
    ...(stats.ratesKnown === false && { msgRateIn: null, msgRateOut: null }),
    ...(stats.lagKnown === false && { lagMs: null }),
    ...(stats.stale && { msgBacklog: null, storageSize: null }),
  };

/** "3 messages", or "3 entries" on the page of an attached topic */
export const countBacklog = (count) =>
  config.attached ? format.count(count, "entry", "entries") : format.count(count, "message");

/**
 * Show a backlog, with its unit unless that is messages.
 * @param {{msgBacklog?: number, backlogInEntries?: boolean, backlogKnown?: boolean}} figures
 */
export function backlogLabel({ msgBacklog, backlogInEntries, backlogKnown }, formatValue = format.number) {
  if (backlogKnown === false) {
    const known = msgBacklog
      ? ["at least ", backlogLabel({ msgBacklog, backlogInEntries }, formatValue)]
      : "–";
    return h("span", { title: "A subscription lacks a cursor, so Pulsar does not count its backlog" }, known);
  }
  if (!backlogInEntries || !msgBacklog) return formatValue(msgBacklog);
  const unit = h("span", { class: "muted small unit" }, msgBacklog === 1 ? " entry" : " entries");
  return h("span", { class: "nowrap", title: ENTRIES_HINT }, formatValue(msgBacklog), unit);
}
