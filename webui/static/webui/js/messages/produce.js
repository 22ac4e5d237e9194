/** The dialogs that produce a new message, or an edited copy of a stored one. */

import { actionDialog, api, banner, h, parsePairs, toast } from "../kit/index.js";
import { topic } from "../topic/store.js";
import { indentJson, requireJson } from "./json_text.js";
import { findOrigin, originFields, selectedRequest } from "./redrive.js";
import { editable, isBinary, valueBytes } from "./values.js";

const MIN_ROWS = 6;
const MAX_ROWS = 14;

/** @returns {Api.Request} */
const publishRequest = (body) => ({ method: "POST", path: topic.path("messages"), body });

/** @param {Api.Published} published */
function reportStored({ messageIds: [{ segmentId, offset, pulsarId }] }) {
  toast(`Stored in segment ${segmentId} ${pulsarId ? `as ${pulsarId}` : `at offset ${offset}`}.`);
}

/** @param {{key?: string, type?: string, value?: string}} [message] */
const contentFields = ({ key, type, value } = {}) => [
  {
    name: "key",
    label: "Key",
    value: key,
    keepsSpaces: true,
    help: "Optional. Messages with the same key are delivered in order.",
    parse: (text) => text || null,
  },
  {
    name: "type",
    label: "Value type",
    type: "select",
    value: type,
    options: { text: "Text", json: "JSON", binary: "Binary (Base64)", null: "Null" },
  },
  valueField(editable(value ?? "")),
];

/** @param {ReturnType<typeof editable>} value */
const valueField = ({ text, symbol, restore }) => ({
  name: "value",
  label: "Value",
  type: "textarea",
  rows: Math.min(Math.max(MIN_ROWS, text.split("\n").length), MAX_ROWS),
  value: text,
  errorCodes: ["message_too_large", "value_unencodable"],
  help: [
    symbol && `${symbol} stands for a carriage return. `,
    "If the topic has a schema, it encodes text and JSON. Binary values are stored as they are.",
  ],
  when: (values) => values.type !== "null",
  parse: (edited, values) => parseValue(restore(edited), values),
});

/** Return the form's first value and a note about it. Both are missing if the topic has no schema. */
async function loadExample() {
  try {
    const { version, type, format, value, problem } = await api.get(
      api.path("schemas", topic.name, "exampleValue"),
    );
    const schema = `the ${type} schema, version ${version}`;
    const note =
      value === null
        ? banner({ tone: "warning", text: `There is no example of ${schema}: ${problem}.` })
        : h("p", {}, `The value is an example of ${schema}.`);
    return { content: { type: format, value }, note, hasSchema: true };
  } catch (error) {
    if (!(error instanceof api.ApiError)) throw error;
    if (error.code === "schema_not_found") return {};
    return { note: banner({ tone: "warning", title: "Could not load an example", text: error.message }) };
  }
}

export async function openProduce(onSent) {
  const { content, note, hasSchema } = await loadExample();
  // The user may have clicked again, or opened something else, while the example was loading.
  if (document.querySelector("dialog[open]")) return;

  actionDialog({
    title: "Produce message",
    submitLabel: "Send",
    permission: "produce",
    description: [h("p", {}, "Every subscription of this topic receives the message."), note],
    fields: [
      ...contentFields(content),
      {
        name: "schemaVersion",
        label: "Schema version",
        type: "number",
        min: 0,
        help: "The version that encoded these bytes. Optional if the topic's versions decode them alike.",
        errorCodes: ["schema_version_required", "schema_not_found"],
        when: (values) => Boolean(hasSchema) && values.type === "binary",
      },
      {
        name: "properties",
        label: "Properties",
        type: "textarea",
        rows: 2,
        help: "Optional. Enter one key=value pair per line.",
        parse: parsePairs,
      },
    ],
    request: (values) => publishRequest(toMessage(values)),
    cli,
    onSuccess(response) {
      reportStored(response);
      onSent();
    },
  });
}

/**
 * Edit a message that has its complete value. The copy of a dead letter is redriven in its place.
 * @param {Api.BrowsedMessage} message @param {Function} onSent
 */
