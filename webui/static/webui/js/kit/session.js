/** The page's configuration and the user's permissions. The server enforces permissions; these only disable controls. */

/**
 * `namespace` is "tenant/namespace", or null for all namespaces. `topic` is "tenant/namespace/topic" on a topic's tabs.
 * `identity` is the response of GET /admin/v2/identity. `profiles` lists the autoscaling profiles.
 * `attached` is true if the namespace mirrors one of an attached Pulsar cluster.
 * @type {{root: string, namespace: ?string, topic: ?string, attached: boolean, identity: object, profiles: string[]}}
 */
export const config = JSON.parse(document.getElementById("config").textContent);

const pageScope = config.topic ?? config.namespace;

/** Return whether a tenant, namespace or topic belongs to an attached Pulsar cluster. */
export const isAttached = (name) => name.startsWith("pulsar.");

/**
 * Return whether the user has a permission.
 * @param {"lookup"|"produce"|"consume"|"admin"|"replicate"|"superuser"} permission
 * @param {?string} scope A tenant, namespace or topic, or null for any. Defaults to that of the page.
 */
export function can(permission, scope = pageScope) {
  const { superuser, grants } = config.identity;
  if (permission === "superuser") return superuser;
  if (scope?.split("/")[0] === "system") return superuser && permission === "lookup";
  const applies = (grant) => scope === null || `${scope}/`.startsWith(`${grant.scope}/`);
  return superuser || grants.some((grant) => applies(grant) && grant.permissions.includes(permission));
}

/** Return why the user cannot make a change that needs `permission`, or null if they can. */
export function deniedReason(permission, scope = pageScope) {
  if (config.identity.readOnly) return "The server is in read-only mode.";
  if (can(permission, scope)) return null;
  if (permission === "superuser") return "Requires a superuser.";
  return `Requires the ${permission} permission${scope ? ` on ${scope}` : ""}.`;
}
