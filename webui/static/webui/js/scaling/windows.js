/** List and edit the scaling windows of namespaces and topics. */

import { resolveScope, scopeUrl, suggestScopes } from "../admin/scopes.js";
import { DURATION } from "../admin/units.js";
import {
  actionDialog,
  api,
  banner,
  button,
  config,
  format,
  h,
  pill,
  remoteTable,
  resourceName,
  topicUrl,
  withoutScheme,
} from "../kit/index.js";
import { describeMinimums, formatMinConsumers, parseMinConsumers } from "./min_consumers.js";
import { withLabels } from "./policy_fields.js";

const EXAMPLE_CRON = "45 7 * * MON-FRI";
const MAX_NAMED_TOPICS = 20;

const isTopic = (scope) => scope.split("/").length === 3;
/** @param {Api.ScalingWindow} entry */
const label = (entry) => entry.name || entry.cron || entry.startsAt;
const path = (scope, ...rest) =>
  api.path(isTopic(scope) ? "scalable" : "namespaces", scope, "scalingWindows", ...rest);

function parseScope(text) {
  const scope = withoutScheme(text);
  if (/^[^/]+(\/[^/]+){1,2}$/.test(scope)) return scope;
  throw new Error("Enter tenant/namespace or tenant/namespace/topic.");
}

const SCOPE_FIELD = {
  name: "scope",
  label: "Namespace or topic",
  get value() {
    return config.namespace;
  },
  placeholder: "tenant/namespace/topic",
  suggestions: [],
  required: true,
  resolve: resolveScope,
  parse: parseScope,
  errorCodes: ["topic_not_found", "namespace_not_found"],
};

/** @param {Partial<Api.ScalingWindow>} entry @returns {import("../kit/fields.js").Field[]} */
const windowFields = (entry) => [
  {
    name: "name",
    label: "Name",
    value: entry.name,
    required: true,
    maxlength: 200,
    errorCodes: ["already_exists"],
  },
  {
    name: "kind",
    label: "Opens",
    type: "select",
    options: { once: "Once", recurring: "Repeatedly" },
    value: entry.cron ? "recurring" : "once",
  },
  {
    name: "startsAt",
    label: "Date and time",
    type: "datetime-local",
    value: entry.startsAt,
    required: true,
    when: ({ kind }) => kind === "once",
    errorCodes: ["scaling_window_ended"],
  },
  {
    name: "cron",
    label: "Opens at (cron)",
    value: entry.cron ?? EXAMPLE_CRON,
    required: true,
    when: ({ kind }) => kind === "recurring",
    help: `Minute, hour, day, month and day of week. ${EXAMPLE_CRON} is 07:45 on weekdays. A topic's recurring windows replace those of its namespace.`,
  },
  {
    name: "timeZone",
    label: "Time zone",
    value: entry.timeZone,
    required: true,
    suggestions: ["UTC", ...Intl.supportedValuesOf("timeZone")],
  },
  {
    name: "durationSeconds",
    label: "Stays open for",
    value: DURATION.format(entry.durationSeconds),
    required: true,
    parse: (text) => Math.ceil(DURATION.parse(text)),
    formatLimit: DURATION.format,
    help: "Such as 90 min or 3 d.",
  },
  {
    name: "minSegments",
    label: "Minimum segments",
    type: "number",
    min: 1,
    value: entry.minSegments,
    required: true,
    errorCodes: ["policy_invalid"],
  },
  {
    name: "minConsumers",
    label: "Minimum consumers",
    value: formatMinConsumers(entry.minConsumers),
    placeholder: "Optional",
    parse: parseMinConsumers,
    help: "By subscription, such as billing=8, audit=2. It raises the suggested consumers.",
    errorCodes: ["subscription_not_found"],
  },
];

/** The server's message is about the whole policy, which this dialog does not show. */
function explainViolations(error) {
  if (error.code !== "policy_invalid") throw error;
  throw new api.ApiError(error.status, {
    code: error.code,
    reason: `${withLabels(error.fields.violations.join(". "))}.`,
    hint: "Enter fewer segments, or change the autoscaling policy first.",
  });
}

/** @param {Api.ScalingWindowPreview} preview */
function describeCaps({ cappedTopics, total }) {
  if (total === 0) return null;

  const named = cappedTopics.slice(0, MAX_NAMED_TOPICS);
  const names = named.map(({ topic, maxSegments }) => `${topic.split("/")[2]} (${maxSegments})`);
  return banner({
    tone: "warning",
    title: `A lower maximum caps this window for ${format.count(total, "topic")}.`,
    text: names.join(", ") + (total > named.length ? ` and ${format.number(total - named.length)} more` : ""),
  });
}

