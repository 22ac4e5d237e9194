/** List and edit the scaling windows of namespaces and topics. */

import { DURATION } from "../admin/units.js";
import {
  actionDialog,
  api,
  button,
  config,
  emptyState,
  format,
  h,
  pageUrl,
  pill,
  remoteTable,
  topicUrl,
} from "../kit/index.js";

const EXAMPLE = { name: "", cron: "45 7 * * MON-FRI", durationSeconds: 7200, minSegments: 4 };
const isTopic = (scope) => scope.split("/").length === 3;
const label = (entry) => entry.name || entry.cron;
const path = (scope, ...rest) =>
  api.path(isTopic(scope) ? "scalable" : "namespaces", scope, "scalingWindows", ...rest);

function parseScope(text) {
  if (/^[^/]+(\/[^/]+){1,2}$/.test(text)) return text;
  throw new Error("Enter tenant/namespace or tenant/namespace/topic.");
}

function openEditor(existing, suggestions) {
  const entry = existing ?? { ...EXAMPLE, timeZone: format.timeZone() };
  const scopeField = {
    name: "scope",
    label: "Namespace or topic",
    value: config.namespace,
    suggestions,
    required: true,
    parse: parseScope,
    errorCodes: ["topic_not_found", "namespace_not_found"],
    help: "A namespace's windows apply to its topics, except those with windows of their own.",
  };
  actionDialog({
    title: existing ? `Edit ${label(existing)}` : "Add a scaling window",
    submitLabel: "Save window",
    description:
      "Topics split when the window opens, even if they are idle. Start a few minutes before the peak.",
    fields: [
      ...(existing ? [] : [scopeField]),
      {
        name: "name",
        label: "Name",
        value: entry.name,
        required: true,
        maxlength: 200,
        help: "Replaces any window there with the same name.",
      },
      {
        name: "cron",
        label: "Opens at (cron)",
        value: entry.cron,
        required: true,
        help: "Minute, hour, day, month and day of week. The example 45 7 * * MON-FRI is 07:45 on weekdays.",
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
        help: "Such as 90 min or 3 h.",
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
    ],
    request: ({ scope = existing.scope, ...body }) => ({
      method: "POST",
      path: path(scope),
      query: { replaces: existing?.id },
      body,
    }),
    cli: ({ scope = existing.scope, name, cron, timeZone, durationSeconds, minSegments }) => [
      ...["autoscale", "set-schedule", scope, name, "--cron", cron, "--time-zone", timeZone],
      ...["--duration", `${durationSeconds}s`, "--min-segments", minSegments],
    ],
    successMessage: "Saved the scaling window.",
  });
}

function openRemoval(entry) {
  actionDialog({
    title: `Remove ${label(entry)}`,
    submitLabel: "Remove window",
    danger: true,
    description: `${entry.scope} no longer scales ahead of this peak. Without windows of its own, it inherits them.`,
    request: () => ({ method: "DELETE", path: path(entry.scope, entry.id) }),
    cli: () => ["autoscale", "remove-schedule", entry.scope, entry.id],
    successMessage: "Removed the scaling window.",
  });
}

export function addWindowButton() {
  async function onclick() {
    // The suggestions are optional.
    const { topics } = await api
      .get("scalable-topics", { namespace: config.namespace })
      .catch(() => ({ topics: [] }));
    openEditor(null, [
      ...new Set(topics.flatMap(({ namespace, name }) => [namespace, `${namespace}/${name}`])),
    ]);
  }
  return button("Add window…", {
    icon: "plus",
    variant: "primary",
    permission: "admin",
    scope: null,
    onclick,
  });
}

function scopeCell({ scope }) {
  if (!scope)
    return [h("b", {}, "Server default"), h("p", { class: "muted small" }, "Topics without other windows")];
  const href = isTopic(scope) ? topicUrl(scope, "autoscaling") : pageUrl("autoscaler", { namespace: scope });
  return [
    h("a", { href, class: "window-scope truncate", title: scope }, scope),
    h("p", { class: "muted small" }, isTopic(scope) ? "Topic" : "Namespace"),
  ];
}

const windowCell = (entry) =>
  h(
    "div",
    { class: "window-text" },
    h("b", {}, label(entry)),
    h(
      "p",
      { class: "muted" },
      `${entry.description} (${entry.timeZone}), keep at least ${format.count(entry.minSegments, "segment")} for ${DURATION.format(entry.durationSeconds)}.`,
    ),
  );

function statusCell({ enabled, open }) {
  if (!enabled) return pill("Autoscaling off", "warning");
  return open ? pill("Open", "success") : pill("Closed");
}

const opening = (timeMs) =>
  timeMs === null
    ? "–"
    : h(
        "div",
        { class: "nowrap", title: format.dateTime(timeMs) },
        format.period(timeMs),
        h("p", { class: "muted small" }, format.relative(timeMs)),
      );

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
    h("div", { class: "row nowrap" }, action("Edit", openEditor), action("Remove", openRemoval))
  );
}

export function mountWindows(element) {
  return remoteTable(element, {
    label: "Scaling windows",
    prefix: "windows-",
    key: ({ scope, id }) => `${scope} ${id}`,
    async load(query) {
      const page = await api.get("scalable-windows", { namespace: config.namespace, ...query });
      return { ...page, rows: page.windows };
    },
    columns: [
      { label: "Window", cell: windowCell },
      { label: "Applies to", cell: scopeCell },
      { label: "Status", cell: statusCell },
      { label: "Last opening", cell: (entry) => opening(entry.lastOpeningMs) },
      { label: "Next opening", cell: (entry) => opening(entry.nextOpeningMs) },
      { label: "Actions", cell: actions },
    ],
    empty: () =>
      emptyState({
        icon: "calendar-clock",
        title: "No scaling windows",
        text: "A window raises a topic's minimum segment count at set times, so that it is ready for a known peak.",
      }),
  });
}
