/**
 * Forms and dialogs that make a change through the REST API. `values` holds the parsed fields by name.
 *
 * @typedef {object} Action
 * @property {string} [submitLabel] Defaults to the title in a dialog.
 * @property {(values: any) => Api.Request} request Also shown as a curl command.
 * @property {(values: any) => (string|number)[]} [cli] The arguments of the equivalent CLI command.
 * @property {any} [description] Text or nodes above the fields.
 * @property {import("./fields.js").Field[]} [fields]
 * @property {import("./session.js").Permission} [permission] See `button`.
 * @property {?string} [scope]
 * @property {(values: any, reload: () => void) => Promise<any>} [preview] Returns nodes, or null if there
 *   is nothing to show. The form can be submitted once they are shown.
 * @property {boolean} [submitsEarly] Lets the user submit while the preview loads. The request then follows
 *   the preview, unless that needs a confirmation.
 * @property {string|((values: any) => ?string)} [confirmText] Text that the user must type to confirm.
 *   Implies `danger`. A function is called after each preview, and returns null if nothing needs confirming.
 * @property {() => boolean} [isRefused] Whether the last preview has shown that the request would fail.
 * @property {boolean} [danger]
 * @property {(values: any) => Promise<any>} [send] Replaces sending `request`, for actions with several
 *   requests.
 * @property {(values: any) => boolean} [isUnchanged] If true, nothing is sent, because the request could
 *   only undo someone else's change.
 * @property {any} [seen] The response or row that a dialog begins with, or a function that returns it. The
 *   server refuses the change if it would undo one since that was loaded. The default is the dialog's first
 *   preview, or else `seenUnlessPreviewed`, or else the page's latest response.
 * @property {any} [seenUnlessPreviewed]
 * @property {any} [buttons] Further buttons, before the submit button.
 * @property {string} [successMessage]
 * @property {(response: any, values: any) => void} [onSuccess] All polls reload afterwards.
 */

import * as api from "./api.js";
import { banner, button, codeSample, openDialog, toast } from "./components.js";
import { h, render } from "./dom.js";
import { explainError } from "./error_text.js";
import { createField } from "./fields.js";
import { FormState } from "./form_state.js";
import { live } from "./live.js";
import { sendOnce } from "./send_once.js";
import { canOverrule, Precondition } from "./snapshots.js";
import { debounce } from "./url.js";

export { explainError } from "./error_text.js";
export * from "./parsers.js";

/** A preview changes nothing, although it may be a POST. @param {api.ApiError} error */
export function asPreviewError(error) {
  const hint = "Nothing was changed. Check your connection, and try again.";
  return error.status === 0 ? new api.ApiError(0, { reason: error.reason, hint }) : error;
}

/** @param {Api.Request} request @param {api.ApiError} error */
export const wasDeleted = (request, error) => request.method === "DELETE" && error.status === 404;

/** The server would advise creating what the user wants to delete. @param {api.ApiError} error */
const asDeletedError = ({ reason }) =>
  new api.ApiError(404, { reason, hint: "Someone else may have deleted it already." });

/**
 * Open an action's form in a dialog that closes on success.
 * @param {Action & {title: string, wide?: boolean, cancelLabel?: string}} action
 */
export function actionDialog({ title, wide, cancelLabel = "Cancel", ...action }) {
  /** @type {Action} */
  const inDialog = {
    submitLabel: title,
    ...action,
    buttons: [button(cancelLabel, { onclick: () => dialog.close() }), action.buttons],
    onSuccess(response, values) {
      dialog.close();
      action.onSuccess?.(response, values);
    },
  };
  const content = actionForm(inDialog, new Precondition(action));
  const dialog = openDialog({ title, content, wide });
  return dialog;
}

/**
 * Return a form element. Mount it with `append` or `replaceChildren`.
 * @param {Action} action @param {Precondition} [precondition]
 */
