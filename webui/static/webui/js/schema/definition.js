/** Show a schema's definition. Any producer can register one, so all its text is untrusted. */

import { format, h } from "../kit/index.js";
import { indentJson, nodeText, parseTree } from "../messages/json_text.js";
import { visible } from "../messages/values.js";

const TYPES_IN_AVRO_NOTATION = ["AVRO", "JSON", "PROTOBUF"];
const MAX_SHOWN_FIELDS = 1000;
const MAX_CELL_CHARACTERS = 500;

/** @typedef {import("../messages/json_text.js").JsonNode} JsonNode */

/** Return a definition in a form that does not depend on its white space. */
export const readableText = ({ data, outline = undefined }) => outline ?? indentJson(data) ?? data;

/** @param {JsonNode} node */
function member(node, name) {
  const found = node.members?.get(name);
  return found && nodeText(found);
}

/** @param {JsonNode} [type] */
function typeName(type) {
  if (!type) return "";
  if (type.items) return type.items.map(typeName).join(" | ");
  if (!type.members) return nodeText(type);

  const part = (name) => type.members.get(name);
  const kind = typeName(part("type"));
  if (kind === "record") return member(type, "name");
  if (kind === "array") return `array<${typeName(part("items"))}>`;
  if (kind === "map") return `map<${typeName(part("values"))}>`;
  if (kind === "enum") return `enum(${part("symbols")?.items?.map(typeName).join(", ")})`;

  const stored = kind === "fixed" ? `fixed(${member(type, "size")})` : kind;
  const logical = member(type, "logicalType");
  if (logical === "decimal") return `decimal(${member(type, "precision")}, ${member(type, "scale") ?? 0})`;
  return logical ? `${logical} (${stored})` : stored;
}

/** Return the records that a type defines in place, also in a union, an array or a map. */
function findRecords(type) {
  if (type?.items) return type.items.flatMap(findRecords);
  if (!type?.members) return [];
  if (type.members.get("fields")?.items) return [type];
  return ["type", "items", "values"].flatMap((name) => findRecords(type.members.get(name)));
}

/** Yield a row for each field, followed by the fields of its records. @param {JsonNode} type */
function* listFields(type, prefix = "") {
  const records = findRecords(type);
  for (const record of records) {
    const parent = records.length > 1 ? `${prefix}(${member(record, "name")}).` : prefix;

    for (const field of record.members.get("fields").items.filter((item) => item.members)) {
      const name = member(field, "name");
      const fallback = field.members.get("default");
      yield {
        parent,
        name,
        type: typeName(field.members.get("type")),
        fallback: fallback && nodeText(fallback, { quoted: true }),
        doc: member(field, "doc"),
      };
      yield* listFields(field.members.get("type"), `${parent}${name}.`);
    }
  }
}

/** Return the fields of a definition in Avro's notation. Any other has none. @param {Api.SchemaInfo} schema */
export function readFields({ type, data }) {
  const tree = TYPES_IN_AVRO_NOTATION.includes(type) && parseTree(data);
  return tree ? [...listFields(tree)] : [];
}

function clipped(text = "") {
  const ellipsis = text.length > MAX_CELL_CHARACTERS ? "…" : "";
  return visible(text.slice(0, MAX_CELL_CHARACTERS)) + ellipsis;
}

export function fieldTable(fields) {
  const hasDocs = fields.some(({ doc }) => doc);
  const headings = ["Field", "Type", "Default", ...(hasDocs ? ["Description"] : [])];
  const row = ({ parent, name, type, fallback, doc }) =>
    h(
      "tr",
      {},
      h("td", { class: "mono" }, h("span", { class: "muted" }, clipped(parent)), h("b", {}, clipped(name))),
      h("td", { class: "mono" }, clipped(type)),
      h("td", { class: fallback ? "mono" : "muted" }, fallback ? clipped(fallback) : "–"),
      hasDocs && h("td", { class: "muted doc" }, clipped(doc)),
    );

  const table = h(
    "table",
    { class: "schema-fields", "aria-label": "Fields" },
    h(
      "thead",
      {},
      h(
        "tr",
        {},
        headings.map((heading) => h("th", { scope: "col" }, heading)),
      ),
    ),
    h("tbody", {}, fields.slice(0, MAX_SHOWN_FIELDS).map(row)),
  );
  return [
    h("div", { class: "table-scroll", tabindex: 0, role: "group", "aria-label": "Fields" }, table),
    fields.length > MAX_SHOWN_FIELDS &&
      h("p", { class: "muted" }, `The definition has ${format.count(fields.length, "field")} in all.`),
  ];
}
