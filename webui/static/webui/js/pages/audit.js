/** The audit log, with filters and the details of each event. */

import { actorLabel, openDetails, outcomePill } from "../admin/audit_event.js";
import {
  api,
  bindFilters,
  button,
  byId,
  emptyState,
  equivalents,
  format,
  h,
  openDialog,
  params,
  remoteTable,
  render,
} from "../kit/index.js";

const TEXT_FILTERS = ["actor", "action", "target", "outcome"];
const TIME_FILTERS = { from: "fromMs", to: "toMs" };
const filters = [...bindFilters(byId("filters")), ...Object.values(TIME_FILTERS)];

const criteria = () =>
  Object.fromEntries([
    ...TEXT_FILTERS.map((name) => [name, params.get(name)]),
    ...Object.values(TIME_FILTERS).map((name) => [name, params.integer(name)]),
    ["withReads", params.get("withReads")],
  ]);

const filterColumn = (label, name, content = (event) => event[name]) => ({
  label,
  cell: (event) =>
    h(
      "button",
      {
        type: "button",
        class: "filter-value",
        title: `Filter by this ${name}`,
        onclick: () => params.set({ [name]: event[name] }),
      },
      content(event),
    ),
});

/** A token's target has only its id. @param {Api.AuditEvent} event */
function targetLabel({ target, before, after }) {
  const role = target.startsWith("tokens/") && (after ?? before)?.role;
  return [target, role && h("span", { class: "muted" }, ` of ${role}`)];
}

/** @type {import("../kit/table.js").Column<Api.AuditEvent>[]} */
const columns = [
  { label: "Time", cell: (event) => h("span", { class: "muted nowrap" }, format.dateTime(event.atMs)) },
  filterColumn("Actor", "actor", actorLabel),
  filterColumn("Action", "action", (event) => h("b", {}, event.action)),
  filterColumn("Target", "target", targetLabel),
  filterColumn("Outcome", "outcome", outcomePill),
  {
    label: "Change",
    numeric: true,
    cell: (event) => button("Details", { onclick: () => openDetails(event) }),
  },
];

/** The input shows the chosen zone. The URL holds Unix time, so that a link means the same in every time zone. */
function bindTime(input, name) {
  function show() {
    const timeMs = params.integer(name, NaN);
    if (input !== document.activeElement) input.value = format.inputTime(timeMs);
  }
  show();
  params.subscribe([name], show);
  input.addEventListener("change", () =>
    params.set({ [name]: input.value && Math.max(0, format.parseInputTime(input.value)) }),
  );
}

async function load(query) {
  const { events, nextOffset } = await api.get("audit", { ...criteria(), ...query });
  for (const name of events.length ? TEXT_FILTERS : []) {
    const values = new Set(events.map((event) => event[name]));
    render(
      byId(`${name}-values`),
      [...values].sort().map((value) => h("option", { value })),
    );
  }
  return { rows: events, nextOffset };
}

function openExport() {
  const query = criteria();
  const options = [
    ...TEXT_FILTERS.map((name) => [`--${name}`, query[name]]),
    ...Object.entries(TIME_FILTERS).map(([option, name]) => [
      `--${option}`,
      query[name] && new Date(query[name]).toISOString(),
    ]),
  ].filter(([, value]) => value);
  openDialog({
    title: "Export events",
    content: h(
      "div",
      { class: "form" },
      h(
        "p",
        { class: "muted" },
        "The CLI exports all matching events as JSON Lines. The REST API returns them in pages.",
      ),
      equivalents({ path: "audit", query }, ["audit", "export", ...options.flat()]),
    ),
  });
}

for (const [id, name] of Object.entries(TIME_FILTERS)) bindTime(byId(id), name);
render(
  byId("actions"),
  button("Clear filters", {
    onclick: () => params.set(Object.fromEntries(filters.map((name) => [name, null]))),
  }),
  button("CLI and curl", { icon: "terminal", onclick: openExport }),
);
remoteTable(byId("events"), {
  label: "Audit events",
  columns,
  key: (event) => event.eventId,
  dependsOn: filters,
  load,
  empty: () =>
    emptyState({
      icon: "search",
      title: "No matching events",
      text: "Actor, action and outcome must match exactly. The target is a role or the start of a name. A user's role is user:NAME.",
    }),
});