export function actionForm(action, precondition) {
  const sendRequest = sendOnce(api.send);
  const { permission, scope, confirmText, send = (values) => sendRequest(action.request(values)) } = action;
  const fields = (action.fields ?? []).map(createField);
  const confirmation = h("div", { class: "contents" });
  const preview = h("div", { class: "preview", role: "status" });
  const problem = h("div", { class: "notice", role: "alert" });
  const commands = h("div", { class: "stack" });
  const submitButton = button(action.submitLabel, { type: "submit", variant: "primary", permission, scope });
  const form = h(
    "form",
    { class: "form", novalidate: true, onsubmit: submit },
    action.description && h("div", { class: "muted" }, action.description),
    h("div", { class: "contents", oninput: update }, layOut(fields)),
    preview,
    confirmation,
    problem,
    h("details", {}, h("summary", {}, action.cli ? "CLI and curl" : "curl"), commands),
    h("div", { class: "row form-buttons" }, action.buttons, submitButton),
  );
  const schedulePreview = debounce(loadPreview);
  const state = new FormState(action);
  let confirmations = [];

  /** The field starts empty, because what the user has typed confirmed an earlier preview. */
  function askToConfirm(text) {
    confirmations = text ? [confirmationField(text)] : [];
    confirmation.replaceChildren(...confirmations.map((field) => field.element));
    submitButton.classList.toggle("danger", Boolean(action.danger || text));
  }

  function updateButton() {
    submitButton.disabled = !state.canSubmit || Boolean(action.isRefused?.());
  }

  function clearErrors() {
    render(problem);
    for (const field of fields) field.setError("");
  }

  function showError(error) {
    if (!(error instanceof api.ApiError)) reportError(error);
    if (precondition && canOverrule(error)) return showConflict(error);

    const matching = fields.filter((field) => field.matches(error));
    for (const field of matching) field.setError(explainError(error, fields, field));
    if (matching.length === 0) render(problem, banner({ tone: "danger", text: explainError(error, fields) }));
  }

  /** Submitting again conflicts again, so that a second Enter cannot undo the colleague's change. */
  function showConflict(error) {
    function overrule() {
      precondition?.accept(error);
      clearErrors();
      if (typeof confirmText === "string") askToConfirm(confirmText);
      update();
      submitButton.focus();
    }

    const actions = button("Continue anyway…", { onclick: overrule });
    const title = `${error.fields.problem}.`;
    render(problem, banner({ tone: "warning", title, text: "Cancel to keep that change.", actions }));
  }

  function update() {
    const values = readValues(fields);
    state.edit({ needsPreview: Boolean(action.preview && values) });
    render(
      commands,
      values
        ? equivalents(action.request(values), action.cli?.(values))
        : "Complete the form to see the commands.",
    );
    if (!action.preview) return;
    updateButton();
    preview.classList.add("stale");
    if (typeof confirmText === "function") askToConfirm(null);
    if (!values || !preview.hasChildNodes()) render(preview, values && "Loading preview…");
    if (values) schedulePreview(state.latestEdit);
  }

  const lookUpFields = () => Promise.all(fields.map((field) => field.lookUp()));

  async function loadPreview(edit) {
    await lookUpFields();
    if (edit !== state.latestEdit) return;
    const values = readValues(fields, { showErrors: true });
    if (!values) {
      state.previewFailed();
      render(preview);
      return;
    }

    try {
      const load = async () => action.preview?.(values, update);
      const content = await (precondition?.preview(load) ?? load());
      if (edit !== state.latestEdit) return;
      clearErrors();
      preview.classList.remove("stale");
      preview.replaceChildren(...(content ? [h("div", { class: "stack" }, content)] : []));
      if (typeof confirmText === "function") askToConfirm(confirmText(values));
      // A preview may complete the request.
      render(commands, equivalents(action.request(values), action.cli?.(values)));

      const wasSubmitted = state.previewShown();
      updateButton();
      if (!wasSubmitted || !form.checkVisibility()) return;
      if (confirmations.length > 0) confirmation.querySelector("input").focus();
      else form.requestSubmit();
    } catch (error) {
      if (edit !== state.latestEdit) return;
      state.previewFailed();
      clearErrors();
      showError(asPreviewError(error));
      render(preview, error.isTransient && button("Retry preview", { onclick: update }));
    }
  }

  async function submit(event) {
    event.preventDefault();
    if (submitButton.disabled || submitButton.ariaDisabled) return;

    const step = state.submit();
    if (step === "reload") {
      clearErrors(); // They say that nothing was changed, but this attempt may succeed.
      render(preview, "Loading preview…");
      loadPreview(state.latestEdit);
    }
    if (step !== "send") return;

    clearErrors();
    state.isSending = true;
    updateButton();
    try {
      const values = await readConfirmedValues();
      if (values) await apply(values);
    } finally {
      state.isSending = false;
      updateButton();
    }
    (form.querySelector("[aria-invalid=true], .question input:not(:checked)") ?? submitButton).focus();
  }

  /** Return null if a value is invalid or unconfirmed, or the user has edited the form meanwhile. */
  async function readConfirmedValues() {
    const edit = state.latestEdit;
    // A form with a preview must send the names that the preview has shown.
    const isPreviewed = (index) => action.preview && action.fields?.[index].resolve;
    await Promise.all(fields.map((field, index) => isPreviewed(index) || field.lookUp()));

    const values = readValues(fields, { showErrors: true });
    if (!readValues(confirmations, { showErrors: true }) || !values) return null;

    const answers = await Promise.all(fields.map((field) => field.confirm(values[field.name])));
    return answers.every(Boolean) && edit === state.latestEdit ? values : null;
  }

  async function apply(values) {
    try {
      const isUnchanged = action.isUnchanged?.(values);
      const sendValues = () => send(values);
      const response = isUnchanged ? null : await (precondition?.apply(sendValues) ?? sendValues());
      if (isUnchanged) toast("You made no changes.", "accent");
      else if (action.successMessage) toast(action.successMessage);
      action.onSuccess?.(response, values);
      live.refresh();
    } catch (error) {
      const shown = wasDeleted(action.request(values), error) ? asDeletedError(error) : error;
      if (form.isConnected) showError(shown);
      else toast(explainError(shown), "danger");
    }
  }

  askToConfirm(typeof confirmText === "function" ? null : confirmText);
  update();
  return form;
}

/** Return code blocks with the CLI and curl commands for a request. */
export function equivalents(request, cliArguments) {
  return [
    cliArguments && codeSample(api.cliCommand(cliArguments), "CLI command"),
    codeSample(api.curlCommand(request), "curl command"),
  ];
}

/** Show the fields that apply and return their values, or null if any is invalid. */
function readValues(fields, { showErrors = false } = {}) {
  const values = {};
  let isValid = true;
  for (const field of fields) {
    field.element.hidden = !field.when(values);
    if (field.element.hidden) continue;
    try {
      values[field.name] = field.value(values);
    } catch (error) {
      isValid = false;
      if (showErrors) field.setError(error.message);
    }
  }
  return isValid ? values : null;
}

function layOut(fields) {
  return [...Map.groupBy(fields, (field) => field.group)].map(([group, members]) => {
    const elements = members.map((field) => field.element);
    return group ? h("fieldset", { class: "columns" }, h("legend", {}, group), elements) : elements;
  });
}

function confirmationField(expected) {
  return createField({
    name: "confirmation",
    label: ["Type ", h("b", { translate: "no" }, expected), " to confirm"],
    parse(text) {
      if (text !== expected.trim()) throw new Error(`The text does not match "${expected}".`);
    },
  });
}
