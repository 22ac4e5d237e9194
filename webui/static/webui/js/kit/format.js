/** Format values for display. A missing value becomes a dash, so that it is not mistaken for zero. */

const optional = (formatter) => (value) => (Number.isFinite(value) ? formatter(value) : "–");
const dateFormat = (options) =>
  optional(new Intl.DateTimeFormat("en", { hourCycle: "h23", ...options }).format);
const threeDigits = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 }).format;

function scaled(value, units) {
  let index = 0;
  for (; Math.abs(value) >= 999.5 && index < units.length - 1; index++) value /= 1000;
  return threeDigits(Math.round(value * 100) / 100) + units[index];
}

/** "13,400" */
export const number = optional(new Intl.NumberFormat("en", { maximumFractionDigits: 1 }).format);
/** "13.4k" */
export const compact = optional((value) => scaled(value, ["", "k", "M", "B", "T"]));
/** "13.4k/s" */
export const rate = optional((value) => `${compact(value)}/s`);
/** "41.2 GB" */
export const bytes = optional((value) => scaled(value, [" B", " kB", " MB", " GB", " TB", " PB"]));
/** "14.7 MB/s" */
export const byteRate = optional((value) => `${bytes(value)}/s`);
/** "134%" for 1.34 */
export const percent = optional((ratio) => `${number(Math.round(ratio * 100))}%`);
/** "3 segments" */
export const count = (value, noun, plural = `${noun}s`) => `${number(value)} ${value === 1 ? noun : plural}`;
/** "8fff" */
export const hash = optional((value) => value.toString(16).padStart(4, "0"));
/** "8000–8fff" */
export const hashRange = ({ start, end }) => `${hash(start)}–${hash(end)}`;

/** "5 min" for 300,000 milliseconds */
export const duration = optional((durationMs) => {
  const units = Object.entries({ d: 86_400_000, h: 3_600_000, min: 60_000, s: 1000 });
  const [unit, unitMs] = units.find(([, sizeMs]) => durationMs >= sizeMs) ?? [durationMs ? "ms" : "s", 1];
  const value = durationMs / unitMs;
  return `${number(value < 10 ? value : Math.round(value))} ${unit}`;
});

/** "4 s ago" or "in 6 s" */
export const relative = optional((timeMs) => {
  const ageMs = Math.trunc((Date.now() - timeMs) / 1000) * 1000;
  if (ageMs === 0) return "just now";
  return ageMs > 0 ? `${duration(ageMs)} ago` : `in ${duration(-ageMs)}`;
});

/** "14:46", in the browser's time zone */
export const time = dateFormat({ timeStyle: "short" });
/** "Mar 5" */
export const date = dateFormat({ month: "short", day: "numeric" });
/** "Mar 5, 2026, 14:46:03 UTC" */
export const dateTime = dateFormat({ dateStyle: "medium", timeStyle: "long" });
