/**
 * The form for a topic's or a namespace's policy override. An empty field inherits its value.
 *
 * @typedef {object} PolicyTarget
 * @property {string} name The full name of the topic or namespace.
 * @property {"scalable/{}/autoScalePolicy"|"namespaces/{}/scalableTopicAutoScalePolicy"} path The REST path of its override.
 * @property {(override: object) => Promise<{policy: any}>} preview Resolves an override to an effective
 *   policy, or throws ApiError.
 */

import { createField } from "../kit/fields.js";
import {
  api,
  asPreviewError,
  banner,
  button,
  debounce,
  explainError,
  format,
  h,
  pill,
  poll,
  render,
  supports,
  toast,
} from "../kit/index.js";
import {
  describeValue,
  FIELDS,
  GROUPS,
  LOCAL_FIELDS,
  labelWithUnit,
  parseInput,
  readQuantity,
  SCHEDULE_FIELDS,
  standsFor,
  toInput,
  withLabels,
} from "./policy_fields.js";
import { changedFields, describeIgnored, reviewPolicy } from "./policy_review.js";
import { schedulesField } from "./schedules_field.js";

const OPEN_GROUPS = ["General", "Split thresholds"];
const REFRESH_INTERVAL_MS = 10_000;

/**
 * Mount the form.
 * `onPreview` receives `{saved, override, ...preview}` after each validation, or null if that failed.
 * @param {Element} element @param {PolicyTarget} target @param {(draft: any) => void} [onPreview]
 * @returns {{focus: (name: string) => Promise<void>, propose: (changes: string[][]) => Promise<void>,
 *   inherit: (name: string) => Promise<void>}}
 */
