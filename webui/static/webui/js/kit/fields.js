/**
 * Form fields. An `Attribute` is passed on to the control.
 *
 * @typedef {FieldOptions & Partial<Record<Attribute, any>>} Field
 * @typedef {"accept"|"autocomplete"|"disabled"|"inputmode"|"max"|"maxlength"|"min"|"onchange"|"oninput"
 *   |"pattern"|"placeholder"|"readonly"|"required"|"rows"|"step"|"title"|`data-${string}`} Attribute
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
 * @property {(value: any, earlierValues: any) => any} [parse] Converts the value, or throws an Error with
 *   a message for the user.
 * @property {(text: string) => Promise<string>} [resolve] Looks up what the text stands for, which `parse`
 *   then gets instead. It can also throw an Error with a message for the user.
 * @property {(values: any) => boolean} [when] Whether the field applies, given the values of the fields
 *   before it.
 * @property {boolean} [keepsSpaces] Keeps the outer spaces of a one-line text, which are otherwise removed.
 * @property {(value: any) => Promise<?string>|?string} [question] Returns why an entered value may be a slip.
 *   The user must then confirm it.
 * @property {(limit: number) => string} [formatLimit] Writes a limit of the API in the field's units.
 * @property {string[]} [errorCodes] Codes of further server errors to show beside the field.
 */

import { banner } from "./components.js";
import { h, uniqueId } from "./dom.js";
import { blamedNames } from "./error_text.js";

const TRIMMED_TYPES = ["text", "url", "search"];

/** @param {Field} field */
export function createField({
  name,
  label,
  help,
  group,
  suggestions,
  parse = (value) => value,
  resolve,
  keepsSpaces,
  question,
  formatLimit,
  when = () => true,
  errorCodes = [],
  ...options
}) {
  const id = uniqueId();
  const { control, read: readControl } = createControl({
    id,
    name,
    list: suggestions && `${id}-list`,
    "aria-labelledby": `${id}-label`,
    "aria-describedby": `${id}-error ${id}-help`,
    ...options,
  });
  const message = h("p", { id: `${id}-error`, class: "field-error" });
  const doubt = h("div", { class: "notice question", role: "alert" });
  const element = h(
    "div",
    { class: "field", oninput: clearMessages },
    h("label", { id: `${id}-label`, for: id }, label),
    control,
    suggestions &&
      h(
        "datalist",
        { id: `${id}-list` },
        suggestions.map((value) => h("option", { value })),
      ),
    message,
    question && doubt,
    h("p", { id: `${id}-help`, class: "muted", hidden: !help }, help),
  );

  function setError(text) {
    message.textContent = text;
    control.ariaInvalid = Boolean(text);
  }

  function clearMessages() {
    setError("");
    doubt.replaceChildren();
  }

  /** The initial value stays as it is, because it may name something that exists. */
  function read() {
    const input = readControl();
    const isTrimmed = !keepsSpaces && TRIMMED_TYPES.includes(control.type) && input !== options.value;
    return isTrimmed ? input.trim() : input;
  }

  /** @type {?{text: any, result: string|Error}} */
  let resolved = null;

  async function lookUp() {
    const text = read();
    if (text instanceof File && (await hasChanged(text)))
      resolved = { text, result: new Error("The file has changed since you chose it. Choose it again.") };
    if (!resolve || !text) return;
    const result = await resolve(text).catch((error) => error);
    if (text === read()) resolved = { text, result };
  }

  function value(earlierValues) {
    if (control.validationMessage) throw new Error(control.validationMessage);
    if (options.required && read() === "") throw new Error("Enter a value.");
    const input = resolved && resolved.text === read() ? resolved.result : read();
    if (input instanceof Error) throw input;
    return parse(input, earlierValues);
  }

  /** Return whether the value raises no question, or the user has confirmed it. */
  async function confirm(parsedValue) {
    const input = read();
    if (!question || element.hidden || input === options.value) return true;
    if (doubt.hasChildNodes()) return doubt.querySelector(":checked") !== null;

    const text = await question(parsedValue);
    if (!text || input !== read()) return !text;
    // The answer is no edit of the form.
    const answer = h("input", { type: "checkbox", oninput: (event) => event.stopPropagation() });
    const actions = h("label", { class: "nowrap" }, answer, " Use it anyway");
    doubt.replaceChildren(banner({ tone: "warning", text, actions }));
    return false;
  }

  /**
   * Return whether a server error refers to this field, by its code or by name.
   * @param {import("./api.js").ApiError} error
   */
  const matches = (error) =>
    !element.hidden && (errorCodes.includes(error.code) || blamedNames(error).includes(name));

  return { name, label, group, element, formatLimit, when, value, lookUp, confirm, matches, setError };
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
      control.addEventListener("input", () => forgetPath(control));
      return { control, read: () => control.files[0] ?? null };
    default:
      control = h("input", { type, value, autocomplete: "off", ...attributes });
  }
  return { control, read: () => control.value };
}

/**
 * Choosing the same file again is no change for the browser, even after an edit. A copy has no path, so that
 * every choice differs from it. The copy still reads from the disk.
 * @param {HTMLInputElement} control
 */
function forgetPath(control) {
  const copies = new DataTransfer();
  for (const file of control.files ?? []) copies.items.add(new File([file], file.name, file));
  control.files = copies.files;
}

/** The browser refuses to read a file that was edited after it was chosen. @param {File} file */
const hasChanged = (file) =>
  file
    .slice(0, 1)
    .arrayBuffer()
    .then(
      () => false,
      () => true,
    );
