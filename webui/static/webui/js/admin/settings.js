/**
 * The retention, grace period, quotas, problem thresholds and storage backend of a topic or namespace.
 *
 * @typedef {"retentionPolicy"|"sessionGrace"|"quota"|"thresholds"|"storagePolicy"} Resource
 *
 * @typedef {object} Setting
 * @property {string} name The REST field.
 * @property {string} label
 * @property {string} help
 * @property {string} resource The REST resource below the scope.
 * @property {string} command The CLI command group.
 * @property {string} option The CLI option that takes the value.
 * @property {object} [unit] One of units.js. Without it, the value is one of `choices`.
 * @property {Record<string, string>} [choices] The first is the default.
 * @property {string} [permission] The default is admin.
 * @property {string} [unlimited] The label of the value -1, if the setting allows it.
 */

import { actionDialog, api, button, byId, format, h, pill, poll, render } from "../kit/index.js";
import { scopeLevel, scopePath } from "./scopes.js";
import { COUNT, DURATION, PERCENT, SIZE } from "./units.js";
import { showUsage } from "./usage.js";

const UNLIMITED = -1;
/** @type {Resource[]} */
const RESOURCES = ["retentionPolicy", "sessionGrace", "quota", "thresholds", "storagePolicy"];
/** These resources hold several settings. `disabled` is the CLI's word for -1. */
const QUOTA = { resource: "quota", command: "quotas", disabled: "unlimited" };
const THRESHOLD = { resource: "thresholds", command: "thresholds", disabled: "off", unlimited: "Off" };

const TIME_SETTINGS = [
  {
    name: "retentionSeconds",
    label: "Retention",
    resource: "retentionPolicy",
    command: "retention",
    option: "--time",
    unit: DURATION,
    unlimited: "Forever",
    help: "How long to keep messages that every subscription has acknowledged.",
  },
  {
    ...QUOTA,
    name: "messageTtlSeconds",
    label: "Message TTL",
    option: "--message-ttl",
    unit: DURATION,
    unlimited: "No limit",
    help: "Deletes messages of this age, even if they are unacknowledged.",
  },
  {
    ...QUOTA,
    name: "subscriptionExpirySeconds",
    label: "Subscription expiry",
    option: "--subscription-expiry",
    unit: DURATION,
    unlimited: "Never",
    help: "Deletes a subscription that has had no consumer for this long.",
  },
  {
    name: "sessionGraceSeconds",
    label: "Reconnect grace period",
    resource: "sessionGrace",
    command: "session-grace",
    option: "--time",
    unit: DURATION,
    help: "How long a disconnected consumer keeps its segments.",
  },
];
const TOPIC_QUOTAS = [
  {
    ...QUOTA,
    name: "storageBytes",
    label: "Topic storage",
    option: "--storage",
    unit: SIZE,
    unlimited: "No limit",
    help: "The maximum stored size of a topic.",
  },
  {
    ...QUOTA,
    name: "backlogBytes",
    label: "Backlog",
    option: "--backlog",
    unit: SIZE,
    unlimited: "No limit",
    help: "The maximum backlog of each subscription.",
  },
  {
    ...QUOTA,
    name: "action",
    label: "Action at a limit",
    option: "--action",
    choices: { reject: "Reject producers", drop_oldest: "Drop oldest" },
    help: "Applies to topic storage and backlog. Dropping deletes unacknowledged messages.",
  },
];
const TOTAL_STORAGE = {
  ...QUOTA,
  name: "totalStorageBytes",
  label: "Namespace storage",
  option: "--total-storage",
  unit: SIZE,
  unlimited: "No limit",
  permission: "superuser",
  help: "Rejects producers when all topics together reach this size.",
};
const THRESHOLDS = [
  ["lagSeconds", "Lag", "--lag", DURATION, "The age of a subscription's oldest unacknowledged message."],
  [
    "blockedSeconds",
    "Blocking transaction",
    "--blocked",
    DURATION,
    "How long messages wait behind an open transaction.",
  ],
  [
    "overloadSeconds",
    "Overload",
    "--overload",
    DURATION,
    "How long a segment is overloaded and cannot be split.",
  ],
  ["deadLetters", "Dead letters", "--dead-letters", COUNT, "The unhandled messages of a dead-letter topic."],
  ["quotaPercent", "Quota use", "--quota-percent", PERCENT, "The used share of a size limit."],
  [
    "replicationLagSeconds",
    "Replication lag",
    "--replication-lag",
    DURATION,
    "The age of the oldest message that waits for a peer.",
  ],
].map(([name, label, option, unit, help]) => ({ ...THRESHOLD, name, label, option, unit, help }));
const BACKEND = {
  name: "backend",
  label: "Storage backend",
  resource: "storagePolicy",
  command: "storage",
  option: "--backend",
  choices: { postgres: "PostgreSQL", pulsar: "Apache Pulsar" },
};

/** Fill admin/settings.html for a topic or namespace. */
export function showSettings(scope) {
  const quotas = scopeLevel(scope) === "topic" ? TOPIC_QUOTAS : [TOTAL_STORAGE, ...TOPIC_QUOTAS];
  /** @param {Resource} resource */
  const loadResource = async (resource) => [resource, await api.get(scopePath(scope, resource))];
  poll({
    element: byId("settings"),
    intervalMs: 15_000,
    load: async () => Object.fromEntries(await Promise.all(RESOURCES.map(loadResource))),
    show(responses) {
      const row = (setting) => settingRow(scope, setting, readSetting(setting, responses[setting.resource]));
      render(byId("time-settings"), TIME_SETTINGS.map(row));
      render(byId("quota-settings"), quotas.map(row));
      render(byId("threshold-settings"), THRESHOLDS.map(row));
      render(byId("storage-settings"), backendRow(scope, responses.storagePolicy));
      showUsage(responses.quota);
    },
  });
}

