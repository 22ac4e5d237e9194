/** The Produce message dialog. */

import { actionDialog, parsePairs, toast } from "../kit/index.js";
import { topic } from "../topic/store.js";
import { requireJson } from "./json_text.js";

export function openProduce(onSent) {
  actionDialog({
    title: "Produce message",
    submitLabel: "Send",
    permission: "produce",
    description: "Every subscription of this topic receives the message.",
    fields: [
      {
        name: "key",
        label: "Key",
        help: "Optional. Messages with the same key are delivered in order.",
        parse: (key) => key || null,
      },
      {
        name: "type",
        label: "Value type",
        type: "select",
        options: { text: "Text", json: "JSON", binary: "Binary (Base64)", null: "Null" },
      },
      {
        name: "value",
        label: "Value",
        type: "textarea",
        rows: 6,
        errorCodes: ["message_too_large"],
        when: ({ type }) => type !== "null",
        parse: parseValue,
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
    request: (values) => ({ method: "POST", path: topic.path("messages"), body: toMessage(values) }),
    cli,
    onSuccess({ messageIds: [{ segmentId, offset }] }) {
      toast(`Stored in segment ${segmentId} at offset ${offset}.`);
      onSent();
    },
  });
}

const toMessage = ({ key, type, value = null, properties }) => ({
  key,
  [type === "binary" ? "valueBase64" : "value"]: value,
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
