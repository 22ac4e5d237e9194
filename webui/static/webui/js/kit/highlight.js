/** Colour the comments, strings, numbers and keywords that the languages of the console's examples share. */

import { h } from "./dom.js";

const MAX_CHARACTERS = 20_000;
const KEYWORDS =
  "as async await class const export false for from if import new null throw true try var with";
const TOKENS = {
  comment: String.raw`(?<=^|\s)(?:#|//) .*`,
  string: String.raw`"(?:\\.|[^"\\\n])*"|'[^'\n]*'|\x60[^\x60\n]*\x60`,
  number: String.raw`(?<=[\s(=[])\d+(?:\.\d+)?(?![\w.:/-])`,
  keyword: String.raw`(?<=^|[\s(])(?:${KEYWORDS.replaceAll(" ", "|")})(?=[\s,()])`,
};
const PATTERN = new RegExp(`(${Object.values(TOKENS).join(")|(")})`, "gm");

/** Return text and elements with the same text as `code`. */
export function highlight(code) {
  if (code.length > MAX_CHARACTERS) return code;
  // For each match, `split` returns the text before it and then every group.
  const kinds = [null, ...Object.keys(TOKENS)];
  return code.split(PATTERN).map((part, index) => {
    const kind = kinds[index % kinds.length];
    return part && kind ? h("span", { class: `token-${kind}` }, part) : part;
  });
}
