/** The Schema tab. Its parameters are `version`, `view`, and `compare` for the other version of a diff. */

import {
  api,
  banner,
  button,
  byId,
  codeBlock,
  emptyState,
  facts,
  h,
  highlight,
  params,
  pill,
  poll,
  refusedReason,
  render,
  segmented,
  supports,
  timestamp,
} from "../kit/index.js";
import { textPreview, visible } from "../messages/values.js";
import { openCheck } from "../schema/check.js";
import { fieldTable, readableText, readFields } from "../schema/definition.js";
import { compareSchemas } from "../schema/diff.js";
import { loadStrategy, openStrategy, STRATEGIES } from "../schema/strategy.js";
import { topic } from "./store.js";

// A history can have megabytes, and changes rarely.
const INTERVAL_MS = 60_000;
const PROBLEM_PROPERTY = "scalable.problem";
const MAX_SHOWN_PROPERTIES = 20;

let shownData = null;
/** The readable form of Protobuf definitions, by version. */
const outlines = new Map();

/**
 * Return the latest version, the shown one, and the one that it is compared with.
 * @param {Api.PastSchema[]} versions
 */
function select(versions) {
  const numbered = (name) => versions.find(({ version }) => version === params.integer(name));
  const latest = versions.findLast(({ deleted }) => !deleted) ?? null;
  const shown = numbered("version") ?? latest ?? versions.at(-1);

  const others = versions.filter((other) => other !== shown);
  const earlier = others.filter(({ version }) => version < shown.version);
  const previous = earlier.findLast(({ deleted }) => deleted === shown.deleted) ?? earlier.at(-1);
  const compared = others.includes(numbered("compare")) ? numbered("compare") : (previous ?? others[0]);
  return { latest, shown, compared };
}

/** @param {Api.PastSchema} [schema] */
async function withOutline(schema) {
  if (schema?.type !== "PROTOBUF_NATIVE") return schema;
  if (!outlines.has(schema.version)) {
    const path = api.path("schemas", topic.name, "schema", schema.version);
    outlines.set(schema.version, (await api.get(path, { outline: true })).outline);
  }
  return { ...schema, outline: outlines.get(schema.version) };
}

async function load() {
  const [{ versions }, strategy] = await Promise.all([
    api.get(api.path("schemas", topic.name, "history")),
    supports("changeSchemas") ? loadStrategy() : null,
  ]);
  const { latest, shown, compared } = select(versions);
  return {
    versions,
    strategy,
    latest,
    shown: await withOutline(shown),
    compared: await withOutline(compared),
  };
}

/** @param {Api.PastSchema} schema @param {Api.PastSchema} latest */
const statePill = (schema, latest) =>
  schema.version === latest?.version ? pill("latest", "accent") : schema.deleted && pill("deleted");

/** @param {{versions: Api.PastSchema[], shown: Api.PastSchema, latest: Api.PastSchema}} data */
function versionList({ versions, shown, latest }) {
  /** @param {Api.PastSchema} schema */
  const item = (schema) =>
    h(
      "li",
      { key: schema.version },
      h(
        "button",
        {
          type: "button",
          class: "row nowrap",
          "aria-current": schema.version === shown.version,
          onclick: () => params.set({ version: schema.version, compare: null }),
        },
        h("b", {}, `Version ${schema.version}`),
        h("span", { class: "grow" }, statePill(schema, latest)),
        h("span", { class: "muted small" }, timestamp(schema.timestamp)),
      ),
    );
  return h("ol", { class: "schema-versions" }, versions.toReversed().map(item));
}

function strategyCard({ strategy, latest }) {
  if (!strategy) return h("p", { class: "muted" }, refusedReason("changeSchemas"));
  return [
    h(
      "div",
      { class: "row" },
      h("b", { class: "grow" }, strategy.applied),
      h("span", { class: "muted small" }, strategy.source),
    ),
    h("p", { class: "muted" }, `${STRATEGIES[strategy.applied]}.`),
    h(
      "div",
      { class: "row" },
      latest &&
        button("Check a new version", { key: "check", variant: "primary", onclick: () => openCheck(latest) }),
      button("Change strategy", { permission: "admin", onclick: () => openStrategy(strategy) }),
    ),
  ];
}

