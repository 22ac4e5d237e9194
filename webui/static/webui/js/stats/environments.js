/** Tell production from staging, by the conventional names of namespaces and topic properties. */

import { format } from "../kit/index.js";

const PROPERTIES = ["env", "environment"];
const SYNONYMS = new Map([
  ["production", "prod"],
  ["prd", "prod"],
  ["stage", "staging"],
  ["stg", "staging"],
  ["development", "dev"],
]);
const KNOWN = new Set(["prod", "nonprod", "preprod", "staging", "dev", "test", "qa", "uat", "sandbox"]);

const normalize = (word) => SYNONYMS.get(word) ?? word;

/** Return "prod" for "acme/shop-prod", "acme/prod-shop" and "acme/prod". */
function findInNamespace(namespace) {
  const name = namespace.split("/")[1].toLowerCase();
  const words = name
    .replace(/(non|pre)[-_.]prod(uction)?/, "$1prod")
    .split(/[-_.]/)
    .map(normalize);
  return [words.at(-1), words[0]].find((word) => KNOWN.has(word));
}

/**
 * Return a topic's environment, or "other". If its namespace and its properties disagree, the result
 * names both, so that the topic belongs to neither.
 * @param {string} namespace @param {Record<string, string>} properties
 */
export function environmentOf(namespace, properties = {}) {
  const stated = PROPERTIES.map((name) => normalize(properties[name]?.toLowerCase()));
  const names = new Set([findInNamespace(namespace), ...stated].filter(Boolean));
  return [...names].join(" or ") || "other";
}

function describeMixture(noun, names) {
  const groups = [...Map.groupBy(names, (name) => name)];
  if (groups.length < 2) return null;
  const counts = groups.map(([name, members]) => `${format.number(members.length)} in ${name}`);
  return `This selection mixes ${noun}: ${counts.join(", ")}.`;
}

/** Return the `doubt` of a bulk action, given the namespace and the environment of each selected row. */
export function describeDoubt(namespaces, environments) {
  const tenants = namespaces.map((namespace) => namespace.split("/")[0]);
  const mixtures = [describeMixture("tenants", tenants), describeMixture("environments", environments)];
  return mixtures.filter(Boolean).join(" ") || null;
}
