/** The dialog that shows a policy's changes and saves them. */

import { applyChanges } from "../admin/changes.js";
import { actionDialog, api, h } from "../kit/index.js";
import { cliPairs, describeValue, FIELDS, labelWithUnit, toText } from "./policy_fields.js";

export const changedFields = (before, after) =>
  [...FIELDS.keys()].filter((name) => toText(before[name]) !== toText(after[name]));

/** Put the reason why a field is ignored into the form's labels. @param {string} reason */
export const describeIgnored = (reason) =>
  reason.replace(/\b[a-z]+[A-Z]\w+/g, (name) => (FIELDS.has(name) ? `“${FIELDS.get(name).label}”` : name));

const ignoredNote = (reason) =>
  reason && h("p", { class: "muted small" }, `Ignored. ${describeIgnored(reason)}`);

/**
 * Return the part of a dialog that saves some fields of a policy. The server keeps colleagues' other fields.
 * @param {string} target @param {any} saved
 * @param {(values: any) => object} listEdits An undefined field is removed.
 * @returns {Pick<import("../kit/forms.js").Action, "request"|"send">}
 */
export function savePolicy(target, saved, listEdits) {
  function changes(values) {
    const edited = { ...saved, ...listEdits(values) };
    // A change keeps the one-time windows unless it names them.
    if (saved?.oneTimeSchedules) edited.oneTimeSchedules ??= [];
    return [{ target, setting: "autoScalePolicy", old: saved, new: edited }];
  }

  return {
    request: (values) => ({
      method: "POST",
      path: "configuration/changes",
      body: { changes: changes(values), allowDisruption: true },
    }),
    send: (values) => applyChanges(changes(values), { allowDisruption: true }).catch(explainConflict),
  };
}

/** @param {api.ApiError} error */
function explainConflict(error) {
  if (error.code !== "change_conflict") throw error;
  throw new api.ApiError(409, {
    reason: `The policy was not saved, because ${describeIgnored(error.fields.problem)}.`,
    hint: "Cancel, and review your change again.",
  });
}

/**
 * Compare the draft with the `current` effective policy, including the fields that change through the
 * profile.
 * @param {import("./policy_form.js").PolicyTarget} target
 * @param {{saved: any, override: any, policy?: any}} draft @param {any} current
 */
export function reviewPolicy({ name }, { saved, override, policy: proposed }, current) {
  const changed = new Set([
    ...changedFields(saved, override),
    ...changedFields(current.policy, proposed.policy),
  ]);
  const inheritsAll = Object.keys(override).length === 0;
  const edits = Object.fromEntries(changedFields(saved, override).map((field) => [field, override[field]]));
  actionDialog({
    title: `Change the policy of ${name}`,
    submitLabel: "Save policy",
    permission: "admin",
    scope: name,
    description: h(
      "table",
      { class: "policy-diff", "aria-label": "Changes" },
      h(
        "thead",
        {},
        h(
          "tr",
          {},
          ["Setting", "Current policy", "Your policy"].map((label) => h("th", { scope: "col" }, label)),
        ),
      ),
      h(
        "tbody",
        {},
        [...changed].map((field) =>
          h(
            "tr",
            {},
            h("td", {}, labelWithUnit(field)),
            h("td", {}, h("del", {}, describeValue(field, current))),
            h("td", {}, h("ins", {}, describeValue(field, proposed)), ignoredNote(proposed.ignored?.[field])),
          ),
        ),
      ),
    ),
    ...savePolicy(name, saved, () => edits),
    cli: () =>
      inheritsAll
        ? ["autoscale", "remove-policy", name]
        : ["autoscale", "set-policy", name, ...cliPairs(override), "--replace"],
    successMessage: "Saved the autoscaling policy.",
  });
}
