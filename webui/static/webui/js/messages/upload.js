/** The Upload file dialog. */

import { actionDialog, api, h, openDialog, render, toast } from "../kit/index.js";
import { topic } from "../topic/store.js";
import { DELIMITERS, FileError, isExport, readKeyFields } from "./file_formats.js";
import { FileSender } from "./file_sender.js";
import { addProgress } from "./progress.js";
import { visible } from "./values.js";

const FORMATS = {
  csv: "CSV",
  semicolon: "CSV with semicolons",
  tsv: "Tab-separated",
  json: "JSON",
  jsonl: "JSON Lines",
};
const FORMATS_BY_SUFFIX = new Map([
  ["tsv", "tsv"],
  ["jsonl", "jsonl"],
  ["ndjson", "jsonl"],
  ["json", "json"],
]);

const produceArguments = ({ file, fileFormat, keyField }) => [
  "produce",
  topic.name,
  "--file",
  file.name,
  ...(keyField ? ["--key-field", keyField] : []),
  ...(fileFormat in DELIMITERS
    ? ["--format", "csv", "--delimiter", DELIMITERS[fileFormat]]
    : ["--format", fileFormat]),
];

export function openUpload(onSent) {
  let sender = null;
  let hasExport = false;
  const needsFormat = () => !hasExport;
  const dialog = actionDialog({
    title: "Upload file",
    submitLabel: "Upload",
    permission: "produce",
    description:
      "Each CSV row after the header becomes a JSON object. Each JSON line, or each item of a JSON array, is one value. The file's syntax is checked first. If the topic has a schema, it encodes the values. Messages that were downloaded as JSON Lines keep their keys, properties and schemas.",
    fields: [
      {
        name: "file",
        label: "File",
        type: "file",
        required: true,
        errorCodes: ["invalid_file"],
        onchange: detectFormat,
      },
      {
        name: "fileFormat",
        label: "Format",
        type: "select",
        options: FORMATS,
        onchange: offerKeyFields,
        when: needsFormat,
      },
      {
        name: "keyField",
        label: "Key column",
        type: "select",
        options: { "": "No key" },
        help: "Messages with the same key are delivered in order.",
        when: needsFormat,
      },
      {
        name: "firstLine",
        label: "Start at line",
        type: "number",
        min: 1,
        value: 1,
        required: true,
        help: "Skips the lines that an earlier upload stored. In a JSON array, count the items.",
      },
    ],
    request: ({ keyField }) => ({
      method: "POST",
      path: topic.path("messages"),
      body: [{ key: keyField || hasExport ? "KEY" : null, value: "RECORD", encode: !hasExport }],
    }),
    cli: (values) =>
      hasExport ? ["messages", "import", topic.name, "--file", values.file.name] : produceArguments(values),
    send,
    onSuccess(isComplete) {
      if (isComplete) toast(sender.summary);
      else if (sender.sent > 0) openDialog({ title: "Upload cancelled", content: h("p", {}, resumeHint()) });
      onSent();
    },
  });
  const controls = dialog.querySelector("form").elements;
  const onProgress = addProgress(dialog);
  const resumeHint = () => `${sender.summary} To send the rest, start at line ${sender.nextLine}.`;

  function detectFormat() {
    const suffix = controls.file.files[0]?.name.split(".").at(-1).toLowerCase();
    controls.fileFormat.value = FORMATS_BY_SUFFIX.get(suffix) ?? "csv";
    hasExport = false;
    offerKeyFields();
  }

  async function offerKeyFields() {
    const { file, fileFormat, keyField } = controls;
    // Submitting the form reports why the file cannot be read.
    hasExport = await isExport(file.files[0]).catch(() => false);
    const names = await readKeyFields(file.files[0], fileFormat.value).catch(() => []);
    render(
      keyField,
      ["", ...names].map((name) =>
        h("option", { key: name, value: name, translate: name && "no" }, visible(name) || "No key"),
      ),
    );
    keyField.dispatchEvent(new Event("input", { bubbles: true }));
  }

  async function send(values) {
    if (Object.keys(values).some((name) => values[name] !== sender?.options[name]))
      sender = new FileSender(values);
    const confirmLeaving = (event) => event.preventDefault();
    addEventListener("beforeunload", confirmLeaving);
    try {
      return await sender.send({ onProgress, isCancelled: () => !dialog.open });
    } catch (error) {
      if (error instanceof FileError) {
        throw new api.ApiError(400, {
          code: "invalid_file",
          reason: error.message,
          hint: sender.sent > 0 ? resumeHint() : "Nothing was sent.",
        });
      }
      const hint = `${sender.summary} Select Upload to continue from line ${sender.nextLine} without duplicates.`;
      throw error instanceof api.ApiError
        ? new api.ApiError(error.status, { reason: error.status ? error.message : error.reason, hint })
        : error;
    } finally {
      removeEventListener("beforeunload", confirmLeaving);
      onProgress(null);
    }
  }
}
