/**
 * The page's configuration and the user's permissions.
 * The server enforces permissions; these only disable controls.
 */

/**
 * @typedef {"lookup"|"produce"|"consume"|"read"|"inspect"|"admin"|"replicate"|"superuser"} Permission
 *
 * @typedef {object} Config
 * @property {string} root The path of the home page.
 * @property {?string} namespace The scope that the switcher chose: "tenant/namespace", or null for all.
 * @property {?string} pageNamespace The namespace in the path of a topic's tab or of a settings page.
 * @property {?string} topic "tenant/namespace/topic" on a topic's tabs.
 * @property {boolean} attached Whether that namespace, or else the scope, is in an attached Pulsar cluster.
 *   This selects words, such as "entries", and figures. For what a topic can do, ask `supports`.
 * @property {Record<string, Api.Refusal>} refusals What that topic or namespace cannot do, by capability.
 * @property {Api.Response<"identity">} identity
 * @property {string[]} profiles The autoscaling profiles.
 * @property {string[]} superuserRoles The roles that are superusers. Only a superuser gets them.
 * @property {string} csrfCookie The name of Django's CSRF cookie.
 * @property {?string} module The name of the page's module, or null if the page is refused.
 * @property {string} chartLibrary The URL of Chart.js.
 */

import { byId } from "./dom.js";

/** @type {Config|undefined} */
let parsedConfig;

/** It is read from the page on first use, so that importing the kit needs no browser. */
export const config = new Proxy(/** @type {Config} */ ({}), {
  get(_, name) {
    parsedConfig ??= JSON.parse(byId("config").textContent);
    return parsedConfig?.[name];
  },
});

const pageScope = () => config.topic ?? config.pageNamespace ?? config.namespace;

/** Return whether a tenant, namespace or topic belongs to an attached Pulsar cluster. */
export const isAttached = (name) => name.startsWith("pulsar.");

/** Return whether the page's topic, or the topics of its namespace, have a capability such as "seek". */
export const supports = (capability) => !(capability in config.refusals);

/** Return whether they lack a capability whatever their cluster allows. */
export const isImpossible = (capability) => config.refusals[capability]?.code === "owned_by_pulsar";

/** Return whether they lack a capability only until their cluster allows it. */
export const needsAllowance = (capability) => config.refusals[capability]?.code === "not_allowed_by_cluster";

/** Return why they lack a capability and what to do about it, as plain text, or null if they have it. */
export function refusedReason(capability) {
  const refusal = config.refusals[capability];
  if (!refusal) return null;

  const remedy = needsAllowance(capability)
    ? "A superuser can allow it under Pulsar clusters."
    : refusal.hint.replaceAll("`", "");
  return `${refusal.reason} ${remedy}`;
}

/**
 * Return whether the user has a permission.
 * @param {Permission} permission
 * @param {?string} scope A tenant, namespace or topic, or null for any. Defaults to that of the page.
 */
export function can(permission, scope = pageScope()) {
  const { superuser, grants } = config.identity;
  if (permission === "superuser") return superuser;
  if (scope?.split("/")[0] === "system") return superuser && permission === "lookup";
  const applies = (grant) => scope === null || `${scope}/`.startsWith(`${grant.scope}/`);
  return superuser || grants.some((grant) => applies(grant) && grant.permissions.includes(permission));
}

/**
 * Like `deniedReason`, for creating topics, which a grant on a topic does not allow.
 * @param {?string} namespace Null for any.
 */
export function creationDeniedReason(namespace) {
  if (namespace) return deniedReason("admin", namespace);

  const { superuser, grants } = config.identity;
  const isAllowed = superuser || grants.some(({ scope }) => can("admin", scope.split("/", 2).join("/")));
  return isAllowed ? deniedReason("admin", null) : "Requires the admin permission on a namespace.";
}

/** Return why the user cannot make a change that needs `permission`, or null if they can. */
export function deniedReason(permission, scope = pageScope()) {
  if (config.identity.readOnly) return "The server is in read-only mode.";
  if (can(permission, scope)) return null;
  if (permission === "superuser") return "Requires a superuser.";
  return `Requires the ${permission} permission${scope ? ` on ${scope}` : ""}.`;
}
