/**
 * Put the server's errors into the words of a form.
 *
 * @typedef {{message: string, reason?: string, code?: string, fields?: Record<string, any>}} ServerError
 * @typedef {{name: string, label?: unknown, formatLimit?: (limit: number) => string}} NamedField
 */

/** The reason of these wraps their `problem` in the API's terms, and their hint is for programmers. */
const VALUE_ERRORS = ["malformed_body", "invalid_parameter", "invalid_name", "malformed_policy"];
const FORCE_ADVICE = /pass force=true(?: \(--force\))?/;

/** A limit whose name differs from that of the field which crosses it. @type {Record<string, string>} */
const LIMITED_FIELDS = { maxSegments: "numInitialSegments" };

/** @type {Record<string, (limit: string) => string>} */
const RULES = {
  minimum: (limit) => `Enter at least ${limit}.`,
  maximum: (limit) => `Enter at most ${limit}.`,
  exclusiveMinimum: (limit) => `Enter more than ${limit}.`,
  exclusiveMaximum: (limit) => `Enter less than ${limit}.`,
  minLength: (limit) => (limit === "1" ? "Enter a value." : `Enter at least ${limit} characters.`),
  maxLength: (limit) => `Enter at most ${limit} characters.`,
  minItems: (limit) => `Enter at least ${limit} of these.`,
  maxItems: (limit) => `Enter at most ${limit} of these.`,
};

/** Return the API's names of the fields that an error is about. @param {ServerError} error @returns {string[]} */
export function blamedNames({ fields = {} }) {
  const texts = [
    fields.field,
    fields.parameter,
    LIMITED_FIELDS[fields.limit_name],
    ...(fields.violations ?? []),
  ];
  return texts.flatMap((text) => (typeof text === "string" ? text.split(/\W+/).filter(Boolean) : []));
}

/**
 * @param {ServerError} error
 * @param {NamedField[]} [formFields] Their labels replace the API's names.
 * @param {NamedField} [beside] The field beside which the text appears.
 */
export function explainError(error, formFields = [], beside) {
  const { rule, limit, problem, limit_name: limitName } = error.fields ?? {};
  if (beside && rule in RULES) return RULES[rule](beside.formatLimit?.(limit) ?? limit.toLocaleString("en"));
  if (error.code === "unknown_field") return error.reason ?? error.message;

  if (/[A-Z]/.test(limitName ?? "")) return error.message.replaceAll(limitName, `“${toWords(limitName)}”`);

  const isValueError = VALUE_ERRORS.includes(error.code ?? "") && problem;
  const text = isValueError ? describeProblem(error, beside) : error.message;
  return withFormWords(text, formFields)
    .replace(/\[Errno -?\d+\] /g, "")
    .replace(/`(scalable-topics [^`]*)`/g, "“$1”");
}

/** @param {ServerError} error @param {NamedField} [beside] */
function describeProblem({ code, reason = "", fields = {} }, beside) {
  const { problem, value } = fields;
  const path = fields.field || fields.parameter || "";
  // The name that is wrong may be one of a list.
  if (code === "invalid_name") return beside ? `“${value}” is not a valid name: ${problem}.` : reason;

  // A problem starts with the field's path, with "it", or with a subject of its own.
  const subject = beside ? "it" : `the ${toWords(path.match(/[a-z]\w*(?=[^a-z]*$)/i)?.[0] ?? "value")}`;
  const sentence = path && problem.startsWith(`${path} `) ? `it${problem.slice(path.length)}` : problem;
  return `${capitalize(sentence.replace(/^it (?=')/, "").replace(/^it\b/, subject))}.`;
}

/** @param {string} text @param {NamedField[]} formFields */
function withFormWords(text, formFields) {
  const labelled = formFields.filter(({ label }) => typeof label === "string");
  const labels = new Map(labelled.map(({ name, label }) => [name, `“${label}”`]));

  const force = labels.has("force") ? `select ${labels.get("force")}` : "force the change";
  // Only names in camel case are replaced, because the others are also ordinary words.
  return text
    .replace(FORCE_ADVICE, () => force)
    .replace(/(?<![\w/'“.-])[a-z]+[A-Z]\w*/g, (name) => labels.get(name) ?? name);
}

/** @param {string} name */
const toWords = (name) => name.replace(/(?<=[a-z])[A-Z]/g, " $&").toLowerCase();
/** @param {string} text */
const capitalize = (text) => text.replace(/^[a-z](?=[a-z]*\b)/, (letter) => letter.toUpperCase());
