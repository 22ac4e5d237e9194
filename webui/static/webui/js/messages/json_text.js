/** Work on JSON as text, because `JSON.parse` rounds long numbers and drops repeated keys. */

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|\{\s*\}|\[\s*\]|[{}[\],:]|[^\s{}[\],:"]+/g;
const MAX_INDENT_LEVELS = 16;

/** Parse JSON, with each number as the string that spells it. Throws SyntaxError. */
export function parseExact(text) {
  JSON.parse(text);
  return JSON.parse(text.replace(TOKEN, (token) => (/^[-\d]/.test(token) ? `"${token}"` : token)));
}

/** Yield the text of each item of a valid JSON array, without its indentation. */
export function* splitArray(text) {
  let depth = 0;
  let item = "";
  for (const [token] of text.matchAll(TOKEN)) {
    if (token === "}" || token === "]") depth -= 1;

    const endsItem = depth === 0 || (depth === 1 && token === ",");
    if (endsItem) {
      if (item) yield item;
      item = "";
    } else {
      item += token.startsWith('"') ? token : token.replace(/\s/g, "");
    }

    if (token === "{" || token === "[") depth += 1;
  }
}

/** Return indented JSON, or null if the text is not JSON. */
export function indentJson(text) {
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  let depth = 0;
  const newline = () => `\n${"  ".repeat(Math.min(depth, MAX_INDENT_LEVELS))}`;
  return text
    .match(TOKEN)
    .map((token) => {
      const opens = token === "{" || token === "[";
      const closes = token === "}" || token === "]";
      depth += Number(opens) - Number(closes);
      if (closes) return newline() + token;
      if (opens || token === ",") return token + newline();
      return token === ":" ? ": " : token;
    })
    .join("");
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
