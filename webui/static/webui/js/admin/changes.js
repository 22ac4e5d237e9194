/**
 * Preview and apply a list of changes. Editors, bulk actions, files and Restore all use this dialog.
 *
 * @typedef {object} ChangeOptions
 * @property {string} title
 * @property {(values: any) => any[]|Promise<any[]>} changes Returns the list, after each edit of the fields.
 * @property {(values: any) => any} [notes] Returns nodes to show below the preview.
 * @property {string} [confirmText] What the user must type if the list is harmful. The default is the name of
 *   its only target, or else the number of changes.
 * @property {boolean} [alwaysConfirms] Asks for that text even if the list is harmless.
 * @property {boolean} [wide]
 */

import { actionDialog, api, banner, button, explainError, format, h, live, render } from "../kit/index.js";
import { changeList } from "./change_list.js";

export { changeList };

const PATH = "configuration/changes";
/** @type {Api.ChangeReport} */
const NO_CHANGES = { changes: [], harmful: false, complete: true, error: null };

/** @param {Api.ChangeReport} report @param {string[]} statuses */
const countOf = (report, ...statuses) =>
  report.changes.filter(({ status }) => statuses.includes(status)).length;

/** These changes conflict with any edit since the report. @param {Api.ChangeReport} report */
const reportedChanges = (report) => report.changes.map(({ change }) => change);

/**
 * Drop the outdated expectation of a conflicting change. The next preview fills in the present value.
 * @param {Api.ChangeReport["changes"][number]} outcome
 */
const acceptPresentValue = ({ change, status }) =>
  status === "conflict" ? { ...change, old: undefined, incarnation: undefined } : change;

/** @returns {Promise<Api.ChangeReport>} */
export async function previewChanges(changes) {
  if (changes.length === 0) return NO_CHANGES;
  return api.send({ method: "POST", path: PATH, query: { preview: true }, body: { changes } });
}

/** @param {Api.ChangeReport} report @returns {Api.Request} */
const applyRequest = (report) => ({
  method: "POST",
  path: PATH,
  body: { changes: reportedChanges(report), allowDisruption: report.harmful },
});

/** Apply a short list without a preview. Throws ApiError. @param {any[]} changes */
export async function applyChanges(changes, { allowDisruption = false } = {}) {
  const report = await api.send({ method: "POST", path: PATH, body: { changes, allowDisruption } });
  if (report.error) throw new api.ApiError(409, report.error);
}

/** @param {ChangeOptions & Partial<import("../kit/forms.js").Action>} options */
export function changeDialog({ changes, notes, confirmText, alwaysConfirms, ...action }) {
  const progress = h("div", { class: "notice stack" });
  let report = NO_CHANGES;
  let edits = 0;
  let latestPreview = 0;
  let reload = () => {};
  /** Until the next edit, the preview shows this list again, and why applying it failed. */
  let retry = null;

  function previewAgain(list, failure = "") {
    retry = { changes: list, failure };
    reload();
  }

  async function preview(values, reloadPreview) {
    reload = reloadPreview;
    const attempt = ++latestPreview;
    const loaded = await previewChanges(retry?.changes ?? (await changes(values)));
    if (attempt !== latestPreview) return null;

    report = loaded;
    render(progress);
    return [
      countOf(report, "conflict") > 0
        ? conflictBanner(report, () => previewAgain(report.changes.map(acceptPresentValue)))
        : retry?.failure && banner({ tone: "danger", text: retry.failure }),
      summarize(report),
      report.changes.length > 0 && changeList(report.changes),
      notes?.(values),
      progress,
    ];
  }

  async function send() {
    if (countOf(report, "conflict") > 0)
      throw new api.ApiError(409, { reason: "Nothing was saved.", hint: "Review the conflict first." });

    const edit = edits;
    try {
      return await applyAll(report, progress, () => !dialog.open);
    } catch (error) {
      // The server names a setting as the API does.
      for (const { change, label } of report.changes)
        error.message = error.message.replace(`change ${change.setting} of`, () => `change “${label}” of`);

      live.refresh();
      if (dialog.open && edit === edits) previewAgain(reportedChanges(report), explainError(error));
      throw error;
    }
  }

  function chooseConfirmation() {
    const canApply = countOf(report, "pending") > 0 && countOf(report, "conflict") === 0;
    if (!canApply || !(report.harmful || alwaysConfirms)) return null;

    const targets = [...new Set(reportedChanges(report).map((change) => change.target))];
    return (
      confirmText ?? (targets.length === 1 ? targets[0] : format.count(countOf(report, "pending"), "change"))
    );
  }

  const dialog = actionDialog({
    ...action,
    preview,
    confirmText: chooseConfirmation,
    isUnchanged: (values) => action.isUnchanged?.(values) || countOf(report, "pending", "conflict") === 0,
    request: () => applyRequest(report),
    send,
  });
  dialog.addEventListener("input", ({ target }) => {
    if (target.name === "confirmation") return;
    edits++;
    retry = null;
  });
  return dialog;
}

