/**
 * The Upload file dialog. The server reads the file, once for each preview and once to store it.
 * A preview also tells whether the user has sent this file before, and how much of it.
 *
 * @typedef {object} Values
 * @property {File} file
 * @property {string} format
 * @property {string} [delimiter]
 * @property {string} encoding
 * @property {string} [decimalMark]
 * @property {string} [columns]
 * @property {boolean} [header]
 * @property {string} [keyField]
 * @property {number} firstLine
 */

import { actionDialog, api, banner, button, format, h, openDialog, render, toast } from "../kit/index.js";
import { topic } from "../topic/store.js";
import { addProgress } from "./progress.js";
import { sendFile } from "./send_file.js";
import { describeSent, loadUnfinished, selectShown, unfinishedBanner } from "./unfinished_uploads.js";
import { DECIMAL_MARKS, DELIMITERS, FORMATS, uploadPreview } from "./upload_preview.js";
import { visible } from "./values.js";

/** The server's limit. A browser would send the whole file before it reads the refusal. */
const MAX_FILE_MIB = 256;
const ENCODINGS = ["utf-8", "utf-16", "cp1252", "cp1250", "cp1251", "shift_jis", "gb18030"];
const GROUP = "How to read it";
const DIGEST_CHARACTERS = 32;

/** The options, each of which belongs to one file. */
const DEFAULTS = {
  format: "",
  delimiter: "",
  encoding: "",
  decimalMark: "",
  columns: "",
  header: false,
  keyField: "",
  firstLine: 1,
};

/** @type {Record<string, string>} */
const REMEDIES = {
  encoding: "Enter the file's encoding. Excel on Windows often uses cp1252.",
  delimiter: "Choose the delimiter.",
  decimalMark: "Choose the decimal mark.",
  columns: "Enter the column names. If the first row is a header, select “First row is a header”.",
  header: "Select this if it is one.",
  format: "Choose the format.",
  keyField: "Choose another key.",
};

/** @type {Record<string, Record<string, string>>} */
const CHOICES = { format: FORMATS, delimiter: DELIMITERS, decimalMark: DECIMAL_MARKS };

/** @param {Api.UploadPosition} position */
const isFinished = ({ stored, total }) => stored === total;

/** Tabs that have the same preview get the same id, so they store the file only once. @param {Api.Upload} upload */
const chooseId = ({ digest, earlier }) =>
  earlier?.continuable
    ? earlier.uploadId
    : `${digest.slice(0, DIGEST_CHARACTERS)}-${earlier?.startedAtMs ?? 0}`;

