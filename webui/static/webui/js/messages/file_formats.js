/** Read CSV, JSON and JSON Lines files, with the rules of `scalable-topics produce` and `messages import`. */

import { isExportedMessage, isExportHeader, parseExportedMessage } from "./exports.js";
import { parseExact, splitArray } from "./json_text.js";

const MAX_RECORD_LENGTH = 16_000_000;
/** A line of an export has the value with JSON's escapes, and may have its decoded form too. */
const MAX_EXPORT_LINE_LENGTH = 64 * 1024 * 1024;
const CHUNK_BYTES = 256 * 1024;
const NEWLINE = 10;
const MAX_KEY_FIELDS = 200;
const MAX_KEY_DEPTH = 4;

export const DELIMITERS = { csv: ",", semicolon: ";", tsv: "\t" };

/** A problem with the file, which the user can fix. */
export class FileError extends Error {}

const DOCUMENT_TOO_LONG = "makes the JSON document too long. Convert the file to JSON Lines";

const CSV_EXPORT =
  "This is a CSV export, which lacks the stored bytes and the schemas. Download the messages as JSON Lines, and upload that file.";

const badLine = (line, problem, unit = "Line") => new FileError(`${unit} ${line} ${problem}.`);
const isObject = (value) => value !== null && typeof value === "object" && !Array.isArray(value);

/**
 * Yield `{line, unit, key, value}` for each record. In a JSON array, `line` counts the items.
 * `fileFormat` is "json", "jsonl" or a key of `DELIMITERS`. Throws FileError.
 * An export is recognized whatever the options say, and yields `{line, unit, exported}`.
 */
export async function* readMessages({ file, fileFormat, keyField }) {
  if (await isExport(file)) {
    yield* readExport(file);
    return;
  }

  for await (const { line, unit, fields, value } of readRecords(file, fileFormat)) {
    const key = keyField ? findKey(line, unit, fields, keyField) : null;
    yield { line, unit, key: fileFormat in DELIMITERS ? key || null : key, value };
  }
}

/** Return whether the file has exported messages. Throws FileError, also for an export as CSV. */
export async function isExport(file) {
  for await (const { text } of readLines(file, { maxLength: MAX_EXPORT_LINE_LENGTH })) {
    if (isExportHeader(text)) throw new FileError(CSV_EXPORT);
    if (text.trim()) return isExportedMessage(text);
  }
  return false;
}

async function* readExport(file) {
  let exported;
  for await (const { line, text } of readLines(file, { maxLength: MAX_EXPORT_LINE_LENGTH })) {
    if (!text.trim()) continue;
    try {
      exported = parseExportedMessage(text, exported?.history);
    } catch (error) {
      throw badLine(line, error.message);
    }
    yield { line, unit: "Line", exported };
  }
}

/** Return the fields of the first record that can be a key. Nested fields are joined with dots. */
export async function readKeyFields(file, fileFormat) {
  const paths = (value, path) => {
    if (!isObject(value)) return Array.isArray(value) ? [] : [path.join(".")];
    return path.length < MAX_KEY_DEPTH
      ? Object.entries(value).flatMap(([name, child]) => paths(child, [...path, name]))
      : [];
  };
  const { value: first } = await readRecords(file, fileFormat).next();
  return paths(first ? first.fields : undefined, [])
    .filter(Boolean)
    .slice(0, MAX_KEY_FIELDS);
}

function findKey(line, unit, fields, keyField) {
  const has = (value, name) => isObject(value) && Object.hasOwn(value, name);
  let key = fields;
  for (const name of has(fields, keyField) ? [keyField] : keyField.split(".")) {
    if (!has(key, name)) throw badLine(line, `has no field "${keyField}"`, unit);
    key = key[name];
  }
  if (key instanceof Object)
    throw badLine(line, `has an object or array in the key field "${keyField}"`, unit);
  return key === null ? null : String(key);
}

function readRecords(file, fileFormat) {
  if (fileFormat === "json") return readJson(file);
  return fileFormat === "jsonl" ? readJsonLines(file) : readCsv(file, DELIMITERS[fileFormat]);
}