/**
 * The server works for a limited time on each request, so a long list is sent until it is complete.
 * @param {Api.ChangeReport} previewed @param {Element} progress @param {() => boolean} isCancelled
 */
async function applyAll(previewed, progress, isCancelled) {
  const total = previewed.changes.length;
  if (total > 1) render(progress, h("progress", { "aria-label": "Progress" }));

  while (true) {
    /** @type {Api.ChangeReport} */
    const result = await api.send(applyRequest(previewed));
    if (result.complete) return result;

    const done = countOf(result, "applied", "unchanged");
    const state = `${format.number(done)} of ${format.count(total, "change")} done.`;
    if (result.error) {
      const failed = result.changes.find(({ status }) => status === "failed");
      const place = failed ? `${state} Stopped at ${failed.change.target}: ` : `${state} `;
      throw new api.ApiError(409, {
        ...result.error,
        reason: (total > 1 ? place : "") + result.error.reason,
      });
    }
    if (isCancelled()) throw new api.ApiError(409, { reason: `Stopped. ${state}` });

    render(progress, h("progress", { max: total, value: done, "aria-label": "Progress" }), h("p", {}, state));
  }
}

/** @param {Api.ChangeReport} report @param {() => void} onAccept */
const conflictBanner = ({ changes }, onAccept) =>
  banner({
    tone: "warning",
    title: `${[...new Set(changes.flatMap(({ changedBy }) => changedBy ?? []))].join(", ") || "Someone else"} has changed this meanwhile.`,
    text: "The list shows the present value. Cancel to keep it.",
    actions: button("Replace it…", { onclick: onAccept }),
  });

/** @param {Api.ChangeReport} report */
function summarize(report) {
  const { changes } = report;
  if (changes.length === 0) return h("p", {}, "There is nothing to change.");
  if (changes.length === 1) return null;

  const harmful = changes.filter((outcome) => outcome.harmful).length;
  const unchanged = countOf(report, "unchanged");
  const parts = [
    format.count(changes.length - unchanged, "change"),
    harmful > 0 && `${format.number(harmful)} harmful`,
    unchanged > 0 && `${format.number(unchanged)} already in place`,
  ];
  return h("b", {}, parts.filter(Boolean).join(" · "));
}

/**
 * Return a bulk action that turns the selected rows into one list of changes.
 * @param {import("../kit/bulk.js").BulkAction & {
 *   changes: (rows: any[], values: any) => any[]|Promise<any[]>,
 *   loadFields?: () => Promise<import("../kit/fields.js").Field[]>,
 * }} action
 * @returns {import("../kit/bulk.js").BulkAction}
 */
export const changeAction = ({ changes, loadFields, ...action }) => ({
  ...action,
  open: async (rows, options) =>
    changeDialog({
      ...options,
      fields: action.fields ?? (await loadFields?.()),
      changes: (values) => changes(rows, values),
    }),
});
