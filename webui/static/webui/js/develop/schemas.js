/** Present the JSON schemas of the OpenAPI document. `schemas` is its `components.schemas`. */

import { h, inlineCode } from "../kit/index.js";

const MAX_EXAMPLE_DEPTH = 5;
const CONSTRAINTS = {
  minimum: "at least",
  exclusiveMinimum: "above",
  maximum: "at most",
  maxLength: "length up to",
  maxItems: "length up to",
  default: "default",
};

const referenceName = (schema) => schema.$ref.split("/").at(-1);

export const resolve = (schema, schemas) =>
  schema.$ref ? { ...schemas[referenceName(schema)], ...schema, $ref: null } : schema;

/** Describe a type in one line, such as "integer (at least 1, default 100)". */
export function typeName(schema) {
  const constraints = Object.entries(CONSTRAINTS)
    .filter(([name]) => schema[name] !== undefined && !(Math.abs(schema[name]) > Number.MAX_SAFE_INTEGER))
    .map(([name, label]) => `${label} ${JSON.stringify(schema[name])}`);
  return baseName(schema) + (constraints.length > 0 ? ` (${constraints.join(", ")})` : "");
}

function baseName(schema) {
  if (schema.$ref) return referenceName(schema);
  if (schema.anyOf) return schema.anyOf.map(typeName).join(" or ");
  if (schema.enum) return schema.enum.map((value) => JSON.stringify(value)).join(" or ");
  if (schema.items) return `array of ${typeName(schema.items)}`;
  if (schema.additionalProperties) return `map of ${typeName(schema.additionalProperties)}`;
  return schema.type ?? "any JSON";
}

function references(schema) {
  return schema.$ref
    ? [referenceName(schema)]
    : [schema.anyOf, schema.items, schema.additionalProperties].flat().filter(Boolean).flatMap(references);
}

/** Show a labelled type. Named types expand on request, because they can be recursive. */
export function schemaTree(label, schema, schemas, { open = false } = {}) {
  const line = [
    label,
    " ",
    h("span", { class: "muted" }, typeName(schema)),
    " ",
    inlineCode(schema.description),
  ];
  const names = [...new Set(references(schema))];
  if (names.length === 0) return h("div", {}, line);
  function ontoggle({ currentTarget }) {
    if (currentTarget.childElementCount === 1)
      currentTarget.append(...names.map((name) => definition(schemas[name], schemas)));
  }
  return h("details", { open, ontoggle }, h("summary", {}, line));
}

function definition(schema, schemas) {
  const label = (name) => [h("code", {}, name), !schema.required?.includes(name) && " optional"];
  return h(
    "ul",
    { class: "schema" },
    schema.description && h("li", { class: "muted" }, inlineCode(schema.description)),
    schema.enum && h("li", {}, typeName(schema)),
    Object.entries(schema.properties ?? {}).map(([name, property]) =>
      h("li", {}, schemaTree(label(name), property, schemas)),
    ),
  );
}

/** Return a value that has the schema's required fields, as a starting point for a request. */
export function example(reference, schemas, depth = 0) {
  if (depth > MAX_EXAMPLE_DEPTH) return null;
  const schema = resolve(reference, schemas);
  const nested = (child) => example(child, schemas, depth + 1);
  if (schema.anyOf) return nested(schema.anyOf[0]);
  if (schema.type === "object")
    return Object.fromEntries((schema.required ?? []).map((name) => [name, nested(schema.properties[name])]));
  if (schema.type === "array") return schema.items ? [nested(schema.items)] : [];
  return (
    schema.default ??
    schema.enum?.[0] ??
    schema.minimum ??
    { string: "", boolean: false, integer: 0, number: 0 }[schema.type] ??
    null
  );
}
