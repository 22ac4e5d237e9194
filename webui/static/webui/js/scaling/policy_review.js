/** The dialog that shows a policy's changes and saves them. */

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
 * Compare the draft with the `current` effective policy, including the fields that change through the
 * profile.
 * @param {import("./policy_form.js").PolicyTarget} target
 * @param {{saved: any, override: any, policy?: any}} draft @param {any} current
 */
export function reviewPolicy({ name, path }, { saved, override, policy: proposed }, current) {
  const changed = new Set([
    ...changedFields(saved, override),
    ...changedFields(current.policy, proposed.policy),
  ]);
  const inheritsAll = Object.keys(override).length === 0;
  /** @type {Api.Request} */
  const request = inheritsAll ? { method: "DELETE", path } : { method: "POST", path, body: override };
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
    request: () => request,
    cli: () =>
      inheritsAll
        ? ["autoscale", "remove-policy", name]
        : ["autoscale", "set-policy", name, ...cliPairs(override), "--replace"],
    async send() {
      if (changedFields(saved, (await api.get(path)) ?? {}).length > 0) {
        throw new api.ApiError(409, {
          reason: "The policy changed during your review.",
          hint: "Cancel and review again. Your edits are kept.",
        });
      }
      return api.send(request);
    },
    successMessage: "Saved the autoscaling policy.",
  });
}
