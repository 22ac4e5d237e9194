/**
 * The settings of a topic or namespace. The server declares them, and parses what the user types.
 *
 * @typedef {Api.Response<"configuration/settings">["settings"][number]} Declaration
 * @typedef {Api.Response<"scalable/{}/settings">["settings"][number]} Setting
 */

import {
  api,
  banner,
  button,
  byId,
  format,
  h,
  isAttached,
  params,
  pill,
  poll,
  render,
  toast,
} from "../kit/index.js";
import { changeDialog } from "./changes.js";
import { scopeLevel, scopePath } from "./scopes.js";
import { showUsage } from "./usage.js";
import { entriesField, maskingPreview } from "./visible_fields.js";

export const UNLIMITED = -1;
const SWITCH_STATES = { on: "On", off: "Off" };
const INHERITANCE = {
  topic: "Inherit from the namespace",
  subscription: "Inherit from the topic",
  pulsar: "Use the brokers' default",
};

/** Fill admin/settings.html for a topic or namespace. */
export function showSettings(scope) {
  const element = byId("settings");
  let soughtName = params.get("setting");
  poll({
    element,
    intervalMs: 15_000,
    load: () =>
      Promise.all([
        api.get(scopePath(scope, "settings")),
        api.get(scopePath(scope, "quota")),
        api.get(scopePath(scope, "storagePolicy")),
      ]),
    show([{ settings, incarnation }, quota, storage]) {
      const cardOf = ({ group }) => byId(`${group}-settings`) ?? byId("other-settings");
      for (const [card, members] of Map.groupBy(settings, cardOf))
        render(
          card,
          members.map((setting) => settingRow(scope, setting, incarnation)),
        );

      render(byId("storage-note"), describeStorage(storage));
      showUsage(quota);

      // The page stays hidden until this first result has been shown.
      const sought = soughtName && element.querySelector(`[data-key="${CSS.escape(soughtName)}"] button`);
      if (sought instanceof HTMLElement) requestAnimationFrame(() => sought.focus());
      soughtName = null;
    },
  });
}

/** Fill admin/pulsar_settings.html for an attached topic or namespace. */
export function showPulsarSettings(scope) {
  poll({
    element: byId("protection-settings"),
    intervalMs: 15_000,
    load: () => api.get(scopePath(scope, "settings")),
    show({ settings, incarnation, pulsarError }) {
      const rows = (...groups) =>
        settings
          .filter(({ group }) => groups.includes(group))
          .map((setting) => settingRow(scope, setting, incarnation));

      render(byId("threshold-settings"), rows("threshold"));
      render(byId("protection-settings"), rows("storage"));
      render(
        byId("pulsar-policies"),
        pulsarError ? banner({ tone: "warning", text: pulsarError }) : rows("time", "quota"),
      );
    },
  });
}

/** @param {string} scope @param {Setting} setting */
const isPulsarPolicy = (scope, { group }) => isAttached(scope) && ["time", "quota"].includes(group);

/** @param {Api.StoragePolicy} policy */
function describeStorage({ pulsarConfigured, postgresBytes, pulsarBytes }) {
  return pulsarConfigured || pulsarBytes > 0
    ? `PostgreSQL holds ${format.bytes(postgresBytes)} and Pulsar holds ${format.bytes(pulsarBytes)}.`
    : "To store messages in Apache Pulsar, set PULSAR_URL and PULSAR_ADMIN_URL on the server.";
}

/** @param {string} scope @param {Setting} setting @param {?number} incarnation */
function settingRow(scope, setting, incarnation) {
  const { name, label, help, own, value, text, source, permission } = setting;
  const defaultLabel = isPulsarPolicy(scope, setting) && value !== null ? "Brokers' default" : "Default";
  const hasFields = setting.type === "fields" && text !== "none";
  const fields = hasFields && h("p", { class: "mono small", translate: "no" }, text);
  return h(
    "div",
    { class: "setting", key: name },
    h("div", { class: "grow" }, h("h3", {}, label), h("p", { class: "muted small" }, help), fields),
    h("b", {}, hasFields ? format.count(value.length, "field") : format.capitalize(text)),
    own === null ? pill(source === "default" ? defaultLabel : "From namespace") : pill("Set here", "accent"),
    button("Edit", {
      "aria-label": `Edit ${label}`,
      needs: isPulsarPolicy(scope, setting) ? "policies" : undefined,
      permission: /** @type {import("../kit/session.js").Permission} */ (permission),
      scope: isPulsarPolicy(scope, setting) ? scope.split("/", 2).join("/") : undefined,
      onclick: () => openEditor(scope, setting, incarnation),
    }),
  );
}

