/**
 * The files that the Download dialog and `scalable-topics messages export` write.
 *
 * @typedef {object} ExportedMessage
 * @property {string} content The members of the JSON object to publish, as they are written in the file.
 * @property {?number} schemaVersion Its number in the exported topic.
 * @property {boolean} needsEncoding Whether a schema must still encode the value.
 * @property {Api.SchemaHistory} [history] The exported topic's schemas.
 */

import { parseTree } from "./json_text.js";

export const CSV_COLUMNS = ["segmentId", "offset", "storedAt", "key", "value", "encoding", "properties"];
const VALUE_FIELDS = ["value", "valueBase64"];
const LABEL_FIELDS = ["key", "properties", "eventTimeMs", "deliverAtMs"];

/** Return whether a file's first line is the header of a CSV export, even if a spreadsheet has saved it. */
export function isExportHeader(text) {
  const headings = text
    .replaceAll('"', "")
    .trim()
    .split(/[,;\t]/, CSV_COLUMNS.length);
  return CSV_COLUMNS.every((column, index) => headings[index] === column);
}

/** Return whether a file's first line is an exported message. */
export function isExportedMessage(text) {
  // Parsing is slow, and the line can be a whole JSON document.
  if (!LABEL_FIELDS.every((name) => text.includes(`"${name}"`))) return false;

  const members = parseTree(text)?.members;
  const has = (name) => members?.has(name);
  return LABEL_FIELDS.every(has) && VALUE_FIELDS.some(has);
}

/**
 * Read a line. `history` is that of the lines before. Throws an Error that continues "Line 7 ".
 * @param {string} text @param {Api.SchemaHistory} [history] @returns {ExportedMessage}
 */
export function parseExportedMessage(text, history) {
  const members = parseTree(text)?.members;
  if (!VALUE_FIELDS.some((name) => members?.has(name))) throw new Error("is not an exported message");

  const { schemaVersion = null, schemaHistory, truncated, encode, topic, schema } = JSON.parse(text);
  if (truncated) throw new Error("has a truncated value. Download the messages to get complete values");
  if (schemaHistory && !Array.isArray(schemaHistory.versions))
    throw new Error("has an invalid schemaHistory");
  // The output of `consume` and the exports of version 0.2 state their schemas in these ways.
  if (schemaVersion !== null && (topic || schema))
    throw new Error("has a schema that only 'scalable-topics messages import' can copy");

  // Parsing and writing the members again would round long numbers.
  const content = [...VALUE_FIELDS, ...LABEL_FIELDS]
    .filter((name) => members.has(name))
    .map((name) => `"${name}":${members.get(name).source}`)
    .join(",");

  // An exported value that looks like text can be Avro.
  const value = members.get("value")?.source;
  const isStructured = value !== undefined && !/^["n]/.test(value);
  const isPlainText = value !== undefined && schemaVersion === null;
  const needsEncoding = encode ?? (isStructured || isPlainText);
  return { content, schemaVersion, needsEncoding, history: schemaHistory ?? history };
}