/** @param {{versions: Api.PastSchema[], shown: Api.PastSchema, compared: Api.PastSchema}} data */
function changesView({ versions, shown, compared }) {
  const [before, after] = [shown, compared].sort((a, b) => a.version - b.version);
  const { summary, lines } = compareSchemas(before, after);
  const options = versions
    .filter(({ version }) => version !== shown.version)
    .map(({ version }) =>
      h(
        "option",
        { key: version, value: version, selected: version === compared.version },
        `Version ${version}`,
      ),
    );
  const onchange = (event) => params.set({ compare: event.target.value });

  return [
    h(
      "div",
      { class: "row" },
      h(
        "label",
        { class: "row" },
        "Compare with",
        h("select", { key: shown.version, onchange }, options.reverse()),
      ),
      h("span", { class: "muted nowrap schema-direction" }, `From ${before.version} to ${after.version}`),
      summary,
    ),
    lines,
  ];
}

/** @param {Api.PastSchema} schema */
function definitionView(schema) {
  const properties = Object.entries(schema.properties).slice(0, MAX_SHOWN_PROPERTIES);
  const text = readableText(schema);
  return [
    text
      ? codeBlock(schema.outline ?? schema.data, "definition", highlight(visible(text)))
      : h("p", { class: "muted" }, `The type ${schema.type} has no definition.`),
    properties.length > 0 && [
      h("h3", {}, "Properties"),
      h(
        "div",
        { translate: "no" },
        facts(Object.fromEntries(properties.map(([name, value]) => [visible(name), textPreview(value)]))),
      ),
    ],
  ];
}

/** @param {Api.PastSchema} schema */
function notes(schema, latest) {
  const problem = schema.type === "NONE" && schema.properties[PROBLEM_PROPERTY];
  const register = !latest && button("Register a schema", { onclick: () => openCheck(null) });
  return [
    problem && banner({ tone: "warning", text: `Its values cannot be decoded: ${visible(problem)}.` }),
    schema.deleted &&
      banner({
        text: "This version was deleted, or came with copies such as dead letters. It only serves to read their values.",
        actions: register,
      }),
  ];
}

function versionCard(data) {
  const { shown, compared, latest } = data;
  const fields = readFields(shown);
  const views = {
    ...(fields.length > 0 && { fields: "Fields" }),
    definition: "Definition",
    ...(compared && { changes: "Changes" }),
  };
  const view = Object.keys(views).find((name) => name === params.get("view")) ?? Object.keys(views)[0];
  const content = {
    fields: () => fieldTable(fields),
    definition: () => definitionView(shown),
    changes: () => changesView(data),
  };

  return [
    h(
      "div",
      { class: "card-header" },
      h("h2", {}, `Version ${shown.version}`),
      pill(shown.type),
      h("span", { class: "grow" }, statePill(shown, latest)),
      segmented({
        label: "View",
        options: views,
        value: view,
        onchange: (name) => params.set({ view: name }),
      }),
    ),
    notes(shown, latest),
    h("div", { key: view, class: "stack" }, content[view]()),
  ];
}

function noSchema() {
  return emptyState({
    icon: "braces",
    title: "This topic has no schema",
    text: "A schema lets the server refuse incompatible producers, and show Avro and Protobuf values as JSON. A typed producer registers its schema when it connects.",
    actions: [
      button("Register a schema", {
        variant: "primary",
        permission: "produce",
        needs: "changeSchemas",
        onclick: () => openCheck(null),
      }),
      button("Connect an application", { href: topic.url("connect") }),
    ],
  });
}

function show(data) {
  shownData = data;
  const hasVersions = data.versions.length > 0;
  render(byId("version"), hasVersions ? versionCard(data) : noSchema());
  render(byId("strategy"), strategyCard(data));
  render(byId("versions"), hasVersions && versionList(data));
  byId("versions-card").hidden = !hasVersions;
}

const polling = poll({
  element: byId("schema"),
  load,
  show,
  intervalMs: INTERVAL_MS,
  dependsOn: ["version", "compare"],
});
params.subscribe(["view"], () => shownData && show(shownData));
topic.gone.then(polling.stop);
