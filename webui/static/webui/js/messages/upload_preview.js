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

/** @type {Record<string, string>} */
export const DECIMAL_MARKS = { ".": "Point (1,234.5)", ",": "Comma (1.234,5)" };

/** @param {Api.Upload} upload */
export function uploadPreview(upload) {
  const headings = [upload.format === "json" ? "Item" : "Line", "Key", "Value"];
  const rows = upload.firstMessages.map(messageRow);
  const omitted = upload.total - rows.length - 1;
  // A node of an older release does not send the last message.
  if (omitted >= 0 && upload.lastMessage) {
    const gap = h("td", { class: "muted", colspan: headings.length }, `${format.number(omitted)} more`);
    if (omitted > 0) rows.push(h("tr", {}, gap));
    rows.push(messageRow(upload.lastMessage));
  }

  const header = h(
    "tr",
    {},
    headings.map((heading) => h("th", { scope: "col" }, heading)),
  );
  return [
    h("p", {}, h("b", {}, format.count(upload.total, "message")), " ", describeReading(upload)),
    h(
      "table",
      { class: "first-messages", "aria-label": "First and last messages" },
      h("thead", {}, header),
      h("tbody", {}, rows),
    ),
  ];
}

/** @param {Api.UploadedMessage} message */
const messageRow = ({ line, key, value, binary }) =>
  h(
    "tr",
    {},
    h("td", {}, format.number(line)),
    h("td", {}, textPreview(key, "no key")),
    h("td", {}, binary ? pill("binary", "accent") : textPreview(value, "null", Number.POSITIVE_INFINITY)),
  );

/** @param {Api.Upload} upload */
function describeReading({ format: fileFormat, delimiter, decimalMark, schemaVersion }) {
  if (fileFormat === "messages") return "from an export, with the same keys, properties and schemas.";

  const separator = delimiter ? ` with ${(DELIMITERS[delimiter] ?? delimiter).toLowerCase()}` : "";
  const numbers = decimalMark ? ` Numbers have a decimal ${decimalMark === "," ? "comma" : "point"}.` : "";
  const schema =
    schemaVersion === null ? "" : ` Values are shown as schema version ${schemaVersion} stores them.`;
  return `from ${fileFormat === "lines" ? "plain lines" : FORMATS[fileFormat]}${separator}.${numbers}${schema}`;
}
