/**
 * The fields and properties that are pinned as columns.
 *
 * A column is a string: a field's path, such as `customer.id`, or `@` and a property's name. The `columns`
 * parameter joins them with commas. A backslash escapes these characters in a name.
 *
 * @typedef {object} Cell
 * @property {?string} [text] Null for JSON's null, and absent if the message has no such field.
 * @property {boolean} [isNumber]
 * @property {string} [problem] Why the field is unknown.
 * @property {boolean} [isHidden] Whether the server has masked it.
 */

import { h, params, pill, toast } from "../kit/index.js";
import { findNodes, nodeText, parseTree } from "./json_text.js";
import { hiddenPill } from "./masked.js";
import { isBinary, textPreview, visible } from "./values.js";

export const REASON_PROPERTY = "failure-reason";
const MAX_COLUMNS = 10;
const MAX_COLUMN_CHARACTERS = 200;
const MAX_PARSED_CHARACTERS = 1_000_000;
const MAX_TOOLTIP_CHARACTERS = 1000;
const values = new WeakMap();

const escapeName = (name) => name.replace(/^@|[\\.,]/g, "\\$&");
const unescapeName = (name) => name.replace(/\\(.)/gs, "$1");

export const isProperty = (column) => column.startsWith("@");
export const fieldColumn = (path) => path.map(escapeName).join(".");
export const propertyColumn = (name) => `@${name.replace(/[\\,]/g, "\\$&")}`;
export const columnName = (column) => (isProperty(column) ? unescapeName(column.slice(1)) : column);

/** Return whether a column survives the URL, and names exactly one path. An empty name would vanish. */
export function isPinnable(column) {
  const form = isProperty(column) ? /^@(\\.|[^\\,])+$/s : /^(\\.|[^\\.,])+(\.(\\.|[^\\.,])+)*$/s;
  return column.length <= MAX_COLUMN_CHARACTERS && column.isWellFormed() && form.test(column);
}

/** @returns {string[]} */
export function pinnedColumns() {
  const columns = params.get("columns", "").match(/(?:\\.|[^\\,])+/gs) ?? [];
  return [...new Set(columns)].filter(isPinnable).slice(0, MAX_COLUMNS);
}

export function toggleColumn(column) {
  const columns = new Set(pinnedColumns());
  if (!columns.delete(column)) columns.add(column);

  if (columns.size > MAX_COLUMNS)
    toast(`The list can have ${MAX_COLUMNS} columns. Unpin one first.`, "warning");
  else params.set({ columns: [...columns].join(",") });
}

/** Make the name of a field or a property pin and unpin its column. */
export function pinButton(column, content) {
  if (!isPinnable(column)) return content;

  function onclick() {
    toggleColumn(column);
    // The items of an array share their columns.
    const pinned = pinnedColumns();
    for (const other of document.querySelectorAll(".pin"))
      other.ariaPressed = String(pinned.includes(other.getAttribute("data-column")));
  }
  return h(
    "button",
    {
      type: "button",
      class: "pin",
      title: "Show as a column",
      "data-column": column,
      "aria-pressed": pinnedColumns().includes(column),
      onclick,
    },
    content,
  );
}

/**
 * Return the `tree` of a value that is a JSON object or array, or the `problem` that hides its fields.
 * @param {Api.BrowsedMessage} message
 * @returns {{tree?: import("./json_text.js").JsonNode, problem?: string}}
 */
export function parseValue(message) {
  if (!values.has(message)) values.set(message, parseUncached(message));
  return values.get(message);
}

/** @param {Api.BrowsedMessage} message */
function parseUncached(message) {
  if (message.encrypted) return { problem: "The value is encrypted." };

  const text = (message.decoded ?? message.value)?.replace(/^\ufeff/, "");
  if (typeof text !== "string") {
    const problem = isBinary(message) ? "The value is binary, and has no schema." : undefined;
    return { problem: message.decodingProblem ?? problem };
  }
  // The bytes of Avro can happen to be text.
  if (message.decodingProblem && !message.decoded && !/^\s*\{/.test(text))
    return { problem: message.decodingProblem };

  const isCut = message.truncated && typeof message.decoded !== "string";
  if (/^\s*[^\s{[]/.test(text) || (!isCut && !text.trim())) return {};
  // A name can appear again after the cut, so the start of a value proves nothing.
  if (isCut || text.length > MAX_PARSED_CHARACTERS) return { problem: "The value is too large." };

  const tree = parseTree(text);
  return tree ? { tree } : { problem: "The value is not valid JSON, or is nested too deeply." };
}

/** @param {import("./masked.js").Listed} message @param {string} column */
function isShown({ visibleFields, value }, column) {
  if (isProperty(column)) return visibleFields.includes(`properties.${column.slice(1)}`);
  if (value === "{}") return false; // It may not have been decoded.

  const path = `value.${column.replace(/(^|\.)\\@/g, "$1@")}`;
  return visibleFields.some((entry) => entry === path || entry.startsWith(`${path}.`));
}

/** @param {import("./masked.js").Listed} message @param {string} column @returns {Cell} */
export function readCell(message, column) {
  if (message.visibleFields && !isShown(message, column)) return { isHidden: true };

  if (isProperty(column)) {
    const name = columnName(column);
    return Object.hasOwn(message.properties, name) ? { text: message.properties[name] } : {};
  }

  const { tree, problem } = parseValue(message);
  if (!tree) return { problem };

  const path = column.match(/(?:\\.|[^\\.])+/gs).map(unescapeName);
  const { nodes, isList } = findNodes(tree, path);
  if (nodes.length === 0) return {};
  if (isList) return { text: `[${nodes.map((node) => nodeText(node, { quoted: true })).join(",")}]` };

  const [node] = nodes;
  return { text: node.source === "null" ? null : nodeText(node), isNumber: /^[-\d]/.test(node.source) };
}

/** @param {Cell} cell */
export function showCell({ text, problem, isHidden }, className = "message-field") {
  if (isHidden) return hiddenPill();
  if (problem) return h("span", { title: problem }, pill("unknown", "warning"));
  if (text === undefined) return h("span", { class: "muted" }, "–");

  const title = text && visible(text.slice(0, MAX_TOOLTIP_CHARACTERS));
  return h("div", { class: `truncate ${className}`, title }, textPreview(text));
}
