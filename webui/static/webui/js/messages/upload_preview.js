/** Show how the server has read a file, before any of it is stored. */

import { format, h, pill } from "../kit/index.js";
import { textPreview } from "./values.js";

/** @type {Record<Api.Upload["format"], string>} */
export const FORMATS = {
  csv: "CSV",
  json: "JSON",
  jsonl: "JSON Lines",
  lines: "Plain lines",
  messages: "Exported messages",
};

/** @type {Record<string, string>} */
export const DELIMITERS = { ",": "Commas", ";": "Semicolons", "\t": "Tabs", "|": "Vertical bars" };

/** @param {Api.Upload} upload */
export function uploadPreview(upload) {
  const headings = [upload.format === "json" ? "Item" : "Line", "Key", "Value"];
  const rows = upload.firstMessages.map(({ line, key, value, binary }) =>
    h(
      "tr",
      {},
      h("td", {}, format.number(line)),
      h("td", {}, textPreview(key, "no key")),
      h("td", {}, binary ? pill("binary", "accent") : textPreview(value)),
    ),
  );

  const header = h(
    "tr",
    {},
    headings.map((heading) => h("th", { scope: "col" }, heading)),
  );
  return [
    h("p", {}, h("b", {}, format.count(upload.total, "message")), " ", describeReading(upload)),
    h(
      "table",
      { class: "first-messages", "aria-label": "First messages" },
      h("thead", {}, header),
      h("tbody", {}, rows),
    ),
  ];
}

/** @param {Api.Upload} upload */
function describeReading({ format: fileFormat, delimiter, schemaVersion }) {
  if (fileFormat === "messages") return "from an export, with the same keys, properties and schemas.";

  const separator = delimiter ? ` with ${(DELIMITERS[delimiter] ?? delimiter).toLowerCase()}` : "";
  const schema = schemaVersion === null ? "" : ` Schema version ${schemaVersion} encodes the values.`;
  return `from ${fileFormat === "lines" ? "plain lines" : FORMATS[fileFormat]}${separator}.${schema}`;
}
