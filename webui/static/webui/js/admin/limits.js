/** The limits of a tenant or namespace, and their use. */

import { api, button, byId, format, h, poll, render } from "../kit/index.js";
import { reviewDialog } from "./change_list.js";
import { scopePath } from "./scopes.js";
import { SIZE } from "./units.js";
import { usageMeter } from "./usage.js";

export const UNLIMITED = -1;
/** Limits with less use than this are folded. */
const SHOWN_RATIO = 0.5;
const COUNT = {
  example: "5000",
  format: String,
  parse(text) {
    if (!/^\d{1,15}$/.test(text.trim())) throw new Error("Enter a whole number.");
    return Number(text);
  },
};
const PER_NODE = "Applies on each node. The use is that of the busiest.";

/** The label, the function that formats an amount, and the help text of each limit. */
export const LIMITS = {
  namespaces: ["Namespaces", format.number],
  topics: ["Topics", format.number, "Workers still get their dead-letter topics at the limit."],
  segments: ["Segments", format.number, "Sealed segments count until retention removes them."],
  subscriptions: ["Subscriptions", format.number],
  cursors: ["Cursors", format.number, "A subscription has one in each segment, or in each entry bucket."],
  grants: ["Grants", format.number],
  producerNames: ["Producer names", format.number, "Producers that have deduplication state."],
  consumerSessions: ["Consumer sessions", format.number, "Includes consumers in their grace period."],
  storageBytes: ["Storage", format.bytes, "Rejects producers when all namespaces together reach this size."],
  segmentsPerTopic: [
    "Segments per topic",
    format.number,
    "Also the highest maxSegments that admins can set.",
  ],
  propertyBytesPerTopic: ["Properties per topic", format.bytes],
  connections: ["Connections per node", format.number, PER_NODE],
  publishMessagesPerSecond: ["Published messages per node", format.rate, PER_NODE],
  publishBytesPerSecond: ["Published bytes per node", format.byteRate, PER_NODE],
  deliveryMessagesPerSecond: ["Delivered messages per node", format.rate, PER_NODE],
  deliveryBytesPerSecond: ["Delivered bytes per node", format.byteRate, PER_NODE],
  auditBytesPerDay: ["Audit events per day and node", format.bytes, PER_NODE],
};

/** Fill admin/limits.html. */
export function showLimits(scope) {
  const element = byId("limits");
  byId("limits-card").hidden = false;
  poll({
    element,
    intervalMs: 15_000,
    load: () => api.get(scopePath(scope, "limits")),
    show: ({ limits }) => render(element, limitLists(scope, limits)),
  });
}

/** @param {string} scope @param {Record<string, Api.LimitUse>} limits */
function limitLists(scope, limits) {
  const { shown = [], folded = [] } = Object.groupBy(Object.entries(limits), ([, { used, limit }]) =>
    limit !== null && used >= limit * SHOWN_RATIO ? "shown" : "folded",
  );
  const grid = (entries) =>
    h(
      "div",
      { class: "limit-grid" },
      entries.map(([name, status]) => limitCell(scope, name, status)),
    );

  const summary = `${format.count(folded.length, "limit")} below ${format.percent(SHOWN_RATIO)}`;
  return [
    shown.length > 0 && grid(shown),
    folded.length > 0 && h("details", {}, h("summary", {}, summary), grid(folded)),
  ];
}

/** @param {Api.LimitUse} status */
function limitCell(scope, name, status) {
  const [label, formatAmount] = LIMITS[name];
  return h(
    "div",
    { class: "row nowrap", key: name },
    h(
      "div",
      { class: "grow" },
      h("h3", { class: "muted" }, label, !status.isDefault && " (set here)"),
      usageMeter(status.used, status.limit, formatAmount),
    ),
    button("", {
      icon: "pencil",
      variant: "quiet",
      "aria-label": `Edit limit: ${label}`,
      permission: "superuser",
      onclick: () => openEditor(scope, name, status),
    }),
  );
}

/** The server keeps a tenant's storage below this part of its limit, as far as it can. */
const RECLAIM_TO_FRACTION = 0.9;

/** @param {Api.LimitUse} use */
const ownValue = ({ limit, isDefault }) => (isDefault ? null : (limit ?? UNLIMITED));

/** @param {string} scope @param {string} name @param {Api.LimitUse} use */
function openEditor(scope, name, use) {
  const { limit, used } = use;
  const [label, formatAmount, help] = LIMITS[name];
  const unit = name.includes("Bytes") ? SIZE : COUNT;
  const chosen = ({ mode, value }) => ({ custom: value, unlimited: UNLIMITED, default: null })[mode];
  const path = scopePath(scope, "limits");
  /** @returns {Api.Request} */
  const request = (values) => ({ method: "POST", path, body: { [name]: chosen(values) } });

  function describe(value) {
    if (value === null) return "the server's default";
    return value === UNLIMITED ? "no limit" : unit.format(value);
  }

  async function review(values) {
    const value = chosen(values);
    const isReached = values.mode === "custom" && value !== limit && used >= value;
    const isLower = values.mode === "custom" && value < (limit ?? Infinity);
    const effects = [
      name === "storageBytes" &&
        isLower &&
        used > value * RECLAIM_TO_FRACTION && {
          harmful: true,
          description: "deletes acknowledged messages before their retention ends",
        },
      isReached && { harmful: true, description: `blocks further use, which is ${formatAmount(used)} now` },
      value === null && {
        harmful: false,
        description: `applies the default to a use of ${formatAmount(used)}`,
      },
    ].filter(Boolean);
    const oldText = describe(limit ?? UNLIMITED);
    return { change: { target: scope }, label, oldText, newText: describe(value), effects };
  }

  reviewDialog({
    title: label,
    submitLabel: "Save",
    description: help,
    fields: [
      {
        name: "mode",
        label: "Limit",
        type: "select",
        options: { custom: "Set a value", unlimited: "No limit", default: "Use the server's default" },
        value: "custom",
      },
      {
        name: "value",
        label: "Value",
        required: true,
        when: ({ mode }) => mode === "custom",
        value: limit === null ? "" : unit.format(limit),
        help: `For example, ${unit.example}.`,
        errorCodes: ["invalid_parameter", "malformed_body"],
        formatLimit: unit.format,
        parse: (text) => Math.ceil(unit.parse(text)),
      },
    ],
    isUnchanged: (values) => chosen(values) === ownValue(use),
    review,
    request,
    seen: use,
    cli: (values) =>
      values.mode === "default"
        ? ["limits", "remove", scope, "--only", name]
        : ["limits", "set", scope, `${name}=${values.mode === "custom" ? values.value : "unlimited"}`],
    successMessage: "Saved the limit.",
  });
}