/**
 * @param {string} scope @param {Setting} setting @param {?number} incarnation
 * @param {{subscription?: string, title?: string}} [options]
 */
export function openEditor(scope, setting, incarnation, { subscription, title = setting.label } = {}) {
  const { name, help, own, text } = setting;
  const chosen = (values) => chosenValue(setting, values);
  const target = subscription ? [scope, "--subscription", subscription] : [scope];
  const inheritsFromBrokers = isPulsarPolicy(scope, setting) && scopeLevel(scope) === "namespace";
  const level = inheritsFromBrokers ? "pulsar" : scopeLevel(scope);
  changeDialog({
    title,
    submitLabel: "Save",
    description: help,
    fields: settingFields(setting, subscription ? "subscription" : level),
    changes: (values) => [
      { target: scope, subscription, setting: name, old: own, new: chosen(values), incarnation },
    ],
    notes: (values) => setting.type === "fields" && maskingPreview(scope, chosen(values)),
    isUnchanged: (values) => chosen(values) === own || (own !== null && chosen(values) === text),
    submitsEarly: true,
    cli: (values) =>
      chosen(values) === null
        ? ["settings", "remove", ...target, name]
        : ["settings", "set", ...target, name, String(chosen(values))],
    successMessage: "Saved the setting.",
  });
}

/**
 * Open the editor of one of a subscription's settings.
 * @param {string} topic @param {string} subscription @param {string} name
 * @param {Partial<Declaration>} [wording] Replaces the setting's own label or help.
 */
export async function editSubscriptionSetting(topic, subscription, name, wording) {
  try {
    /** @type {Api.SettingValues} */
    const { settings, incarnation } = await api.get(api.subscriptionPath(topic, subscription, "settings"));
    const setting = { ...settings.find((each) => each.name === name), ...wording };
    openEditor(topic, setting, incarnation, { subscription, title: `${setting.label} of ${subscription}` });
  } catch (error) {
    toast(error.message, "danger");
  }
}

/**
 * Return the fields that choose a value, starting from the present one if it is known.
 * @param {Declaration & Partial<Setting>} setting @param {string} level
 * @returns {import("../kit/fields.js").Field[]}
 */
export function settingFields({ type, field, levels, choices, unlimited, example, own, value, text }, level) {
  const hasParent = levels.some((each) => each !== "subscription");
  const inherit = hasParent ? (INHERITANCE[level] ?? "Use the server's default") : "None";
  const modeField = (options, selected) => ({
    name: "mode",
    label: "Setting",
    type: "select",
    options: { ...options, inherit },
    value: selected,
  });

  if (type === "switch") return [modeField(SWITCH_STATES, text)];
  if (type === "fields")
    return [
      modeField({ custom: "Show these fields", none: "Show none" }, own?.[0] === "none" ? "none" : "custom"),
      entriesField(field, value),
    ];
  if (choices) return [modeField(choices, value === null ? "inherit" : value)];

  function parse(typed) {
    // While the user is still typing the number, the preview would only show an error.
    if (["duration", "size"].includes(type) && !/[a-z]/i.test(typed))
      throw new Error(`Enter a number and a unit, such as ${example}.`);
    return typed;
  }

  const modes = { custom: "Set a value", ...(unlimited && { unlimited: format.capitalize(unlimited) }) };
  return [
    modeField(modes, own === UNLIMITED ? "unlimited" : "custom"),
    {
      name: field,
      label: "Value",
      required: true,
      when: ({ mode }) => mode === "custom",
      value: value === UNLIMITED || value === null ? "" : text,
      help: `For example, ${example}.`,
      errorCodes: ["invalid_parameter"],
      parse,
    },
  ];
}

/** Return the new value of a change, given the values of `settingFields`. @param {Declaration} setting */
export function chosenValue({ type, field, unlimited }, values) {
  const { mode } = values;
  if (mode === "inherit") return null;
  if (type === "switch") return mode === "on";
  return { custom: values[field], unlimited }[mode] ?? mode;
}
