/** The Connect tab. */

import { listDependents, loadDependents } from "../admin/dependents.js";
import { attachedSnippets, binaryUrl } from "../develop/pulsar_snippets.js";
import { connectSnippets, languages, serverUrl, snippetBlocks } from "../develop/snippets.js";
import {
  api,
  banner,
  button,
  byId,
  can,
  codeBlock,
  h,
  pageUrl,
  params,
  poll,
  render,
  segmented,
  supports,
} from "../kit/index.js";
import { mountProducers } from "./producers.js";
import { topic } from "./store.js";

const TEXT_SCHEMAS = ["NONE", "STRING"];
const UNKNOWN_SCHEMA = "UNKNOWN";
const SCHEMA_INTERVAL_MS = 30_000;
/** @type {?string} */
let schemaType = null;

/** Return the type of the topic's schema, or null if its consumers can read any text. */
async function loadSchemaType() {
  try {
    const { type } = await api.get(api.path("schemas", topic.name, "schema"));
    return TEXT_SCHEMAS.includes(type) ? null : type;
  } catch (error) {
    if (error.code === "schema_not_found") return null;
    throw error;
  }
}

const schemaBanner = () =>
  banner({
    title: `This topic has a schema of the type ${schemaType}.`,
    text: "Replace the names that start with YOUR_. Consumers will receive what you send.",
    actions: button("View the schema", { href: topic.url("schema") }),
  });

function showSnippets() {
  const value = Object.keys(languages()).find((name) => name === params.get("language")) ?? "python";
  render(
    byId("languages"),
    segmented({
      label: "Language",
      options: languages(),
      value,
      onchange: (language) => params.set({ language }),
    }),
  );

  const snippets = connectSnippets(topic.name, schemaType)[value];
  render(byId("snippets"), schemaType && schemaBanner(), snippetBlocks(snippets));
}

function mountLocal() {
  const { stop } = poll({
    element: byId("snippets"),
    load: loadSchemaType,
    show(type) {
      schemaType = type;
      showSnippets();
    },
    intervalMs: SCHEMA_INTERVAL_MS,
  });
  topic.gone.then(stop);
  params.subscribe(["language"], showSnippets);

  render(
    byId("connection"),
    codeBlock(serverUrl(), "server URL"),
    binaryUrl() && codeBlock(binaryUrl(), "Pulsar service URL"),
    codeBlock(`topic://${topic.name}`, "topic name"),
    h(
      "p",
      { class: "muted" },
      "Your application needs a token whose role has the produce or consume permission on this topic.",
    ),
    can("superuser")
      ? button("Manage access", { icon: "key-round", href: pageUrl("access") })
      : h("p", {}, "Ask an administrator for a token."),
  );
}

/** Only superusers may read a cluster's addresses. The schema needs an allowance and a reachable cluster. */
async function loadAttached() {
  const { cluster, remoteName } = await api.get(topic.path("attachment"));
  const settings = can("superuser") ? await api.get(api.path("scalable-attachments", cluster)) : null;
  const type = supports("readSchemas") ? await loadSchemaType().catch(() => UNKNOWN_SCHEMA) : UNKNOWN_SCHEMA;
  return { cluster, remoteName, serviceUrl: settings?.serviceUrl, type };
}

function showAttached({ cluster, remoteName, serviceUrl, type }) {
  const isTyped = type !== null;
  const schemaNote =
    type === UNKNOWN_SCHEMA
      ? "The topic's schema is unknown here."
      : `The topic has a schema of the type ${type}.`;
  render(
    byId("snippets"),
    isTyped &&
      h(
        "p",
        { class: "muted" },
        `${schemaNote} Replace the names that start with YOUR_. Consumers will receive what you send.`,
      ),
    snippetBlocks(attachedSnippets(remoteName, { serviceUrl, isTyped })),
  );
  render(
    byId("connection"),
    serviceUrl && codeBlock(serviceUrl, "Pulsar service URL"),
    codeBlock(remoteName, "topic name"),
    h(
      "p",
      { class: "muted" },
      `Applications connect to Pulsar cluster ${cluster}, with Pulsar's credentials. This server's tokens and grants do not apply there.`,
    ),
    !serviceUrl && h("p", {}, "Ask the cluster's administrator for its service URL."),
  );
}

function mountAttached() {
  const { stop } = poll({
    element: byId("snippets"),
    load: loadAttached,
    show: showAttached,
    intervalMs: SCHEMA_INTERVAL_MS,
  });
  topic.gone.then(stop);
}

if (supports("consume")) mountLocal();
else mountAttached();
mountProducers(byId("producers"));

const dependentsPoll = poll({
  element: byId("dependents"),
  load: () => loadDependents(topic.name),
  show: (dependents) => render(byId("dependents"), listDependents(dependents)),
});
topic.gone.then(dependentsPoll.stop);
