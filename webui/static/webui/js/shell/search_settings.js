/** Find settings for the global search. */

import { scopeUrl } from "../admin/scopes.js";
import { api, config, pageUrl, topicUrl } from "../kit/index.js";
import { FIELDS } from "../scaling/policy_fields.js";
import { openPicker } from "./picker.js";

const MIN_CHARACTERS = 3;
const MAX_SETTINGS = 5;
const MAX_NAMESPACES = 50;

/** @type {Api.Response<"configuration/settings">} */
let declared;

/** Return whether each word of the search starts a word of the text. */
function matches(search, text) {
  const split = (words) =>
    words
      .replace(/(?<=[a-z])(?=[A-Z])/g, " ")
      .toLowerCase()
      .split(/[\s-]+/);
  return split(search).every((start) => split(text).some((word) => word.startsWith(start)));
}

function settingUrl(scope, name) {
  const url = new URL(scopeUrl(scope));
  url.searchParams.set("setting", name);
  return url.href;
}

const policyUrl = (scope, field) =>
  scope === config.topic
    ? topicUrl(scope, "autoscaling", { field })
    : pageUrl("scaling", { namespace: scope, field });

/** @returns {Promise<import("./picker.js").Result[]>} */
export async function findSettings(search) {
  if (search.length < MIN_CHARACTERS) return [];
  declared ??= await api.get("configuration/settings");

  const settings = declared.settings
    .filter(({ levels }) => levels.includes("namespace"))
    .map(({ name, label, levels, group }) => ({
      name,
      label,
      kind: group === "threshold" ? "Problem threshold" : "Setting",
      isForTopics: levels.includes("topic"),
      toUrl: settingUrl,
    }));
  const policyFields = [...FIELDS].map(([name, { label }]) => ({
    name,
    label,
    kind: "Autoscaling policy",
    isForTopics: true,
    toUrl: policyUrl,
  }));

  return [...settings, ...policyFields]
    .filter(({ name, label }) => matches(search, `${label} ${name}`))
    .slice(0, MAX_SETTINGS)
    .map(toResult);
}

/** Lead to the setting of the page's topic or namespace. Without either, ask for a namespace. */
function toResult({ name, label, kind, isForTopics, toUrl }) {
  const scope = (isForTopics && config.topic) || config.pageNamespace || config.namespace;
  if (scope) return { label, icon: "settings", note: `${kind} of ${scope}`, href: toUrl(scope, name) };

  async function search(text) {
    const { namespaces, nextOffset } = await api.get("namespaces", { search: text, limit: MAX_NAMESPACES });
    const results = namespaces.map((namespace) => ({
      label: namespace,
      icon: "folder",
      href: toUrl(namespace, name),
    }));
    return { results, hasMore: nextOffset !== null };
  }
  const title = `${label}: choose a namespace`;
  const open = () => openPicker({ title, placeholder: "tenant/namespace", shortcuts: [], search });
  return { label, icon: "settings", note: kind, open };
}
