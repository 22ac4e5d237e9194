/** Understand typed and pasted text. Each parser throws an Error with a message for the user. */

/** Remove the scheme of a pasted topic name, such as `topic://`. @param {string} text */
export const withoutScheme = (text) => text.trim().replace(/^(topic|persistent):\/\//, "");

/** Accept a name that is safe to use as one part of a path. @param {string} text */
export function parseName(text) {
  if (text.includes("/") || /^\.\.?$/.test(text))
    throw new Error("A name cannot contain '/' or be '.' or '..'.");
  return text;
}

/** @param {string} text */
export function parseNamespace(text) {
  const namespace = withoutScheme(text).replace(/\/$/, "");
  if (!/^[^/]+\/[^/]+$/.test(namespace)) throw new Error("Expected tenant/namespace.");
  return namespace;
}

/**
 * Accept a topic's short or full name. Only a full one has a `namespace`.
 * @param {string} text @returns {{namespace?: string, name: string}}
 */
export function parseTopicName(text) {
  const [, namespace, name] = withoutScheme(text).match(/^([^/]+\/[^/]+)\/([^/]+)$/) ?? [];
  return namespace ? { namespace, name: parseName(name) } : { name: parseName(text) };
}

/**
 * Split a list at its commas and line breaks.
 * @param {string} text @param {string[]} [present] Stored items, which stay whole if a line holds just them.
 */
export function parseList(text, present = []) {
  const split = (/** @type {string} */ line) => line.split(",").map((item) => item.trim());
  const items = text.split("\n").flatMap((line) => (present.includes(line) ? [line] : split(line)));
  return [...new Set(items.filter(Boolean))];
}

/** Parse lines of `key=value` into an object. @param {string} text @returns {Record<string, string>} */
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

/**
 * Read a filter such as "team = sales, env=prod" as a list of `key=value`. Return null if it is not one.
 * A comma stays in a value that has an equals sign of its own, as in "owner=cn=ada,dc=acme".
 * @param {string} text @returns {?string[]}
 */
export function parsePropertyFilter(text) {
  const parts = text.replace(/,\s*$/, "").split(/,(?=[^,=]+=)/);
  const conditions = parts.some((part) => /=.*=/.test(part)) ? [text] : parts.filter((part) => part.trim());
  const pairs = conditions.map((part) => part.match(/^\s*([^=\s][^=]*?)\s*=\s*(\S.*?)\s*$/));
  return pairs.includes(null) ? null : pairs.map((pair) => `${pair?.[1]}=${pair?.[2]}`);
}
