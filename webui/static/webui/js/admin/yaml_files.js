/** Read and write the YAML of configuration files, by the rules of `scalable/cli/yaml_files.py`. */

import { api } from "../kit/index.js";

const MAX_CHARACTERS = 8_000_000;
const MAX_VALUES = 500_000;
const MAX_DEPTH = 20;

/** The page's template loads js-yaml. */
function library() {
  const { jsyaml } = /** @type {any} */ (window);
  if (!jsyaml) throw new Error("The YAML library did not load. Reload the page.");
  return jsyaml;
}

export const toYaml = (value) => library().dump(value, { lineWidth: -1, noRefs: true });

/** Return the content of a YAML or JSON file. Throws ApiError, as the server would. @param {File} file */
export async function readYaml(file) {
  try {
    if (file.size > MAX_CHARACTERS) throw new Error("The file is too large.");
    const { load, CORE_SCHEMA, mergeTag, realMapTag } = library();
    return toJson(load(await file.text(), { schema: CORE_SCHEMA.withTags(mergeTag, realMapTag) }));
  } catch (error) {
    const place = error.mark ? ` in line ${error.mark.line + 1}` : "";
    const reason = `Cannot read ${file.name}${place}: ${error.reason ?? error.message}`;
    throw new api.ApiError(400, { code: "invalid_document", reason });
  }
}

/** Expand aliases within the limits, and refuse what JSON would change silently. */
function toJson(root) {
  let values = 0;
  let characters = 0;

  function convert(value, path) {
    const refusal = (problem) => new Error(`.${path.join(".")} ${problem}.`);
    values += 1;
    characters += typeof value === "string" ? value.length : 0;
    if (values > MAX_VALUES || characters > MAX_CHARACTERS || path.length > MAX_DEPTH)
      throw new Error("The file is too large once its aliases are expanded.");

    if (typeof value === "number" && !Number.isFinite(value)) throw refusal("must be a finite number");
    if (Array.isArray(value)) return value.map((item, index) => convert(item, [...path, index]));
    if (!(value instanceof Map)) return value;

    const entries = [...value].map(([key, item]) => {
      if (typeof key !== "string") throw refusal("has a key that is not text, so put it in quotes");
      return [convert(key, path), convert(item, [...path, key])];
    });
    return Object.fromEntries(entries);
  }
  return convert(root, []);
}
