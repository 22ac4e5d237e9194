/** Show what differs between two schemas, line by line. The template loads jsdiff. */

import { banner, format, h, pill } from "../kit/index.js";
import { visible } from "../messages/values.js";
import { readableText } from "./definition.js";

// An Avro field takes several lines, and the first has its name.
const CONTEXT_LINES = 5;
const MAX_CHANGED_LINES = 2000;
const TAGS = { "+": "ins", "-": "del" };

/** @param {Api.PastSchema} schema */
function comparedText(schema) {
  const properties = Object.entries(schema.properties).map(([name, value]) => `Property ${name}: ${value}`);
  return `${[`Type: ${schema.type}`, ...properties.sort(), readableText(schema)].join("\n")}\n`;
}

function hunkLines({ lines, oldStart }) {
  return [
    oldStart > 1 && h("span", { class: "diff-gap" }, "⋯"),
    lines.map((line) => h(TAGS[line[0]] ?? "span", {}, `${line[0]} ${visible(line.slice(1))}`)),
  ];
}

/** Return the `summary` and the `lines` of the changes. A schema has a `type`, `data` and `properties`. */
export function compareSchemas(before, after) {
  const { Diff } = /** @type {any} */ (window);
  if (!Diff) {
    const text = "Could not load jsdiff. If this persists, run `python -m webui.vendor` on the server.";
    return { lines: banner({ tone: "danger", text }) };
  }

  const options = { context: CONTEXT_LINES, maxEditLength: MAX_CHANGED_LINES };
  const patch = Diff.structuredPatch("", "", comparedText(before), comparedText(after), "", "", options);
  if (!patch) return { lines: banner({ text: `Over ${format.count(MAX_CHANGED_LINES, "line")} differ.` }) };
  if (patch.hunks.length === 0) return { summary: pill("No difference") };

  const signs = patch.hunks.flatMap((hunk) => hunk.lines.map((line) => line[0]));
  function total(sign, verb, tone) {
    const count = signs.filter((other) => other === sign).length;
    return count > 0 && pill(`${format.count(count, "line")} ${verb}`, tone);
  }
  return {
    summary: [total("+", "added", "success"), total("-", "removed", "danger")],
    lines: h(
      "div",
      { class: "diff", tabindex: 0, role: "group", "aria-label": "Changes" },
      patch.hunks.map(hunkLines),
    ),
  };
}