/** Yield the items of an array, or the document. Many tools also write JSON Lines to a .json file. */
async function* readJson(file) {
  if (await isJsonLines(file)) {
    yield* readJsonLines(file);
    return;
  }

  let content = "";
  for await (const { line, text } of readLines(file, { lengthProblem: DOCUMENT_TOO_LONG })) {
    content += `${text}\n`;
    if (content.length > MAX_RECORD_LENGTH) throw badLine(line, DOCUMENT_TOO_LONG);
  }
  if (!content.trim()) return;

  let parsed;
  try {
    parsed = parseExact(content);
  } catch (error) {
    throw new FileError(`The file is not valid JSON: ${error.message}.`);
  }

  if (!Array.isArray(parsed)) {
    yield { line: 1, unit: "Line", fields: parsed, value: content.trim() };
    return;
  }
  let position = 0;
  for (const value of splitArray(content)) {
    yield { line: position + 1, unit: "Item", fields: parsed[position], value };
    position += 1;
  }
}

/** Return whether the first line is a complete document, and more text follows. */
async function isJsonLines(file) {
  let hasDocument = false;
  for await (const { text } of readLines(file, { lengthProblem: DOCUMENT_TOO_LONG })) {
    if (!text.trim()) continue;
    if (hasDocument) return true;
    try {
      JSON.parse(text);
    } catch {
      return false;
    }
    hasDocument = true;
  }
  return false;
}

async function* readJsonLines(file) {
  for await (const { line, text } of readLines(file)) {
    const value = text.trim();
    try {
      if (value) yield { line, unit: "Line", fields: parseExact(value), value };
    } catch (error) {
      throw badLine(line, `is not valid JSON: ${error.message.replace(/ \(line .*\)$/, "")}`);
    }
  }
}

async function* readCsv(file, delimiter) {
  let columns;
  for await (const { line, cells } of readRows(file, delimiter)) {
    if (!columns) {
      columns = cells;
      if (new Set(columns).size < columns.length) throw badLine(line, "repeats a column name");
      continue;
    }
    if (cells.length !== columns.length)
      throw badLine(line, `has ${cells.length} fields, but the header has ${columns.length}`);
    const fields = Object.fromEntries(columns.map((name, index) => [name, cells[index]]));
    yield { line, unit: "Line", fields, value: JSON.stringify(fields, columns) };
  }
}

/** Yield the cells of each RFC 4180 row, and the line on which it starts. */
async function* readRows(file, delimiter) {
  let row, length;
  let cell = "";
  let state = "start";
  for await (const { line, text } of readLines(file)) {
    const content = text.replace(/\r$/, "");
    if (state !== "quoted") {
      if (!content) continue;
      [row, length, cell, state] = [{ line, cells: [] }, 0, "", "start"];
    }
    for (const character of content) {
      if (state === "quoted") {
        if (character === '"') state = "closed";
        else cell += character;
      } else if (character === delimiter) {
        row.cells.push(cell);
        [cell, state] = ["", "start"];
      } else if (character === '"' && state !== "plain") {
        if (state === "closed") cell += character;
        state = "quoted";
      } else if (state === "closed") {
        throw badLine(row.line, "has text after a closing quote");
      } else {
        cell += character;
        state = "plain";
      }
    }
    length += text.length + 1;
    if (state !== "quoted") yield { line: row.line, cells: [...row.cells, cell] };
    else if (length > MAX_RECORD_LENGTH) break;
    else cell += `${text.slice(content.length)}\n`;
  }
  if (state === "quoted") throw badLine(row.line, "has a quote that is not closed");
}

async function* readLines(
  file,
  { maxLength = MAX_RECORD_LENGTH, lengthProblem = "is too long for a message" } = {},
) {
  const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
  let line = 1;
  let text = "";

  function append(bytes, { isPartial }) {
    try {
      text += decoder.decode(bytes, { stream: isPartial });
    } catch {
      throw badLine(line, "is not valid UTF-8");
    }
    if (line === 1) text = text.replace(/^\ufeff/, "");
    if (text.length > maxLength) throw badLine(line, lengthProblem);
  }

  for (let position = 0; position < file.size; position += CHUNK_BYTES) {
    let bytes = await readChunk(file, position);
    for (let end = bytes.indexOf(NEWLINE); end >= 0; end = bytes.indexOf(NEWLINE)) {
      append(bytes.subarray(0, end), { isPartial: false });
      yield { line, text };
      [line, text, bytes] = [line + 1, "", bytes.subarray(end + 1)];
    }
    append(bytes, { isPartial: position + CHUNK_BYTES < file.size });
  }
  yield { line, text };
}

async function readChunk(file, position) {
  try {
    return new Uint8Array(await file.slice(position, position + CHUNK_BYTES).arrayBuffer());
  } catch {
    throw new FileError("The file has changed or cannot be read. Choose it again.");
  }
}
