/** Quantities as users type them. `format` is exact, so saving an unchanged form changes nothing. */

/** `words` are further names of the units, and `ambiguous` has the advice for each unit that is refused. */
function quantity(units, example, { words = {}, ambiguous = new Map() } = {}) {
  const sizes = new Map(Object.entries(units).map(([unit, size]) => [unit.toLowerCase(), size]));
  for (const [word, unit] of Object.entries(words)) sizes.set(word, units[unit]).set(`${word}s`, units[unit]);

  return {
    example,
    parse(text) {
      const [, amount, unit] =
        text
          .trim()
          .toLowerCase()
          .match(/^(\d+(?:\.\d+)?)\s*([a-z]+)$/) ?? [];
      if (ambiguous.has(unit)) throw new Error(ambiguous.get(unit));
      if (!sizes.has(unit))
        throw new Error(
          `Enter a number and a unit, such as ${example}. Units: ${Object.keys(units).reverse().join(", ")}.`,
        );
      const value = Number((amount * sizes.get(unit)).toFixed(3));
      if (value > Number.MAX_SAFE_INTEGER) throw new Error("This value is too large.");
      return value;
    },
    format(value) {
      const choices = Object.entries(units);
      const [unit, size] = choices.find(([, size]) => value >= size && value % size === 0) ?? choices.at(-1);
      return `${value / size} ${unit}`;
    },
  };
}

/** In seconds. */
export const DURATION = quantity({ w: 604_800, d: 86_400, h: 3600, min: 60, s: 1 }, "30 min or 7 d", {
  words: { week: "w", day: "d", hour: "h", minute: "min", second: "s" },
  ambiguous: new Map([["m", "m could mean minutes or months. Write min for minutes, or a number of days."]]),
});
/** In bytes. */
export const SIZE = quantity(
  { TiB: 2 ** 40, TB: 1e12, GiB: 2 ** 30, GB: 1e9, MiB: 2 ** 20, MB: 1e6, KiB: 1024, kB: 1000, B: 1 },
  "500 MB or 10 GiB",
);
