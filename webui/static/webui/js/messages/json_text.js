/** Work on JSON as text, because `JSON.parse` rounds long numbers and drops repeated keys. */

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;
const MAX_INDENT_LEVELS = 16;
const MAX_TREE_DEPTH = 100;

export function isJson(text) {
  try {
    JSON.parse(text);
    return true;
  } catch {
    return false;
  }
}

/** Return indented JSON, or null if the text is not JSON. */
export function indentJson(text) {
  return isJson(text) ? Array.from(indentedParts(text), (part) => part.text).join("") : null;
}

/**
 * Yield the parts of valid JSON with their indentation.
 * A field's name also has `path`, which returns the names that lead to it. Call it before the next part.
 * @returns {Generator<{text: string, path?: () => string[]}>}
 */
export function* indentedParts(text) {
  const tokens = text.match(TOKEN);
  // The current name at each level, or null in an array.
  const names = [];
  const newline = () => `\n${"  ".repeat(Math.min(names.length, MAX_INDENT_LEVELS))}`;
  const path = () => names.filter((name) => name !== null).map((name) => JSON.parse(name));

  for (const [index, token] of tokens.entries()) {
    if (token === "{" || token === "[") {
      names.push(null);
      yield { text: token + newline() };
    } else if (token === "}" || token === "]") {
      names.pop();
      yield { text: newline() + token };
    } else if (tokens[index + 1] === ":") {
      names[names.length - 1] = token;
      yield { text: token, path };
    } else if (token === ",") {
      yield { text: token + newline() };
    } else {
      yield { text: token === ":" ? ": " : token };
    }
  }
}

/**
 * @typedef {object} JsonNode
 * @property {string} source The value as it is written.
 * @property {Map<string, JsonNode>} [members] Those of an object. Of equal names, the last counts.
 * @property {JsonNode[]} [items] Those of an array.
 */

/** Return null if the text is not JSON, or is nested too deeply. @returns {?JsonNode} */
export function parseTree(text) {
  if (!isJson(text)) return null;

  const root = { items: [] };
  /** @type {{node: any, start?: number, name?: string}[]} */
  const open = [{ node: root }];
  for (const { 0: token, index } of text.matchAll(TOKEN)) {
    const parent = open.at(-1);
    if (token === ":" || token === ",") continue;

    if (token === "}" || token === "]") {
      parent.node.source = text.slice(parent.start, index + 1);
      open.pop();
    } else if (parent.node.members && parent.name === undefined) {
      parent.name = JSON.parse(token);
    } else {
      const node = { source: token };
      if (token.startsWith("{")) node.members = new Map();
      if (token.startsWith("[")) node.items = [];
      parent.node.items?.push(node);
      parent.node.members?.set(parent.name, node);
      parent.name = undefined;
      if (token === "{" || token === "[") open.push({ node, start: index });
    }
    if (open.length > MAX_TREE_DEPTH) return null;
  }
  return root.items[0];
}

/**
 * Return a string's content, or any other value as JSON on one line. `quoted` returns a string as JSON too.
 * @param {JsonNode} node
 */
export function nodeText({ source }, { quoted = false } = {}) {
  if (source.startsWith('"')) return quoted ? source : JSON.parse(source);
  return source.match(TOKEN).join("");
}

/**
 * Follow a path of names. As in a search, it leads through every item of an array, which sets `isList`.
 * @param {JsonNode} node @param {string[]} path @returns {{nodes: JsonNode[], isList: boolean}}
 */
export function findNodes(node, path) {
  if (path.length === 0) return { nodes: [node], isList: false };
  if (node.items) return { nodes: node.items.flatMap((item) => findNodes(item, path).nodes), isList: true };

  const member = node.members?.get(path[0]);
  return member ? findNodes(member, path.slice(1)) : { nodes: [], isList: false };
}

/** Yield the path of each field that has no fields itself. @param {JsonNode} node */
export function* leafPaths(node, path = []) {
  const nested = node.items?.filter((item) => item.members || item.items) ?? [];
  for (const item of nested) yield* leafPaths(item, path);
  for (const [name, member] of node.members ?? []) yield* leafPaths(member, [...path, name]);

  if (nested.length === 0 && !node.members?.size) yield path;
}

/** Return a form field's text unchanged, or throw if it is not JSON. */
export function requireJson(text) {
  try {
    JSON.parse(text);
  } catch (error) {
    throw new Error(`Invalid JSON: ${error.message}.`);
  }
  return text;
}
