/** The dialog that checks a new version while the user types, and can then register it. */

import { actionDialog, api, banner, h, params, render, toast } from "../kit/index.js";
import { indentJson } from "../messages/json_text.js";
import { visible } from "../messages/values.js";
import { topic } from "../topic/store.js";
import { compareSchemas } from "./diff.js";

const TYPES = ["AVRO", "JSON", "PROTOBUF_NATIVE", "STRING"];
const TYPES_WITH_DEFINITION = ["AVRO", "JSON", "PROTOBUF", "PROTOBUF_NATIVE", "KEY_VALUE"];
const EXAMPLE = '{"type": "record", "name": "Order", "fields": [{"name": "id", "type": "string"}]}';

/** @param {?Api.SchemaInfo} latest */
export function openCheck(latest) {
  // A KEY_VALUE schema names the types of its parts in its properties.
  const propertiesOf = (type) => (type === latest?.type ? latest.properties : {});
  /**
   * @param {"schema"|"version"|"compatibility"} resource
   * @returns {Api.Request}
   */
  const request = (resource, { type, schema = "" }) => ({
    method: "POST",
    path: api.path("schemas", topic.name, resource),
    body: { type, schema, properties: propertiesOf(type) },
  });
  const types = [...new Set([...TYPES, ...(latest ? [latest.type] : [])])];
  const changes = h("div", { class: "notice stack" });

  const dialog = actionDialog({
    title: latest ? "Check a new version" : "Register a schema",
    submitLabel: "Register",
    permission: "produce",
    wide: true,
    description: "The server checks the definition as you type. Nothing changes until you register it.",
    fields: [
      {
        name: "type",
        label: "Type",
        type: "select",
        value: latest?.type,
        options: Object.fromEntries(types.map((type) => [type, type])),
      },
      {
        name: "schema",
        label: "Definition",
        type: "textarea",
        rows: 8,
        required: true,
        value: latest && (indentJson(latest.data) ?? latest.data),
        placeholder: EXAMPLE,
        help: "AVRO and JSON both take Avro's notation. For a .proto file, use the CLI's --class.",
        when: ({ type }) => TYPES_WITH_DEFINITION.includes(type),
        errorCodes: ["schema_invalid"],
      },
    ],
    preview,
    request: (values) => request("schema", values),
    cli: ({ type, schema }) => [
      ...["schemas", "register", topic.name, "--type", type],
      ...(schema ? ["--file", "-", { stdin: schema }] : []),
    ],
    onSuccess({ version: { version } }) {
      toast(`The schema has version ${version}.`);
      params.set({ version, compare: null });
    },
  });
  dialog.querySelector("details").before(changes);

  /** Show the differences at once, because they help most when the server refuses the version. */
  function showChanges({ type, schema = "" }) {
    // Only the server can read a Protobuf descriptor.
    const isComparable = latest && type !== "PROTOBUF_NATIVE" && (!schema || indentJson(schema) !== null);
    const { summary, lines } = isComparable
      ? compareSchemas(latest, { type, data: schema, properties: propertiesOf(type) })
      : { summary: null, lines: null };
    render(
      changes,
      lines && [
        h("div", { class: "row" }, h("h3", {}, `Changes from version ${latest.version}`), summary),
        lines,
      ],
    );
  }

  async function findEqualVersion(values) {
    try {
      return (await api.send(request("version", values))).version;
    } catch (error) {
      if (error.code === "schema_not_found") return null;
      throw error;
    }
  }

  /** Throws ApiError for a refused version, which keeps the form from being submitted. */
  async function preview(values) {
    showChanges(values);
    /** @type {Api.SchemaCompatibility} */
    const result = await api.send(request("compatibility", values));
    const strategy = result.schemaCompatibilityStrategy;
    if (!result.compatibility) {
      const reason = `Not compatible under ${strategy}${result.problem ? `: ${visible(result.problem)}` : ""}.`;
      throw new api.ApiError(409, { reason, hint: "Correct the definition, or change the strategy." });
    }

    const equal = await findEqualVersion(values);
    const accepted = latest ? `Compatible under ${strategy}.` : "The definition is valid.";
    const content =
      equal === null
        ? banner({ tone: "success", text: accepted })
        : banner({ text: `This equals version ${equal}. Edit it, or paste a new definition.` });
    return h("div", { class: "schema-result" }, content);
  }
}
