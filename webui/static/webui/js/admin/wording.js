/**
 * Put the forms' labels and units into the server's description of a changed policy or limit.
 * The server itself has the words for all other settings.
 */

import { FIELDS, formatValue } from "../scaling/policy_fields.js";
import { LIMITS, UNLIMITED } from "./limits.js";

/** A field and its values, as in "Policy changed: maxSegments from 64 to 8, enabled set to true". */
const CLAUSE = /(?<=[:,] )(\w+)(.*?)(?=, | and \d+ more$|$)/g;
const VALUE = /(?<= )(-?\d+(\.\d+)?|true|false)(?= |$)/g;

function reword(text, findLabel, describeValue) {
  return text.replace(CLAUSE, (clause, name, values) => {
    const label = findLabel(name);
    return label ? label + values.replace(VALUE, (value) => describeValue(name, JSON.parse(value))) : clause;
  });
}

export const rewordPolicy = (text) => reword(text, (name) => FIELDS.get(name)?.label, formatValue);

function describeLimit(name, value) {
  const [, formatAmount] = LIMITS[name];
  return value === UNLIMITED ? "no limit" : formatAmount(value);
}

export const rewordLimits = (text) => reword(text, (name) => LIMITS[name]?.[0], describeLimit);
