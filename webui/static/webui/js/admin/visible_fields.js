/** The editor of the setting `visibleFields`. */

import { uniqueId } from "../kit/dom.js";
import { api, banner, h, loadingState, render } from "../kit/index.js";
import { describeMasked } from "../messages/masked.js";
import { scopeLevel } from "./scopes.js";

const PREVIEW_CANDIDATES = 20;

/** @param {string} name @param {?string[]} [entries] @returns {import("../kit/fields.js").Field} */
export const entriesField = (name, entries) => ({
  name,
  label: "Fields",
  type: "textarea",
  rows: 5,
  required: true,
  when: ({ mode }) => mode === "custom",
  value: (entries ?? []).filter((entry) => entry !== "none").join("\n"),
  placeholder: "value.status\nvalue.items.sku\nproperties.region",
  help: "One in each line: key, properties.NAME or value.PATH. A path passes through lists, and must end at a plain value.",
  errorCodes: ["invalid_parameter"],
});

/**
 * Show a recent message as the server would mask it.
 * @param {string} scope A topic or a namespace. @param {?string} entries Null inherits.
 */
export function maskingPreview(scope, entries) {
  const content = h("div", { class: "stack" }, loadingState());
  loadPreview(scope, entries).then(
    (nodes) => render(content, nodes),
    (error) => render(content, banner({ tone: "warning", title: "No preview", text: error.message })),
  );
  // A new key makes `render` insert this element, instead of patching the last preview.
  return h(
    "section",
    { class: "stack", key: uniqueId() },
    h("h3", {}, "What a role with the inspect permission sees"),
    content,
  );
}

/** @param {string} scope @param {?string} entries */
async function loadPreview(scope, entries) {
  const isTopic = scopeLevel(scope) === "topic";
  const topic = isTopic ? scope : await findLargestTopic(scope);
  const note = (/** @type {string} */ text) => h("p", { class: "muted small" }, text);
  if (!topic) return note("The namespace has no topic yet.");

  const visibleFields = entries ?? (isTopic ? null : "none");
  const query = { preview: true, visibleFields, order: "newest", count: PREVIEW_CANDIDATES };
  const page = await api.get(api.path("scalable", topic, "maskedMessages"), query);
  if (page.messages.length === 0) return note(`${topic} has no message to show.`);

  const message = page.messages.find(({ value }) => value !== "{}") ?? page.messages[0];
  return [
    note(`A recent message of ${topic}${isTopic ? "" : ", if that topic inherits the setting"}.`),
    describeMasked(message),
  ];
}

/** @param {string} namespace */
async function findLargestTopic(namespace) {
  const { topics } = await api.get("scalable-topics", {
    namespace,
    sort: "storage",
    descending: true,
    limit: 1,
  });
  return topics.length > 0 ? `${namespace}/${topics[0].name}` : null;
}