/** @param {() => void} onSent @param {File} [cancelledFile] The file of an upload to continue. */
export function openUpload(onSent, cancelledFile) {
  let running = new AbortController();
  /** @type {?Api.Upload} */
  let previewed = null;
  /** The id of an upload of this dialog that may have stored a part of its file. @type {?string} */
  let unfinishedId = null;
  /** The upload whose options the form has had. @type {?{uploadId: string, fileName: string}} */
  let resumed = null;
  /** @type {Api.StoredUpload[]} */
  let interrupted = [];
  /** @type {?File} */
  let chosenFile = null;
  let needsConfirmation = false;
  const reminders = h("div", { class: "notice stack" });

  const dialog = actionDialog({
    title: "Upload file",
    submitLabel: "Upload",
    permission: "produce",
    wide: true,
    description:
      "Each CSV row, JSON line or item of a JSON array becomes a message, and an export is copied. Nothing is stored until the whole file is checked.",
    fields: listFields(takeFile),
    request: (values) =>
      buildRequest(previewed ? chooseId(previewed) : "UPLOAD_ID", /** @type {Values} */ (values), nameFile()),
    // The command would send the stored messages again.
    cli: (values) =>
      /** @type {string[]} */ (
        previewed?.earlier?.continuable ? null : cliArguments(/** @type {Values} */ (values))
      ),
    preview: (values) => preview(/** @type {Values} */ (values)),
    confirmText: () => (needsConfirmation ? "again" : null),
    send: (values) => send(/** @type {Values} */ (values)),
    onSuccess(upload) {
      if (upload) toast(describeResult(upload));
      onSent();
    },
  });
  const form = /** @type {HTMLFormElement} */ (dialog.querySelector("form"));
  const fields = /** @type {HTMLElement} */ (form.querySelector(":scope > .contents"));
  /** @param {string} name */
  const getControl = (name) => /** @type {HTMLInputElement} */ (form.elements.namedItem(name));
  const keyField = getControl("keyField");
  const showProgress = addProgress(dialog);

  // A long preview must not push the confirmation, an error, the progress or the buttons out of view.
  const footer = form.querySelectorAll(":scope > :is(.preview + .contents, .notice, .form-buttons)");
  form.append(h("div", { class: "stack upload-footer" }, [...footer]));
  form.prepend(reminders);
  dialog.addEventListener("close", cancel);
  dialog.addEventListener("cancel", (/** @type {Event} */ event) => {
    if (fields.inert) event.preventDefault(); // A stray Escape must not stop the upload.
  });
  remind();

  async function remind() {
    interrupted = await loadUnfinished();
    if (chosenFile) return;

    if (cancelledFile) {
      const transferred = new DataTransfer();
      transferred.items.add(cancelledFile);
      getControl("file").files = transferred.files;
      getControl("file").dispatchEvent(new Event("input", { bubbles: true }));
    } else {
      render(
        reminders,
        selectShown(interrupted).map((upload) => unfinishedBanner(upload)),
      );
    }
  }

  /** Options that were set before the first file was chosen are meant for that file. */
  function takeFile() {
    if (chosenFile) setOptions(DEFAULTS);
    chosenFile = getControl("file").files?.[0] ?? null;
    previewed = null;
    unfinishedId = null;
    resumed = null;
    render(reminders);

    // Without its options, such as the encoding, the file's preview may fail before it finds the upload.
    const match = interrupted.find(
      ({ parameters, sizeBytes }) =>
        parameters.fileName === chosenFile?.name && sizeBytes === chosenFile.size,
    );
    if (match) resume(match);
  }

  /** @param {Api.StoredUpload} upload */
  function resume({ uploadId, parameters }) {
    resumed = { uploadId, fileName: parameters.fileName };
    setOptions(parameters);
  }

  /** @param {Record<string, any>} options */
  function setOptions(options) {
    offerKeyFields([], options.keyField);
    for (const name of Object.keys(DEFAULTS)) {
      const control = getControl(name);
      const value = options[name] ?? "";
      // A script may have uploaded with a delimiter that the list lacks.
      if (
        control instanceof HTMLSelectElement &&
        ![...control.options].some((option) => option.value === value)
      )
        control.append(h("option", { value }, visible(value)));

      if (control.type === "checkbox") control.checked = value;
      else control.value = value;
    }
  }

  /** @param {string[]} names @param {string} chosen */
  function offerKeyFields(names, chosen) {
    const options = [...new Set(["", ...names, chosen])].map((name) =>
      h("option", { key: name, value: name, translate: name && "no" }, visible(name) || "No key"),
    );
    render(keyField, options);
    keyField.value = chosen;
  }

  function previewAgain() {
    keyField.dispatchEvent(new Event("input", { bubbles: true }));
  }

  /** A file that was renamed continues under its first name. */
  function nameFile() {
    return resumed ? { fileName: resumed.fileName } : {};
  }

  /**
   * Send the file, in place of any request that is running.
   * @param {string} uploadId @param {Values} values @param {object} query
   */
  async function transfer(uploadId, values, query) {
    running.abort();
    running = new AbortController();
    const { signal } = running;

    try {
      return await sendFile(buildRequest(uploadId, values, { ...nameFile(), ...query }), {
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

    const upload = await transfer(resumed?.uploadId ?? "preview", values, { preview: true }).catch(
      (error) => {
        throw inFormWords(error);
      },
    );
    if (values.file !== getControl("file").files?.[0]) return null;

    const { earlier } = upload;
    if (earlier?.sameFile && !isFinished(earlier) && earlier.uploadId !== resumed?.uploadId) {
      resume(earlier);
      previewAgain();
      return null;
    }

    previewed = upload;
    offerKeyFields(upload.keyFields, keyField.value);
    needsConfirmation = Boolean(earlier && !earlier.continuable && values.firstLine < earlier.nextLine);
    const isRelevant = needsConfirmation || earlier?.continuable;
    return [earlier && isRelevant && earlierBanner(earlier), uploadPreview(upload)];
  }

  /** Return null if the user has cancelled. @param {Values} values */
  async function send(values) {
    const upload = /** @type {Api.Upload} */ (previewed);
    await stopReplaced(upload.earlier);
    if (!dialog.open) return null;

    const uploadId = chooseId(upload);
    unfinishedId = uploadId;
    resumed = { uploadId, fileName: resumed?.fileName ?? values.file.name };
    /** @param {Event} event */
    const confirmLeaving = (event) => event.preventDefault();
    addEventListener("beforeunload", confirmLeaving);
    fields.inert = true;

    try {
      const result = await transfer(uploadId, values, { digest: upload.digest });
      unfinishedId = null;
      return result;
    } catch (/** @type {any} */ error) {
      if (!dialog.open) return null;
      return await recover(uploadId, error);
    } finally {
      fields.inert = false;
      removeEventListener("beforeunload", confirmLeaving);
    }
  }

  /** An upload whose rest this one sends may still be running elsewhere. @param {?Api.EarlierUpload} earlier */
  async function stopReplaced(earlier) {
    if (!earlier || earlier.continuable || isFinished(earlier) || needsConfirmation) return;

    const position = await stop(earlier.uploadId);
    if (position.nextLine !== earlier.nextLine)
      throw refuseStale("The earlier upload has sent more since the preview.");
  }

  /** @param {string} reason */
  function refuseStale(reason) {
    previewAgain();
    toast(`${reason} Nothing was sent. Check the new preview.`, "danger");
    return new api.ApiError(409, { reason });
  }

  /**
   * Find out how far a failed request has got. Throws ApiError unless it has finished.
   * @param {string} uploadId @param {api.ApiError} error
   */
  async function recover(uploadId, error) {
    if (error.code === "upload_changed") {
      resumed = null;
      throw refuseStale(error.reason);
    }
    if (error.code === "file_invalid") throw inFormWords(error);

    // Another tab may have taken the upload over, and must not be stopped in turn.
    const isTakenOver = error.code === "upload_stopped";
    const position = isTakenOver ? null : await stop(uploadId).catch(() => null);
    if (position?.stored && isFinished(position)) {
      unfinishedId = null;
      return position;
    }
    if (position?.stored || isTakenOver) onSent();
    if (isTakenOver) unfinishedId = null;

    const known = position?.stored ? describeSent(position) : "Nothing was sent.";
    const sent = position ? known : "It is not known how many messages were sent.";
    throw new api.ApiError(error.status, {
      reason: error.reason,
      hint: `${sent} Select Upload to continue without duplicates.`,
    });
  }

  async function cancel() {
    running.abort();
    if (!unfinishedId) return;

    const position = await stop(unfinishedId).catch(() => null);
    if (position?.stored === 0) return;

    function reopen() {
      notice.close();
      openUpload(onSent, chosenFile ?? undefined);
    }
    const hasRest = !position || !isFinished(position);
    const content = h(
      "div",
      { class: "stack" },
      h("p", {}, describeCancelled(position)),
      hasRest && h("div", { class: "row form-buttons" }, button("Continue upload", { onclick: reopen })),
    );
    const notice = openDialog({ title: "Upload cancelled", content });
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
      name: "decimalMark",
      label: "Decimal mark",
      type: "select",
      group: GROUP,
      options: { "": "Automatic", ...DECIMAL_MARKS },
      title: "Applies to the columns that the topic's schema defines as numbers.",
      when: isRead(["csv"]),
    },
    {
      name: "columns",
      label: "Column names",
      group: GROUP,
      placeholder: "From the header",
      title: "For a table without a header. Separate the names by commas.",
      when: isRead(["csv"]),
    },
    {
      name: "header",
      label: "First row is a header",
      type: "checkbox",
      group: GROUP,
      title: "Select this if the header looks like data, or if the column names replace it.",
      when: isRead(["csv"]),
    },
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
function cliArguments({
  file,
  format: fileFormat,
  delimiter,
  encoding,
  decimalMark,
  columns,
  header,
  keyField,
  firstLine,
}) {
  if (firstLine > 1) return null; // The command would send the earlier lines again.

  const options = {
    "--format": fileFormat,
    "--delimiter": delimiter,
    "--encoding": encoding,
    "--decimal-mark": decimalMark,
    "--columns": columns,
    "--key-field": keyField,
  };
  const chosen = Object.entries(options).flatMap(([name, value]) => (value ? [name, value] : []));
  return ["produce", topic.name, "--file", file.name, ...chosen, ...(header ? ["--header"] : [])];
}

/** Make sure that an upload stores no more. @param {string} uploadId @returns {Promise<Api.UploadPosition>} */
const stop = (uploadId) => api.send({ method: "POST", path: topic.path("uploads", uploadId, "stop") });

/** @param {import("./send_file.js").Progress} progress */
function describeProgress({ phase, messages, ratio }) {
  if (phase === "sending") return `Transferred ${format.percent(ratio)} of the file…`;
  return `${phase === "checking" ? "Checked" : "Sent"} ${format.count(messages, "message")}…`;
}

/** @param {Api.UploadPosition & {alreadyStored?: number}} upload */
function describeResult(upload) {
  const earlierCount = upload.alreadyStored;
  const note = earlierCount ? ` This includes ${format.number(earlierCount)} that had been sent before.` : "";
  return describeSent(upload) + note;
}

/** @param {?Api.UploadPosition} position */
function describeCancelled(position) {
  if (position && isFinished(position)) return `It had already finished. ${describeSent(position)}`;

  const sent = position ? describeSent(position) : "The server did not say how many messages were sent.";
  return `${sent} To send the rest without duplicates, continue now, or choose the same file within seven days.`;
}

/** @param {Api.EarlierUpload} earlier */
function earlierBanner(earlier) {
  const sent = `It began on ${format.dateTime(earlier.startedAtMs)}. ${describeSent(earlier)}`;
  if (earlier.continuable) {
    const rest = format.number(earlier.total - earlier.stored);
    return banner({
      title: "This continues an interrupted upload",
      text: `${sent} Upload sends the other ${rest}.`,
    });
  }

  if (isFinished(earlier)) {
    const text = `${sent} Another upload stores them a second time.`;
    return banner({ tone: "warning", title: "You have already uploaded this file", text });
  }

  const cause = earlier.sameFile ? "Its options were different" : "Its file had this name, but other content";
  return banner({
    tone: "warning",
    title: "This may repeat messages of an interrupted upload",
    text: `${sent} ${cause}. To send only the rest, start at line ${earlier.nextLine}.`,
  });
}

/** Put a file's problem beside the field that can solve it, or else beside the file. @param {api.ApiError} error */
function inFormWords(error) {
  if (error.code !== "file_invalid") return error;

  const { parameter, suggestion } = error.fields;
  const choice = CHOICES[parameter]?.[suggestion] ?? suggestion;
  const hint = suggestion ? `Try “${choice}”.` : (REMEDIES[parameter] ?? "");
  const code = parameter ? error.code : "unreadable_file";
  return new api.ApiError(400, { code, reason: error.reason, hint, fields: { parameter } });
}
