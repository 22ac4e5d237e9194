/**
 * The Upload file dialog. The server reads the file, once for each preview and once to store it.
 *
 * @typedef {object} Values
 * @property {File} file
 * @property {string} format
 * @property {string} [delimiter]
 * @property {string} encoding
 * @property {string} [keyField]
 * @property {number} firstLine
 */

import { actionDialog, api, banner, format, h, openDialog, render, toast } from "../kit/index.js";
import { topic } from "../topic/store.js";
import { addProgress } from "./progress.js";
import { sendFile } from "./send_file.js";
import { DELIMITERS, FORMATS, uploadPreview } from "./upload_preview.js";
import { visible } from "./values.js";

/** The server's limit. A browser would send the whole file before it reads the refusal. */
const MAX_FILE_MIB = 256;
const ENCODINGS = ["utf-8", "utf-16", "cp1252", "cp1250", "cp1251", "shift_jis", "gb18030"];
const GROUP = "How to read it";

/** @type {Record<string, string>} */
const REMEDIES = {
  encoding: "Enter the file's encoding. Excel on Windows often uses cp1252.",
  delimiter: "Choose the delimiter.",
  format: "Choose the format.",
  keyField: "Choose another key.",
};

// `crypto.randomUUID` is unavailable over plain HTTP.
const newUploadId = () => crypto.getRandomValues(new Uint32Array(4)).join("-");

/** @param {Api.UploadPosition} position */
const describeSent = ({ stored, total }) =>
  `Sent ${format.number(stored)} of ${format.count(total, "message")}.`;

/** @param {() => void} onSent */
export function openUpload(onSent) {
  let uploadId = newUploadId();
  let running = new AbortController();
  /** @type {?Api.Upload} */
  let previewed = null;
  /** An upload that may have stored a part of its file. @type {?{id: string, digest: string}} */
  let unfinished = null;
  let needsConfirmation = false;

  const dialog = actionDialog({
    title: "Upload file",
    submitLabel: "Upload",
    permission: "produce",
    wide: true,
    description:
      "Each CSV row, JSON line or item of a JSON array becomes a message, and an export is copied. Nothing is stored until the whole file is checked.",
    fields: listFields(forgetKeyFields),
    request: (values) => buildRequest(uploadId, /** @type {Values} */ (values)),
    cli: (values) => /** @type {string[]} */ (cliArguments(/** @type {Values} */ (values))),
    preview: (values) => preview(/** @type {Values} */ (values)),
    confirmText: () => (needsConfirmation ? "again" : null),
    send: (values) => send(/** @type {Values} */ (values)),
    onSuccess(upload) {
      if (upload) toast(describeSent(upload));
      onSent();
    },
  });
  const form = /** @type {HTMLFormElement} */ (dialog.querySelector("form"));
  const keyField = /** @type {HTMLSelectElement} */ (form.elements.namedItem("keyField"));
  const showProgress = addProgress(dialog);
  dialog.addEventListener("close", cancel);

  function forgetKeyFields() {
    keyField.value = "";
    offerKeyFields([]);
  }

  /** @param {string[]} names */
  function offerKeyFields(names) {
    const chosen = keyField.value;
    const options = [...new Set(["", ...names, chosen])].map((name) =>
      h("option", { key: name, value: name, translate: name && "no" }, visible(name) || "No key"),
    );
    render(keyField, options);
    keyField.value = chosen;
  }

  /** Send the file, in place of any request that is running. @param {Values} values @param {object} query */
  async function transfer(values, query) {
    running.abort();
    running = new AbortController();
    const { signal } = running;

    try {
      return await sendFile(buildRequest(uploadId, values, query), {
        signal,
        onProgress: (progress) => showProgress(describeProgress(progress), progress.ratio),
      });
    } finally {
      if (signal === running.signal) showProgress(null);
    }
  }

  /** @param {Values} values */
  async function preview(values) {
    if (!dialog.open) return null;

    const upload = await transfer(values, { preview: true }).catch((error) => {
      throw inFormWords(error);
    });
    const earlier = unfinished && unfinished.digest !== upload.digest ? await stop(unfinished.id) : null;

    previewed = upload;
    offerKeyFields(upload.keyFields);
    // Only the same file, read in the same way, can continue where it has stopped.
    const overlap = earlier?.stored && values.firstLine < earlier.nextLine ? earlier : null;
    needsConfirmation = overlap !== null;
    return [overlap && overlapWarning(overlap), uploadPreview(upload)];
  }

  /** Return null if the user has cancelled. @param {Values} values */
  async function send(values) {
    const { digest } = /** @type {Api.Upload} */ (previewed);
    if (unfinished && unfinished.digest !== digest) uploadId = newUploadId();
    unfinished = { id: uploadId, digest };

    const fields = /** @type {HTMLElement} */ (form.querySelector(":scope > .contents"));
    /** @param {Event} event */
    const confirmLeaving = (event) => event.preventDefault();
    addEventListener("beforeunload", confirmLeaving);
    fields.inert = true;

    try {
      const upload = await transfer(values, { digest });
      unfinished = null;
      return upload;
    } catch (/** @type {any} */ error) {
      if (!dialog.open) return null;
      return await recover(error);
    } finally {
      fields.inert = false;
      removeEventListener("beforeunload", confirmLeaving);
    }
  }

  /** Find out how far a failed request has got. Throws ApiError unless it has finished. @param {api.ApiError} error */
  async function recover(error) {
    if (error.code === "upload_changed") {
      keyField.dispatchEvent(new Event("input", { bubbles: true }));
      toast(`${error.reason} Nothing was sent. Check the new preview.`, "danger");
      throw new api.ApiError(error.status, { reason: error.reason });
    }
    if (error.code === "file_invalid") throw inFormWords(error);

    const position = await stop(uploadId).catch(() => null);
    if (position?.stored && position.stored === position.total) {
      unfinished = null;
      return position;
    }
    if (position?.stored) onSent();

    const known = position?.stored ? describeSent(position) : "Nothing was sent.";
    const sent = position ? known : "It is not known how many messages were sent.";
    throw new api.ApiError(error.status, {
      reason: error.reason,
      hint: `${sent} Select Upload to continue without duplicates.`,
    });
  }

  async function cancel() {
    running.abort();
    if (!unfinished) return;

    const position = await stop(unfinished.id).catch(() => null);
    if (position?.stored === 0) return;

    openDialog({ title: "Upload cancelled", content: h("p", {}, describeRest(position)) });
    onSent();
  }
}

