/** A topic's settings, usage, properties and grants, and its deletion. */

import { changeDialog } from "../admin/changes.js";
import {
  findSharedSchemaWarning,
  isProtected,
  listDependents,
  loadDependents,
  whenLoaded,
} from "../admin/dependents.js";
import { showPermissions } from "../admin/grants.js";
import { scopeUrl } from "../admin/scopes.js";
import { showPulsarSettings, showSettings } from "../admin/settings.js";
import {
  actionDialog,
  api,
  banner,
  button,
  byId,
  can,
  config,
  facts,
  format,
  h,
  onAction,
  pageUrl,
  parsePairs,
  poll,
  render,
  supports,
} from "../kit/index.js";
import { topic } from "./store.js";

function showProperties(properties) {
  render(
    byId("properties-tools"),
    button("Edit", {
      "aria-label": "Edit properties",
      permission: "admin",
      onclick: () => openProperties(properties),
    }),
  );
  render(
    byId("properties"),
    Object.keys(properties).length
      ? h("div", { translate: "no" }, facts(properties))
      : h("p", { class: "muted" }, "Add properties, such as team=sales, to filter topics by them."),
  );
}

function openProperties(current) {
  const toPairs = (properties) => Object.entries(properties).map((pair) => pair.join("="));
  // Lines of key=value cannot represent every property, and saving must not alter the ones that the user left
  // alone.
  const fitsLine = (text) => text === text.trim() && /^.*$/.test(text);
  const editor = Object.entries(current).every(
    ([key, value]) => /^[^=]+$/.test(key) && fitsLine(key) && fitsLine(value),
  )
    ? { value: toPairs(current).join("\n"), parse: parsePairs, help: "Enter one key=value pair per line." }
    : {
        value: JSON.stringify(current, null, 2),
        parse: parseObject,
        help: "Enter a JSON object with string values.",
      };

  changeDialog({
    title: "Edit properties",
    submitLabel: "Save",
    fields: [
      {
        name: "properties",
        label: "Properties",
        type: "textarea",
        rows: 8,
        errorCodes: ["malformed_body"],
        ...editor,
      },
    ],
    changes: ({ properties }) => [
      { target: topic.name, setting: "properties", old: current, new: properties },
    ],
    seen: current,
    cli: ({ properties }) => [
      "topics",
      "properties",
      "set",
      topic.name,
      ...(Object.keys(properties).length ? [...toPairs(properties), "--replace"] : ["--clear"]),
    ],
    successMessage: "Saved the properties.",
  });
}

function parseObject(text) {
  if (!text.trim().startsWith("{")) throw new Error("Expected a JSON object.");
  return JSON.parse(text);
}

/** @param {(shown: object) => void} onLoad */
async function describeDeletion(onLoad) {
  const [dependents, hasProtection, schemaWarning] = await Promise.all([
    loadDependents(topic.name),
    isProtected(topic.name),
    findSharedSchemaWarning(topic.name),
  ]);
  onLoad(dependents.stats);
  const { storageSize, producerCount } = dependents.stats;
  const producers = format.count(producerCount, "connected producer");
  return [
    hasProtection &&
      banner({
        tone: "warning",
        title: "This topic is protected from deletion.",
        text: "To delete it, first turn off Deletion protection in its settings.",
      }),
    schemaWarning && banner({ tone: "warning", title: schemaWarning }),
    h("p", {}, `It stores ${format.bytes(storageSize)}, and has ${producers}.`),
    listDependents(dependents),
  ];
}

function openDelete() {
  // The dialog lists the subscriptions, so only one that is created after that list is a conflict.
  let shown;
  actionDialog({
    title: "Delete topic",
    seen: () => shown,
    permission: "admin",
    description: h(
      "div",
      { class: "stack" },
      `This deletes ${topic.name} with all its messages, subscriptions and grants. You cannot undo this.`,
      whenLoaded(
        describeDeletion((loaded) => {
          shown = loaded;
        }),
      ),
    ),
    fields: [
      {
        name: "force",
        label: "Force: delete the topic even if it is in use",
        type: "checkbox",
        errorCodes: ["topic_in_use", "segment_claimed", "replication_pending"],
        help: "Disconnects producers and consumers, and abandons unfinished splits and merges. Without this, they prevent the deletion.",
      },
    ],
    confirmText: topic.name,
    request: ({ force }) => ({
      method: "DELETE",
      path: topic.path(),
      query: { force },
      headers: { Prefer: "respond-async" },
    }),
    cli: ({ force }) => ["topics", "delete", topic.name, ...(force ? ["--force"] : [])],
    onSuccess: () => location.assign(pageUrl("topics")),
  });
}

const namespaceLink =
  can("lookup", config.pageNamespace) &&
  h("a", { href: scopeUrl(config.pageNamespace) }, "Namespace settings");

showPermissions(topic.name);
if (supports("settings")) {
  showSettings(topic.name);
  poll({
    element: byId("properties"),
    load: () => api.get(topic.path("properties")),
    show: showProperties,
    intervalMs: 15_000,
  });
  render(byId("settings-tools"), namespaceLink);
} else {
  showPulsarSettings(topic.name);
  render(byId("namespace-link"), namespaceLink);
}
render(
  byId("delete"),
  button("Delete topic", {
    icon: "trash-2",
    variant: "danger",
    permission: "admin",
    needs: "deleteTopic",
    onclick: openDelete,
  }),
);
if (supports("deleteTopic")) topic.ready.then(() => onAction("delete", openDelete));
