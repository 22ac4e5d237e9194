/** Days as "YYYY-MM-DD", and the measures of a report. A day is the server's, whatever the browser's zone. */

import { format } from "../kit/index.js";

const DAY_MS = 86_400_000;
const dayFormat = (options) => {
  const formatter = new Intl.DateTimeFormat("en", { timeZone: "UTC", ...options });
  return (day) => formatter.format(Date.parse(day));
};

export const addDays = (day, count) => new Date(Date.parse(day) + count * DAY_MS).toISOString().slice(0, 10);
export const isDay = (text) => Date.parse(text) >= 0 && addDays(text, 0) === text;
/** "Mar 5" */
export const shortDay = dayFormat({ month: "short", day: "numeric" });
/** "Thursday, March 5" */
export const longDay = dayFormat({ weekday: "long", month: "long", day: "numeric" });

/** "Mar 5, Mar 7 to Mar 9". @param {string[]} days In ascending order. */
export function describeDays(days) {
  const firsts = days.filter((day) => !days.includes(addDays(day, -1)));
  const lasts = days.filter((day) => !days.includes(addDays(day, 1)));
  const describe = (first, last) =>
    first === last ? shortDay(first) : `${shortDay(first)} to ${shortDay(last)}`;
  return firsts.map((first, index) => describe(first, lasts[index])).join(", ");
}

export function formatMinutes(minutes) {
  if (minutes === null) return "Unknown";
  return minutes ? format.duration(minutes * 60_000) : "None";
}
export const formatLoad = (load) => (load === null ? "Unknown" : format.percent(load));
export const shortName = (topic) => topic.replace("topic://", "");
