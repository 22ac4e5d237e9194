/**
 * Masked messages, which a user with the inspect permission gets in place of whole ones.
 *
 * The server masks them. This module lets the list treat them like others, and marks what is hidden.
 * @typedef {Api.BrowsedMessage & {maskedId?: string, visibleFields?: string[]}} Listed
 */

import { banner, can, codeBlock, facts, format, h, pill } from "../kit/index.js";
import { indentJson } from "./json_text.js";
import { textPreview, visible } from "./values.js";

export const isMasked = () => !can("read") && can("inspect");

export const hiddenPill = () => h("span", { title: "Requires the read permission." }, pill("hidden"));

/** @param {Api.MaskedPage} page @returns {any} */
export const toListedPage = (page) => ({
  ...page,
  messages: page.messages.map(({ id, ...parts }) => ({
    maskedId: id,
    visibleFields: page.visibleFields,
    ...parts,
  })),
});

/** The reverse of `toListedPage`, for one message. @param {Listed} message */
export const toMaskedMessage = ({ maskedId, storedAtMs, key, value, properties }) => ({
  id: maskedId,
  storedAtMs,
  key,
  value,
  properties,
});

/** @param {{key?: ?string}} message */
export const keyPreview = ({ key }) => (key === undefined ? hiddenPill() : textPreview(key, "no key"));

/** @param {{value?: ?string}} message */
export const maskedValuePreview = ({ value }) => (value === "{}" ? hiddenPill() : textPreview(value));

/** @param {string[]} entries */
export function maskedNotice(entries) {
  /** A filter takes a name without its prefix. @param {string} label @param {string} prefix */
  function list(label, prefix) {
    const names = entries
      .filter((entry) => entry.startsWith(prefix))
      .map((entry) => entry.slice(prefix.length));
    const nodes = names.map((name, index) => [index > 0 && ", ", h("code", {}, visible(name))]);
    return names.length > 0 && [`${label}: `, nodes, ". "];
  }
  const listed = [
    list("Fields", "value."),
    list("Properties", "properties."),
    entries.includes("key") && "The key. ",
  ];
  return banner({
    title: entries.length > 0 ? "You can see and search only these parts" : "All fields are hidden",
    text: [
      entries.length > 0 ? listed : "An administrator can list fields under Settings, in Visible fields. ",
      "Everything else requires the read permission, as do segments, traces and failure reasons. ",
      "Messages of the same second may be out of order.",
    ],
  });
}

/**
 * Show all that such a user sees of a message.
 * @param {Api.MaskedMessage} message
 * @param {{value?: any, nameProperty?: (name: string) => any}} [content] Replaces the plain text.
 */
export function describeMasked(message, { value, nameProperty = textPreview } = {}) {
  const properties = Object.entries(message.properties).map(([name, text]) =>
    h("div", {}, nameProperty(name), ": ", textPreview(text, "null", text.length)),
  );
  const hasValue = message.value !== "{}";

  return [
    facts({
      Stored: format.dateTime(message.storedAtMs),
      Key: keyPreview(message),
      Properties: properties.length > 0 ? properties : hiddenPill(),
      ...(!hasValue && { Value: hiddenPill() }),
    }),
    hasValue && codeBlock(message.value, "value", value ?? visible(indentJson(message.value))),
  ];
}
