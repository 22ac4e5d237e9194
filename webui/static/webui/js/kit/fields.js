/**
 * Form fields. An `Attribute` is passed on to the control.
 *
 * @typedef {FieldOptions & Partial<Record<Attribute, any>>} Field
 * @typedef {"accept"|"autocomplete"|"inputmode"|"max"|"maxlength"|"min"|"onchange"|"oninput"|"pattern"
 *   |"placeholder"|"readonly"|"required"|"rows"|"step"|"title"|`data-${string}`} Attribute
 *
 * @typedef {object} FieldOptions
 * @property {string} name Use the API's name, so that server errors appear beside the field.
 * @property {any} label Text or nodes.
 * @property {string} [type] An input type, "textarea", "select" or "checkboxes".
 *   An empty number has the value null.
 * @property {any} [value] The initial value. An array for "checkboxes".
 * @property {any} [help] Text or nodes.
 * @property {string} [group] The heading of the fieldset that contains the field.
 * @property {Record<string, string>} [options] Values and labels for "select" and "checkboxes".
 * @property {string[]} [suggestions] Completions for a text input.
 * @property {(value: any, earlierValues: object) => any} [parse] Converts the value, or throws an Error with
 *   a message for the user.
 * @property {(text: string) => Promise<string>} [resolve] Looks up what the text stands for, which `parse`
 *   then gets instead. It can also throw an Error with a message for the user.
 * @property {(values: object) => boolean} [when] Whether the field applies, given the values of the fields
 *   before it.
 * @property {string[]} [errorCodes] Codes of further server errors to show beside the field.
 */

import { h, uniqueId } from "./dom.js";

/** @param {Field} field */
export function createField({
  name,
  label,
  help,
  group,
  suggestions,
  parse = (value) => value,
  resolve,
  when = () => true,
  errorCodes = [],
  ...options
}) {
  const id = uniqueId();
  const { control, read } = createControl({
    id,
    name,
    list: suggestions && `${id}-list`,
    "aria-labelledby": `${id}-label`,
    "aria-describedby": `${id}-error ${id}-help`,
    ...options,
  });
  const message = h("p", { id: `${id}-error`, class: "field-error" });
  const element = h(
    "div",
    { class: "field", oninput: () => setError("") },
    h("label", { id: `${id}-label`, for: id }, label),
    control,
    suggestions &&
      h(
        "datalist",
        { id: `${id}-list` },
        suggestions.map((value) => h("option", { value })),
      ),
    message,
    h("p", { id: `${id}-help`, class: "muted", hidden: !help }, help),
  );

  function setError(text) {
    message.textContent = text;
    control.ariaInvalid = Boolean(text);
  }

  /** @type {?{text: string, result: string|Error}} */
  let resolved = null;

  async function lookUp() {
    const text = read();
    if (!resolve || !text) return;
    const result = await resolve(text).catch((error) => error);
    if (text === read()) resolved = { text, result };
  }

  function value(earlierValues) {
    if (control.validationMessage) throw new Error(control.validationMessage);
    const input = resolved && resolved.text === read() ? resolved.result : read();
    if (input instanceof Error) throw input;
    return parse(input, earlierValues);
  }

  /**
   * Return whether a server error refers to this field by code, by name or by JSON path.
   * @param {import("./api.js").ApiError} error
   */
  function matches({ code, fields = {} }) {
    const names = [fields.field, fields.parameter, fields.problem?.match(/\$\.(\w+)/)?.[1]];
    const violations = (fields.violations ?? []).flatMap((violation) => violation.split(/\W+/));
    return !element.hidden && (errorCodes.includes(code) || [...names, ...violations].includes(name));
  }

  return { name, group, element, when, value, lookUp, matches, setError };
}

/** @param {Pick<Field, "type"|"value"|"options"> & Record<string, any>} options */
function createControl({ type = "text", value, options = {}, ...attributes }) {
  const choices = Object.entries(options);
  let control;
  switch (type) {
    case "select":
      control = h(
        "select",
        attributes,
        choices.map(([option, text]) =>
          h("option", { value: option, selected: option === String(value) }, text),
        ),
      );
      break;
    case "textarea":
      control = h("textarea", { rows: 3, spellcheck: "false", ...attributes }, value);
      break;
    case "checkboxes":
      control = h(
        "div",
        { class: "row", role: "group", tabindex: -1, ...attributes },
        choices.map(([option, text]) =>
          h(
            "label",
            {},
            h("input", { type: "checkbox", value: option, checked: value?.includes(option) }),
            " ",
            text,
          ),
        ),
      );
      return { control, read: () => [...control.querySelectorAll(":checked")].map((input) => input.value) };
    case "checkbox":
      control = h("input", { type, checked: Boolean(value), ...attributes });
      return { control, read: () => control.checked };
    case "number":
      control = h("input", { type, value, ...attributes });
      return { control, read: () => (control.value === "" ? null : control.valueAsNumber) };
    case "file":
      control = h("input", { type, ...attributes });
      return { control, read: () => control.files[0] ?? null };
    default:
      control = h("input", { type, value, autocomplete: "off", ...attributes });
  }
  return { control, read: () => control.value };
}

/** Accept a name that is safe to use as one part of a path. */
export function parseName(text) {
  if (text.includes("/") || /^\.\.?$/.test(text))
    throw new Error("A name cannot contain '/' or be '.' or '..'.");
  return text;
}

export function parseNamespace(text) {
  if (!/^[^/]+\/[^/]+$/.test(text)) throw new Error("Expected tenant/namespace.");
  return text;
}

/** Parse lines of `key=value` into an object. */
export function parsePairs(text) {
  const pairs = new Map();
  for (const [index, line] of text.split("\n").entries()) {
    if (!line.trim()) continue;
    const [, key, value] = line.match(/^\s*([^=]*?)\s*=(.*)$/) ?? [];
    if (!key) throw new Error(`Line ${index + 1}: expected key=value.`);
    if (pairs.has(key)) throw new Error(`Line ${index + 1}: duplicate key "${key}".`);
    pairs.set(key, value.trim());
  }
  return Object.fromEntries(pairs);
}