/** @param {?Api.ScalingWindow} existing @param {() => void} [onSuccess] */
function openEditor(existing, onSuccess) {
  const fixedScope = existing?.scope ?? config.topic;
  const entry = existing ?? { durationSeconds: 7200, minSegments: 4, timeZone: format.timeZone() };

  /** @returns {Api.Request} */
  const request = ({
    scope = fixedScope,
    name,
    cron,
    startsAt,
    timeZone,
    durationSeconds,
    minSegments,
    minConsumers,
  }) => ({
    method: "POST",
    path: path(scope),
    query: existing ? { replaces: existing.id } : { createOnly: true },
    body: {
      name,
      cron,
      startsAt,
      timeZone,
      durationSeconds,
      minSegments,
      minConsumers: minConsumers || undefined,
    },
  });

  const dialog = actionDialog({
    title: existing ? `Edit ${label(existing)}` : "Add a scaling window",
    submitLabel: "Save window",
    description:
      "Topics split when the window opens, even if they are idle. Start a few minutes before the peak.",
    fields: [...(fixedScope ? [] : [SCOPE_FIELD]), ...windowFields(entry)],
    request,
    seen: existing,
    submitsEarly: true,
    async preview(values) {
      /** @type {Api.ScalingWindowPreview} */
      const effect = await api.send({ ...request(values), query: { preview: true } });
      const warnings = (effect.warnings ?? []).map((title) => banner({ tone: "warning", title }));
      return effect.total > 0 || warnings.length > 0 ? [describeCaps(effect), ...warnings] : null;
    },
    send: (values) => api.send(request(values)).catch(explainViolations),
    cli: ({
      scope = fixedScope,
      name,
      cron,
      startsAt,
      timeZone,
      durationSeconds,
      minSegments,
      minConsumers,
    }) => [
      ...["autoscale", "set-schedule", scope, name],
      ...(startsAt ? ["--at", startsAt] : ["--cron", cron]),
      ...["--time-zone", timeZone, "--duration", `${durationSeconds}s`, "--min-segments", minSegments],
      ...Object.entries(minConsumers || {}).flatMap((pair) => ["--min-consumers", pair.join("=")]),
    ],
    successMessage: "Saved the scaling window.",
    onSuccess,
  });
  if (!fixedScope) suggestScopes(dialog.querySelector("[name=scope]"));
}

/** @param {Api.ScalingWindow} window */
function describeRemoval({ scope, cron, ended }) {
  if (ended) return "The window has ended, so nothing else changes.";
  const inheritance = cron ? " Without recurring windows of its own, it inherits them." : "";
  return `${scope} no longer scales ahead of this peak.${inheritance}`;
}

/** @param {Api.ScalingWindow} entry */
function openRemoval(entry) {
  actionDialog({
    title: `Remove ${label(entry)}`,
    submitLabel: "Remove window",
    danger: true,
    description: describeRemoval(entry),
    request: () => ({ method: "DELETE", path: path(entry.scope, entry.id) }),
    seen: entry,
    cli: () => ["autoscale", "remove-schedule", entry.scope, entry.id],
    successMessage: "Removed the scaling window.",
  });
}

/**
 * A button that adds a window to the page's topic, or else to a scope that the user enters.
 * @param {{variant?: string, onSuccess?: () => void}} [options]
 */
export const addWindowButton = ({ variant, onSuccess } = {}) =>
  button("Add window…", {
    icon: "calendar-plus",
    variant,
    permission: "admin",
    scope: config.topic,
    onclick: () => openEditor(null, onSuccess),
  });

/** @param {Api.ScalingWindow} window */
function scopeCell({ scope }) {
  if (!scope)
    return [h("b", {}, "Server default"), h("p", { class: "muted small" }, "Inherited by all topics")];
  if (isTopic(scope)) return resourceName(scope, topicUrl(scope, "autoscaling"));
  return [
    h("a", { href: scopeUrl(scope) }, scope),
    h("p", { class: "muted small" }, "Inherited by its topics"),
  ];
}

/** @param {Api.ScalingWindow} entry */
const windowCell = (entry) =>
  h(
    "div",
    { class: "sentence" },
    h("b", {}, label(entry)),
    h(
      "p",
      { class: "muted" },
      `${entry.description} (${entry.timeZone}), keep at least ${describeMinimums(entry)} for ${DURATION.format(entry.durationSeconds)}.`,
    ),
    (entry.warnings ?? []).map((text) => h("p", { class: "small" }, pill("Limited", "warning"), " ", text)),
  );

/** @param {Api.ScalingWindow} window */
function statusCell({ enabled, open, ended, startsAt, minConsumers }) {
  if (ended) return pill("Ended");
  // Consumers start even if the segments do not scale.
  if (!enabled && !formatMinConsumers(minConsumers)) return pill("Autoscaling off", "warning");
  if (open) return pill("Open", "success");
  return startsAt ? pill("Upcoming", "accent") : pill("Closed");
}

const opening = (timeMs, none = "–") =>
  timeMs === null
    ? none
    : h(
        "div",
        { class: "nowrap" },
        format.dateTime(timeMs).replace(/:00 /, " "),
        h("p", { class: "muted small" }, format.relative(timeMs)),
      );

/** @param {Api.ScalingWindow} entry */
function actions(entry) {
  const action = (verb, open) =>
    button(`${verb}…`, {
      permission: "admin",
      scope: entry.scope,
      "aria-label": `${verb} ${label(entry)}`,
      onclick: () => open(entry),
    });
  return (
    entry.scope &&
    h("div", { class: "row nowrap form-buttons" }, action("Edit", openEditor), action("Remove", openRemoval))
  );
}

/** List the windows of the page's topic, or else of the selected namespace. `empty` returns the empty state. */
export function mountWindows(element, empty) {
  const selector = config.topic ? { topic: config.topic } : { namespace: config.namespace };

  return remoteTable(element, {
    label: "Scaling windows",
    prefix: "windows-",
    key: ({ scope, id }) => `${scope} ${id}`,
    async load(query) {
      const page = await api.get("scalable-windows", { ...selector, ...query });
      return { ...page, rows: page.windows };
    },
    columns: /** @type {import("../kit/table.js").Column<Api.ScalingWindow>[]} */ ([
      { label: "Window", cell: windowCell },
      !config.topic && { label: "Applies to", cell: scopeCell },
      { label: "Status", cell: statusCell },
      {
        label: "Last opening",
        priority: 2,
        cell: (entry) => opening(entry.lastOpeningMs, entry.scope ? "Never opened" : "Unknown"),
      },
      { label: "Next opening", phoneLabel: true, cell: (entry) => opening(entry.nextOpeningMs) },
      { label: "Actions", numeric: true, cell: actions },
    ]).filter(Boolean),
    empty,
  });
}