/** Give a topic the settings that another topic sets for itself. */
export async function copySettings(source, target) {
  for (const resource of RESOURCES) {
    const response = await api.get(scopePath(source, resource));
    for (const setting of [...TIME_SETTINGS, ...TOPIC_QUOTAS].filter((each) => each.resource === resource)) {
      const { own } = readSetting(setting, response);
      if (own !== null) await api.send(toRequest(target, setting, own));
    }
    if ("backend" in response && response.source === "topic")
      await api.send(toRequest(target, BACKEND, response.backend));
  }
}

/**
 * Return the scope's own value (null if inherited), the value in effect, and whether that is the server's
 * default.
 * @param {{name: string, resource: string, choices?: object}} setting @param {object} response
 */
function readSetting({ name, resource, choices }, response) {
  if (resource === "thresholds") {
    const { thresholds, effective, inherited } = /** @type {Api.ThresholdSettings} */ (response);
    return { own: thresholds[name] ?? null, value: effective[name], isDefault: !(name in inherited) };
  }
  if (resource !== "quota") {
    const { effective } = /** @type {Api.RetentionSetting|Api.SessionGraceSetting} */ (response);
    return { own: response[name], value: effective.value, isDefault: effective.source === "default" };
  }
  const { quota, effective = quota } = /** @type {Api.QuotaStatus} */ (response);
  const defaultValue = choices ? Object.keys(choices)[0] : UNLIMITED;
  const value = effective[name] ?? defaultValue;
  return { own: quota[name] ?? null, value, isDefault: value === defaultValue };
}

/** @param {string} scope @param {Api.StoragePolicy} policy */
function backendRow(scope, { backend, source, pulsarConfigured, postgresBytes, pulsarBytes }) {
  const help =
    pulsarConfigured || pulsarBytes > 0
      ? `Applies to new messages. PostgreSQL holds ${format.bytes(postgresBytes)} and Pulsar holds ${format.bytes(pulsarBytes)}.`
      : "To store messages in Apache Pulsar, set PULSAR_URL and PULSAR_ADMIN_URL on the server.";
  const own = source === scopeLevel(scope) ? backend : null;
  return settingRow(scope, { ...BACKEND, help }, { own, value: backend, isDefault: source !== "namespace" });
}

function settingRow(scope, setting, current) {
  const { label, help, unit, choices, unlimited, permission = "admin" } = setting;
  const { own, value, isDefault } = current;
  return h(
    "div",
    { class: "setting", key: setting.name },
    h("div", { class: "grow" }, h("h3", {}, label), h("p", { class: "muted small" }, help)),
    h("b", {}, choices?.[value] ?? (value === UNLIMITED ? unlimited : unit.format(value))),
    own === null ? pill(isDefault ? "Default" : "From namespace") : pill("Set here", "accent"),
    button("Edit", {
      "aria-label": `Edit ${label}`,
      permission,
      onclick: () => openEditor(scope, setting, current),
    }),
  );
}

function openEditor(scope, setting, { own, value }) {
  const { name, label, help, unit, choices, unlimited } = setting;
  const inherit = scopeLevel(scope) === "topic" ? "Inherit from the namespace" : "Use the server's default";
  const modes = { ...(choices ?? { custom: "Set a value" }), ...(unlimited && { unlimited }), inherit };

  /** @param {Record<string, any>} values */
  function chosen({ mode, [name]: typed }) {
    if (mode === "inherit") return null;
    return mode === "unlimited" ? UNLIMITED : (typed ?? mode);
  }

  actionDialog({
    title: label,
    submitLabel: "Save",
    description: help,
    fields: [
      {
        name: "mode",
        label: "Setting",
        type: "select",
        options: modes,
        value: own === UNLIMITED ? "unlimited" : value,
      },
      unit && {
        name,
        label: "Value",
        required: true,
        when: ({ mode }) => mode === "custom",
        value: value === UNLIMITED ? "" : unit.format(value),
        help: `For example, ${unit.example}.`,
        errorCodes: ["invalid_parameter"],
        parse: (text) => (name === "sessionGraceSeconds" ? unit.parse(text) : Math.ceil(unit.parse(text))),
      },
    ].filter(Boolean),
    isUnchanged: (values) => chosen(values) === own,
    request: (values) => toRequest(scope, setting, chosen(values)),
    cli: (values) => toCommand(scope, setting, chosen(values)),
    successMessage: "Saved the setting.",
  });
}

/**
 * @param {string} scope @param {{name: string, resource: string, disabled?: any}} setting
 * @param {any} value
 * @returns {Api.Request}
 */
function toRequest(scope, { name, resource, disabled }, value) {
  const path = scopePath(scope, /** @type {Resource} */ (resource));
  // Deleting a shared resource would remove all its settings.
  return value === null && !disabled
    ? { method: "DELETE", path }
    : { method: "POST", path, body: { [name]: value } };
}

function toCommand(scope, { name, command, option, disabled }, value) {
  if (value === null) return [command, "remove", scope, ...(disabled ? ["--only", name] : [])];
  if (value === UNLIMITED) return [command, "set", scope, ...(disabled ? [option, disabled] : ["--forever"])];
  return [command, "set", scope, option, value];
}
