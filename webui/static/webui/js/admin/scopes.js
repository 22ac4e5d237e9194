/** A scope is "tenant", "tenant/namespace" or "tenant/namespace/topic", or "/" for the installation. */

import { api, encodeName, pageUrl, topicUrl } from "../kit/index.js";

const API_ROOTS = { tenant: "tenants", namespace: "namespaces", topic: "scalable" };

export const INSTALLATION = "/";

export const scopeLevel = (scope) =>
  scope === INSTALLATION ? "installation" : Object.keys(API_ROOTS)[scope.split("/").length - 1];

/** Return a REST path below a scope. */
export const scopePath = (scope, ...parts) =>
  scope === INSTALLATION ? api.path(...parts) : api.path(API_ROOTS[scopeLevel(scope)], scope, ...parts);

/** Return the URL of the page with a scope's settings. */
export function scopeUrl(scope) {
  if (scope === INSTALLATION) return pageUrl("cluster");
  if (scopeLevel(scope) === "tenant") return pageUrl("tenants", { tenant: scope });
  return scopeLevel(scope) === "topic"
    ? topicUrl(scope, "settings")
    : pageUrl(`namespaces/${encodeName(scope)}`);
}

export function parseScope(text) {
  const scope = text.replace(/^topic:\/\//, "");
  if (scope !== INSTALLATION && !/^[^/]+(\/[^/]+){0,2}$/.test(scope))
    throw new Error("Expected tenant, tenant/namespace or tenant/namespace/topic.");
  return scope;
}