/** @param {() => void} onNewFile @returns {import("../kit/fields.js").Field[]} */
function listFields(onNewFile) {
  /** @param {string[]} formats @returns {(values: {format?: string}) => boolean} */
  const isRead = (formats) => (values) => ["", ...formats].includes(values.format ?? "");

  return [
    {
      name: "file",
      label: "File",
      type: "file",
      required: true,
      help: `At most ${MAX_FILE_MIB} MiB. It can be compressed with gzip.`,
      errorCodes: ["file_too_large", "unreadable_file"],
      oninput: onNewFile,
      parse(file) {
        if (file.size <= MAX_FILE_MIB * 2 ** 20) return file;
        throw new Error(`The file is larger than ${MAX_FILE_MIB} MiB. Split it, or send it with the CLI.`);
      },
    },
    {
      name: "format",
      label: "Format",
      type: "select",
      group: GROUP,
      options: { "": "Automatic", ...FORMATS },
    },
    {
      name: "delimiter",
      label: "Delimiter",
      type: "select",
      group: GROUP,
      options: { "": "Automatic", ...DELIMITERS },
      when: isRead(["csv"]),
    },
    { name: "encoding", label: "Encoding", group: GROUP, placeholder: "utf-8", suggestions: ENCODINGS },
    {
      name: "keyField",
      label: "Key column",
      type: "select",
      group: GROUP,
      options: { "": "No key" },
      title: "Messages with the same key are delivered in order.",
      when: isRead(["csv", "json", "jsonl"]),
    },
    {
      name: "firstLine",
      label: "Start at line",
      type: "number",
      group: GROUP,
      min: 1,
      value: 1,
      required: true,
      title: "Skips the lines that an earlier upload stored. In a JSON array, count the items.",
    },
  ];
}

/** @param {string} uploadId @param {Values} values @param {object} [query] @returns {Api.Request} */
function buildRequest(uploadId, { file, firstLine, ...options }, query) {
  const chosen = Object.fromEntries(Object.entries(options).filter(([, value]) => value));
  return {
    method: "PUT",
    path: topic.path("uploads", uploadId),
    query: { fileName: file.name, ...chosen, ...(firstLine > 1 && { firstLine }), ...query },
    file,
  };
}

/** @param {Values} values */
function cliArguments({ file, format: fileFormat, delimiter, encoding, keyField, firstLine }) {
  if (firstLine > 1) return null; // The command would send the earlier lines again.

  const options = {
    "--format": fileFormat,
    "--delimiter": delimiter,
    "--encoding": encoding,
    "--key-field": keyField,
  };
  const chosen = Object.entries(options).flatMap(([name, value]) => (value ? [name, value] : []));
  return ["produce", topic.name, "--file", file.name, ...chosen];
}

/** Make sure that an upload stores no more. @param {string} uploadId @returns {Promise<Api.UploadPosition>} */
const stop = (uploadId) => api.send({ method: "POST", path: topic.path("uploads", uploadId, "stop") });

/** @param {import("./send_file.js").Progress} progress */
function describeProgress({ phase, messages, ratio }) {
  if (phase === "sending") return `Transferred ${format.percent(ratio)} of the file…`;
  return `${phase === "checking" ? "Checked" : "Sent"} ${format.count(messages, "message")}…`;
}

/** @param {?Api.UploadPosition} position */
function describeRest(position) {
  if (!position)
    return "The server did not say how many messages were sent. Look at the topic's newest ones.";
  if (position.stored === position.total) return `It had already finished. ${describeSent(position)}`;
  return `${describeSent(position)} To send the rest, start at line ${position.nextLine}.`;
}

/** @param {Api.UploadPosition} earlier */
const overlapWarning = (earlier) =>
  banner({
    tone: "warning",
    title: "This may repeat messages of the interrupted upload",
    text: describeRest(earlier),
  });

/** Put a file's problem beside the field that can solve it, or else beside the file. @param {api.ApiError} error */
function inFormWords(error) {
  if (error.code !== "file_invalid") return error;

  const { parameter, suggestion } = error.fields;
  const choice =
    FORMATS[/** @type {Api.Upload["format"]} */ (suggestion)] ?? DELIMITERS[suggestion] ?? suggestion;
  const hint = suggestion ? `Try “${choice}”.` : (REMEDIES[parameter] ?? "");
  const code = parameter ? error.code : "unreadable_file";
  return new api.ApiError(400, { code, reason: error.reason, hint, fields: { parameter } });
}
