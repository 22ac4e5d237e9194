/** The consumers that a scaling window asks for, as the user types and reads them. */

import { format } from "../kit/index.js";

/** @param {Record<string, number>} [counts] */
export const formatMinConsumers = (counts = {}) =>
  Object.entries(counts)
    .map((pair) => pair.join("="))
    .join(", ");

/** Return the counts by subscription in text such as "billing=8, audit=2". @param {string} text */
export function parseMinConsumers(text) {
  const pairs = text.split(/(?<==\s*\d+)\s*,/).filter((pair) => pair.trim());
  const entries = pairs.map((pair) => {
    const [, name, count] = /^\s*(.+?)\s*=\s*(\d+)\s*$/.exec(pair) ?? [];
    if (!name) throw new Error("Enter subscriptions with their counts, such as billing=8, audit=2.");
    return /** @type {[string, number]} */ ([name, Number(count)]);
  });
  return Object.fromEntries(entries);
}

/**
 * Return words such as "4 segments and 8 consumers of billing".
 * @param {{minSegments: number, minConsumers?: Record<string, number>}} window
 */
export function describeMinimums({ minSegments, minConsumers = {} }) {
  const parts = Object.entries(minConsumers).map(
    ([name, count]) => `${format.count(count, "consumer")} of ${name}`,
  );
  if (minSegments > 1 || parts.length === 0) parts.unshift(format.count(minSegments, "segment"));
  return new Intl.ListFormat("en").format(parts);
}