export function mountPolicyForm(element, target, onPreview = () => {}) {
  const fields = new Map(
    [...FIELDS.keys()].map((name) => [
      name,
      SCHEDULE_FIELDS.includes(name) ? schedulesField(name) : policyField(name),
    ]),
  );
  for (const name of LOCAL_FIELDS) fields.get(name).element.hidden = !supports("flexibleLayout");
  const ignoredNotes = new Map(
    [...fields].map(([name, field]) => [
      name,
      field.element.appendChild(h("p", { class: "muted", hidden: true })),
    ]),
  );
  const groups = Object.entries(GROUPS).map(([title, members]) => ({
    title,
    names: Object.keys(members),
    count: pill("", "accent"),
  }));
  const problem = h("div", { class: "notice", role: "alert" });
  const status = h("span", { class: "muted grow nowrap", role: "status" });
  const form = h(
    "form",
    { class: "policy-form", novalidate: true, oninput: debounce(validate), onsubmit: review },
    groups.map(({ title, names, count }) =>
      h(
        "details",
        { open: OPEN_GROUPS.includes(title) },
        h("summary", {}, title, " ", count),
        h(
          "div",
          { class: "policy-fields" },
          names.map((name) => fields.get(name).element),
        ),
      ),
    ),
    problem,
    h(
      "div",
      { class: "row policy-buttons" },
      status,
      button("Inherit all", { variant: "quiet", onclick: () => reset({}) }),
      button("Discard", { onclick: () => reset(saved) }),
      button("Review and save", {
        type: "submit",
        variant: "primary",
        permission: "admin",
        scope: target.name,
      }),
    ),
  );
  /** @type {PromiseWithResolvers<void>} */
  const loaded = Promise.withResolvers();
  const load = async () => (await api.get(target.path)) ?? {};
  let saved = {};
  let latestValidation = 0;

  function reset(override) {
    for (const [name, { control }] of fields) control.value = toInput(name, override[name]);
    validate();
  }

  /**
   * Adopt another user's changes in the fields that this user has not edited, so that saving does not undo
   * them.
   */
  function rebase(latest) {
    for (const name of changedFields(saved, latest)) {
      const { control } = fields.get(name);
      if (standsFor(name, control.value, saved[name])) control.value = toInput(name, latest[name]);
    }
    saved = latest;
  }

  function read() {
    const filled = [...fields].filter(([, { control }]) => control.value.trim() !== "");
    return Object.fromEntries(
      filled.map(([name, { control }]) => [name, parseInput(name, control.value.trim())]),
    );
  }

  function showError(error) {
    const matching = [...fields.values()].filter((field) => error && field.matches(error));
    for (const field of fields.values())
      field.setError(matching.includes(field) ? fieldMessage(field, error) : "", error);
    for (const field of matching) field.element.closest("details").open = true;
    render(problem, error && matching.length === 0 && banner({ tone: "danger", text: explainError(error) }));
  }

  async function validate() {
    const validation = ++latestValidation;
    const override = read();
    const changes = changedFields(saved, override).length;
    render(status, changes > 0 && format.count(changes, "unsaved change"));
    for (const { names, count } of groups) {
      const set = names.filter((name) => name in override).length;
      render(count, set > 0 && `${set} set`);
    }
    /** @type {{policy?: any, error?: Error}} */
    const { error, ...preview } = await target
      .preview(override)
      .catch((error) => ({ error: asPreviewError(error) }));
    const draft = error ? null : { saved, override, ...preview };
    if (validation !== latestValidation) return draft;
    showError(error);
    for (const [name, field] of fields) {
      if (name in override) field.showInherited("Inherit");
      else if (draft) field.showInherited(describeValue(name, draft.policy));
    }
    if (draft) showIgnored(override, draft.policy);
    onPreview(draft);
    return draft;
  }

  /** A field that the user has set stands out, because they expect an effect. */
  function showIgnored(override, policy) {
    for (const [name, note] of ignoredNotes) {
      const reason = policy.ignored?.[name];
      note.hidden = !reason;
      render(
        note,
        reason && [pill("Ignored", name in override ? "warning" : ""), " ", describeIgnored(reason)],
      );
    }
  }

  async function review(event) {
    event.preventDefault();
    try {
      const [latest, current] = await Promise.all([load(), api.get(`${target.path}/effective`)]);
      rebase(latest);
      const draft = await validate();
      if (!draft) form.querySelector("[aria-invalid=true]")?.focus();
      else if (changedFields(draft.saved, draft.override).length === 0)
        toast("There are no changes to save.", "accent");
      else if (!document.querySelector("dialog[open]")) reviewPolicy(target, draft, current);
    } catch (error) {
      showError(error);
    }
  }

  element.replaceChildren(form);
  addEventListener("beforeunload", (event) => {
    if (form.checkVisibility() && changedFields(saved, read()).length > 0) event.preventDefault();
  });
  poll({
    element,
    load,
    intervalMs: REFRESH_INTERVAL_MS,
    show(latest) {
      rebase(latest);
      validate();
      loaded.resolve();
    },
  });

  async function focus(name) {
    await loaded.promise;
    const control = fields.get(name)?.control;
    if (!control) return;
    control.closest("details").open = true;
    control.scrollIntoView({ block: "center" });
    control.focus();
  }

  /** Fill in pairs of a name and a value, as unsaved changes. */
  async function propose(changes) {
    await loaded.promise;
    for (const [name, text] of changes) {
      if (!fields.has(name) || (SCHEDULE_FIELDS.includes(name) && !isListOfObjects(text))) continue;
      fields.get(name).control.value = text;
      focus(name);
    }
    validate();
  }

  /** Clear a field, and ask the user to confirm the resulting policy. */
  async function inherit(name) {
    await loaded.promise;
    fields.get(name).control.value = "";
    form.requestSubmit();
  }

  return { focus, propose, inherit };
}

function isListOfObjects(text) {
  try {
    return JSON.parse(text).every((item) => item && typeof item === "object");
  } catch {
    return false;
  }
}

function policyField(name) {
  const { help, options, quantity } = FIELDS.get(name);
  const kind = options
    ? { type: "select", options: { "": "Inherit", ...options } }
    : { inputmode: quantity ? "text" : "decimal" };
  const field = createField({ name, label: labelWithUnit(name), help, title: name, ...kind });
  const control = field.element.querySelector("input, select");
  const showInherited = (text) =>
    options ? render(control.options[0], text) : control.setAttribute("placeholder", text);
  return { ...field, control, showInherited };
}

function fieldMessage(field, error) {
  const { name, control, explain } = field;
  const { violations } = error.fields;
  if (violations) return withLabels(`${violations.filter((text) => text.includes(name)).join(". ")}.`);
  if (explain) return explain(error);

  const { advice } = error.code === "malformed_policy" ? readQuantity(name, control.value) : {};
  return advice ?? withLabels(explainError(error, [], field));
}
