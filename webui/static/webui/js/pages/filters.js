/** What the lists of topics, applications and subscriptions do with their filters. */

import { button, config, emptyState, params, parsePropertyFilter } from "../kit/index.js";

const readProperties = () => parsePropertyFilter(params.get("property", ""));

/** A list shows no rows then, so that nobody takes them for matches. `noMatches` gives the reason. */
export const hasInvalidFilter = () => readProperties() === null;

/** Return the filters' values as query parameters. */
export const readFilters = (names) =>
  Object.fromEntries(names.map((name) => [name, name === "property" ? readProperties() : params.get(name)]));

/** A button that shows the same page for all namespaces, unless that is the scope already. */
export function widenScopeButton() {
  const url = new URL(location.href);
  url.searchParams.delete("namespace");
  return config.namespace && button("Switch to all namespaces", { href: url.href });
}

/** Return the empty state of a filtered list, or null if no filter is set. */
export function noMatches(plural, names) {
  if (!names.some((name) => params.get(name))) return null;
  const onclick = () => params.set(Object.fromEntries(names.map((name) => [name, null])));
  if (names.includes("property") && hasInvalidFilter()) {
    return emptyState({
      icon: "search",
      title: "Write the property as key=value",
      text: "For example team=sales, or several with commas between them.",
      actions: button("Clear filters", { onclick }),
    });
  }
  return emptyState({
    icon: "search",
    title: `No ${plural} match these filters`,
    text: config.namespace && `This list covers only ${config.namespace}.`,
    actions: [button("Clear filters", { onclick }), widenScopeButton()],
  });
}