export function openResend(message, onSent) {
  const origin = findOrigin([message]);
  const isDecoded = typeof message.decoded === "string" && message.decoded !== message.value;
  const isBytes = isBinary(message) && !isDecoded;
  const value = isDecoded ? message.decoded : (message.valueBase64 ?? message.value);
  const isJson = !isBytes && /^\s*[[{]/.test(value) && indentJson(value) !== null;
  const type = value === null ? "null" : isBytes ? "binary" : isJson ? "json" : "text";

  /** Send only what has changed. The key's field drops line breaks, and cannot tell an empty key from none. */
  /** @returns {Api.Request} */
  function request(values) {
    const { key, properties, ...content } = toMessage(values);
    const keepsKey = (key ?? "") === (message.key ?? "").replace(/[\r\n]/g, "");
    const keepsValue = values.type === type && (values.value ?? null) === value;
    const edited = { ...(!keepsKey && { key }), ...(!keepsValue && content), properties };
    const body = { segmentId: message.segmentId, offset: message.offset, edited };
    return origin ? selectedRequest(values, [body]) : { method: "POST", path: topic.path("resend"), body };
  }

  const dialog = actionDialog({
    title: "Resend an edited copy",
    submitLabel: "Resend",
    permission: origin ? "consume" : "produce",
    description: origin
      ? "The copy is redriven in place of this dead letter, without the properties that describe its failure."
      : "Every subscription of this topic receives the copy. The original stays as it is.",
    fields: [
      ...(origin ? originFields(origin) : []),
      ...contentFields({ key: message.key, type, value }),
      {
        name: "properties",
        label: "Properties",
        type: "textarea",
        value: JSON.stringify(message.properties, null, 2),
        help: "A JSON object of strings.",
        parse: (text) => JSON.parse(requireJson(text || "{}")),
      },
    ],
    request,
    async send(values) {
      /** @type {any} */
      const response = await api.send(request(values));
      if (!origin || response.redriven) return response;
      // As an error, this keeps the dialog open, and with it the user's edit.
      const reason =
        "Nothing was sent, because this dead letter has been redriven or discarded in the meantime.";
      throw new api.ApiError(409, { reason });
    },
    onSuccess(response) {
      if (origin) toast("Redrove the edited copy.");
      else reportStored(response);
      onSent();
    },
  });
  if (isDecoded) offerBytes(dialog, value, message);
}

/**
 * Show the stored bytes in place of the decoded value while the type is Binary. Each keeps its own edits.
 * @param {HTMLDialogElement} dialog @param {string} decoded @param {Api.BrowsedMessage} message
 */
function offerBytes(dialog, decoded, message) {
  const type = /** @type {HTMLSelectElement} */ (dialog.querySelector("[name=type]"));
  const value = /** @type {HTMLTextAreaElement} */ (dialog.querySelector("[name=value]"));
  const characters = Array.from(valueBytes(message), (byte) => String.fromCharCode(byte));
  const drafts = { binary: btoa(characters.join("")), decoded };
  let shown = "decoded";

  type.addEventListener("input", () => {
    drafts[shown] = value.value;
    shown = type.value === "binary" ? "binary" : "decoded";
    value.value = drafts[shown];
  });
}

const toMessage = ({ key, type, value = null, properties, schemaVersion }) => ({
  key,
  ...(type === "binary"
    ? { valueBase64: value, schemaVersion: schemaVersion ?? undefined }
    : { value, encode: true }),
  properties,
});

function parseValue(text, { type }) {
  if (type !== "binary") return type === "json" ? requireJson(text) : text;
  try {
    return btoa(atob(text));
  } catch {
    throw new Error("Expected Base64, such as /wA=.");
  }
}

function cli(values) {
  const { key, type, value, properties } = values;
  // An argument can hold only text.
  if (type === "binary" || type === "null")
    return ["messages", "import", topic.name, { stdin: JSON.stringify(toMessage(values)) }];
  return [
    "produce",
    topic.name,
    "--message",
    value,
    ...(key ? ["--key", key] : []),
    ...Object.entries(properties).flatMap((pair) => ["--property", pair.join("=")]),
  ];
}
