/** A topic's settings, usage, properties and grants, and its deletion. */

import { showPermissions } from "../admin/grants.js";
import { scopeUrl } from "../admin/scopes.js";
import { showSettings } from "../admin/settings.js";
import {
  actionDialog,
  api,
  button,
  byId,
  can,
  config,
  facts,
  format,
  h,
  mergeFields,
  onAction,
  pageUrl,
  parsePairs,
  poll,
  render,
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
      ? facts(properties)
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
  const path = topic.path("properties");
  /** @returns {Api.Request} */
  const request = (body) => ({ method: "PUT", path, body });
  actionDialog({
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
    request: ({ properties }) => request(properties),
    send: async ({ properties }) => api.send(request(mergeFields(current, properties, await api.get(path)))),
    cli: ({ properties }) => [
      "topics",
      "properties",
      "set",
      topic.name,
      ...(Object.keys(properties).length ? toPairs(properties) : ["--clear"]),
    ],
    successMessage: "Saved the properties.",
  });
}

function parseObject(text) {
  if (!text.trim().startsWith("{")) throw new Error("Expected a JSON object.");
  return JSON.parse(text);
}

/** @param {Api.StatsSummary} stats */
function describeContents(stats) {
  return facts({
    Storage: `${format.bytes(stats.storageSize)} in ${format.count(stats.activeSegments, "active segment")}`,
    Backlog: `${format.count(stats.msgBacklog, "message")} in ${format.count(stats.subscriptions.length, "subscription")}`,
    Clients: `${format.count(stats.producerCount, "producer")}, ${format.count(
      stats.subscriptions.reduce((sum, each) => sum + each.consumerCount, 0),
      "consumer",
    )}`,
  });
}

function openDelete() {
  // A form preview would block the deletion of a topic whose stats cannot be read.
  const contents = h("div", { class: "preview", role: "status" });
  api
    .get(topic.path("stats", "summary"))
    .then(describeContents, (error) => error.message)
    .then((content) => render(contents, content));
  actionDialog({
    title: "Delete topic",
    permission: "admin",
    description: h(
      "div",
      { class: "stack" },
      `This deletes ${topic.name} with all its messages, subscriptions and grants. You cannot undo this.`,
      contents,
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
    confirmText: topic.shortName,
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

showPermissions(topic.name);
if (!config.attached) {
  showSettings(topic.name);
  poll({
    element: byId("properties"),
    load: () => api.get(topic.path("properties")),
    show: showProperties,
    intervalMs: 15_000,
  });
  render(
    byId("settings-tools"),
    can("lookup", config.pageNamespace) &&
      h("a", { href: scopeUrl(config.pageNamespace) }, "Namespace settings"),
  );
  render(
    byId("delete"),
    button("Delete topic", { icon: "trash-2", variant: "danger", permission: "admin", onclick: openDelete }),
  );
  topic.ready.then(() => onAction("delete", openDelete));
}
