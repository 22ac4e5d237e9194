/** The Download dialog, which saves the messages that match the filters as JSON Lines or CSV. */

import { actionDialog, api, csvHead, csvLine, download, format, toast } from "../kit/index.js";
import { topic } from "../topic/store.js";
import { columnName, isProperty, readCell } from "./columns.js";
import { isMasked, toMaskedMessage } from "./masked.js";
import { addProgress } from "./progress.js";
import { read, WHOLE_VALUE_BYTES } from "./reader.js";
import { messageId } from "./values.js";

const CSV_COLUMNS = ["segmentId", "offset", "storedAt", "key", "value", "encoding", "properties"];
const DEFAULT_MESSAGES = 10_000;
const MAX_MESSAGES = 1_000_000;
const MAX_NAMED_MESSAGES = 10;
const PAGE_SIZE = 200;
// The file stays in the browser's memory until it is saved.
const MAX_CHARACTERS = 200e6;
const CSV_VALUE_FIELDS = { decoded: "decoded", text: "value", base64: "valueBase64" };

const FORMATS = {
  jsonl: { type: "application/jsonl", head: () => "", line: (message) => `${JSON.stringify(message)}\n` },
  csv: {
    type: "text/csv",
    head: (columns) => csvHead([...CSV_COLUMNS, ...columns.map(csvHeading)]),
    line: messageLine,
  },
};

const MASKED_FORMATS = {
  jsonl: { ...FORMATS.jsonl, line: (message) => FORMATS.jsonl.line(toMaskedMessage(message)) },
  csv: {
    ...FORMATS.csv,
    head: (columns) => csvHead(["id", "storedAt", "key", "value", "properties", ...columns.map(csvHeading)]),
    line: maskedLine,
  },
};

// The prefix keeps a field that is named "key" apart from the message's key.
const csvHeading = (column) => `${isProperty(column) ? "properties" : "value"}.${columnName(column)}`;

/** @param {import("./columns.js").Cell} cell */
function csvValue({ text, problem, isHidden }) {
  if (isHidden) return "(hidden)";
  return problem ? "(unknown)" : text;
}

/** @param {import("./masked.js").Listed} message @param {string[]} columns */
function maskedLine(message, columns) {
  const { maskedId, storedAtMs, key = "(hidden)", value, properties } = message;
  const cells = [maskedId, new Date(storedAtMs).toISOString(), key, value, JSON.stringify(properties)];
  return csvLine([...cells, ...columns.map((column) => csvValue(readCell(message, column)))]);
}

/** @param {Api.BrowsedMessage} message @param {string[]} columns */
function messageLine(message, columns) {
  const [encoding, field] = Object.entries(CSV_VALUE_FIELDS).find(
    ([, name]) => typeof message[name] === "string",
  ) ?? ["null"];
  const { segmentId, offset, pulsarId, storedAtMs, key, properties } = message;
  const storedAt = new Date(storedAtMs).toISOString();
  const cells = [
    segmentId,
    pulsarId ?? offset,
    storedAt,
    key,
    message[field],
    encoding,
    JSON.stringify(properties),
  ];
  return csvLine([...cells, ...columns.map((column) => csvValue(readCell(message, column)))]);
}

/** Versions are numbered per topic, so an import needs their definitions in the first line. */
async function withSchemaHistory(line) {
  const history = await api.get(api.path("schemas", topic.name, "history"));
  return history.versions.length > 0 ? `{"schemaHistory":${JSON.stringify(history)},${line.slice(1)}` : line;
}

function undecodedError(ids) {
  const named = ids.slice(0, MAX_NAMED_MESSAGES).join(", ") + (ids.length > MAX_NAMED_MESSAGES ? ", …" : "");
  return new api.ApiError(400, {
    reason: `Could not decode ${format.count(ids.length, "message")}: ${named}.`,
    hint: "The saved file has their values as they are stored. Open one of them to see the reason.",
  });
}

/** `cliFilters` has the arguments of the CLI that equal `filters`. CSV gets `columns` too. */
export function openDownload(filters, cliFilters, columns) {
  const masked = isMasked();
  const formats = masked ? MASKED_FORMATS : FORMATS;
  const query = { ...filters, order: "newest", ...(!masked && { maxValueBytes: WHOLE_VALUE_BYTES }) };
  const dialog = actionDialog({
    title: "Download messages",
    submitLabel: "Download",
    description: `Save the newest messages that match the filters, ${masked ? "with their visible fields" : "in order and with their complete values"}.`,
    fields: [
      {
        name: "type",
        label: "Format",
        type: "select",
        options: { jsonl: "JSON Lines", csv: "CSV" },
        value: columns.length > 0 ? "csv" : "jsonl",
        help: [
          !masked && "Only JSON Lines can be uploaded again. ",
          "CSV is for a spreadsheet.",
          columns.length > 0 && " It also has the list's columns, which the CLI does not add.",
        ],
      },
      {
        name: "limit",
        label: "Maximum messages",
        type: "number",
        required: true,
        min: 1,
        max: MAX_MESSAGES,
        value: DEFAULT_MESSAGES,
        help: "The CLI has no limit.",
      },
    ],
    request: () => ({ path: topic.path(masked ? "maskedMessages" : "messages"), query }),
    cli: ({ type }) => ["messages", "export", topic.name, ...cliFilters, "--format", type],
    send,
  });
  const showProgress = addProgress(dialog);

  async function send({ type, limit }) {
    const lines = [];
    const undecoded = [];
    let [scanned, characters, copies, mayLackSome] = [0, 0, 0, false];
    /** @type {Api.MessagePage} */
    let page;
    do {
      page = await read({ ...query, cursor: page?.cursor, count: Math.min(PAGE_SIZE, limit - lines.length) });
      // An import would repeat a copy for all subscriptions.
      const messages = page.messages.filter((message) => !message.redrivenFor);
      copies += page.messages.length - messages.length;
      for (const line of messages.map((message) => formats[type].line(message, columns))) {
        lines.push(line);
        characters += line.length;
      }
      undecoded.push(...messages.filter((each) => each.decodingProblem || each.encrypted).map(messageId));
      scanned += page.scanned;
      mayLackSome ||= page.skipped || page.undecoded > 0;
      const scannedRatio = page.remainingExact === false ? 0 : scanned / (scanned + page.remaining);
      const ratio = Math.max(lines.length / limit, scannedRatio || 0);
      showProgress(`Found ${format.count(lines.length, "message")} so far.`, ratio);
      if (!dialog.open) return;
    } while (page.hasMore && lines.length < limit && characters < MAX_CHARACTERS);
    if (type === "jsonl" && !masked && lines.length > 0) lines.push(await withSchemaHistory(lines.pop()));
    download(
      `${topic.shortName}.${type}`,
      new Blob([formats[type].head(columns), ...lines.reverse()]),
      formats[type].type,
    );
    const notes = [
      `Saved ${format.count(lines.length, "message")}.`,
      page.hasMore && "The download reached its limit before the oldest message.",
      copies > 0 && `Left out ${format.count(copies, "message")} redriven for one subscription.`,
      mayLackSome && "Some messages could not be read, and may be missing.",
    ].filter(Boolean);
    toast(notes.join(" "), notes.length > 1 || undecoded.length > 0 ? "warning" : "success");
    if (type === "csv" && undecoded.length > 0) throw undecodedError(undecoded.reverse());
  }
}
