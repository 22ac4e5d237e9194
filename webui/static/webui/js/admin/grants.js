/** Show and change grants. A grant is `{role, scope, actions}`, and a temporary one also has `endsAtMs`. */

import {
  actionDialog,
  api,
  button,
  byId,
  can,
  emptyState,
  format,
  h,
  localTable,
  parseName,
  pill,
  poll,
  remoteTable,
  render,
  verbatim,
} from "../kit/index.js";
import { reviewDialog } from "./change_list.js";
import { findGrantEffects } from "./dependents.js";
import { questionRoles } from "./role_questions.js";
import { INSTALLATION, parseScope, resolveScope, scopeLevel, scopePath, suggestScopes } from "./scopes.js";
import { DURATION } from "./units.js";

export const ROLE_FIELD = {
  name: "role",
  label: "Role",
  required: true,
  parse: parseName,
  placeholder: "orders-app",
  help: "Any name that identifies an application, or user:NAME for a console user.",
};

/** Accept a role that is about to get its first permissions on a scope. */
export function parseGrantee(text) {
  if (text.includes("*")) throw new Error("* is no wildcard here, so name each role.");
  return parseName(text);
}

export const actionPills = (actions = []) =>
  h(
    "div",
    { class: "row" },
    actions.map((action) => pill(action, action === "admin" ? "warning" : "accent")),
  );

/** @param {Api.RoleGrant} grant */
export const grantButtons = (grant) => [
  button("Edit", { permission: "admin", scope: grant.scope, onclick: () => openGrant(grant) }),
  " ",
  button("Revoke", {
    variant: "danger",
    permission: "admin",
    scope: grant.scope,
    onclick: () => openRevoke(grant),
  }),
];

/**
 * Open the grant dialog. A role or scope that is passed cannot be changed.
 * @param {{role?: string, scope?: string, actions?: string[], endsAtMs?: number}} [grant]
 */
export function openGrant({ role, scope, actions = [], endsAtMs } = {}) {
  const dialog = reviewDialog({
    title: "Grant permissions",
    description: "A grant applies to everything in its scope.",
    fields: [
      {
        ...ROLE_FIELD,
        value: role,
        readonly: Boolean(role),
        parse: actions.length > 0 ? parseName : parseGrantee,
        question: (grantee) => questionRoles([grantee]),
        errorCodes: ["already_exists"],
      },
      {
        name: "scope",
        label: "Scope",
        required: true,
        value: scope,
        readonly: Boolean(scope),
        resolve: resolveScope,
        parse: parseScope,
        suggestions: [],
        placeholder: "public/default",
        help: "A tenant, tenant/namespace or tenant/namespace/topic. For metrics, enter / (the installation).",
        errorCodes: ["tenant_not_found", "namespace_not_found", "namespace_deleting", "forbidden"],
      },
      {
        name: "actions",
        label: "Permissions",
        type: "checkboxes",
        value: actions,
        parse: parseActions,
        options: {
          lookup: "lookup",
          inspect: "inspect",
          read: "read",
          produce: "produce",
          consume: "consume",
          admin: "admin",
          replicate: "replicate",
          ...((!scope || scope === INSTALLATION) && { metrics: "metrics" }),
        },
        help: "Lookup shows topics and their stats, but no messages. Inspect adds their visible fields. Read adds whole messages, and changes nothing. Consume adds subscriptions of the role's own. Admin allows everything except replication.",
      },
      {
        name: "ttlSeconds",
        label: "Ends after",
        required: Boolean(endsAtMs),
        placeholder: endsAtMs ? "1 h" : "Never",
        suggestions: ["15 min", "1 h", "8 h", "1 d", "7 d"],
        parse: (text) => (text ? Math.ceil(DURATION.parse(text)) : undefined),
        formatLimit: DURATION.format,
        help: "Counted from now. A temporary grant adds to the role's standing grant, which stays.",
        errorCodes: ["permission_temporary"],
        // Otherwise an end would look as if it applied to the standing grant.
        when: () => actions.length === 0 || Boolean(endsAtMs),
      },
    ],
    review: (grant) => (grant.ttlSeconds ? reviewTemporary(grant, actions) : reviewGrant(grant, actions)),
    request: (grant) => grantRequest(grant, actions.length === 0),
    seen: actions,
    cli: (grant) => [
      ...["permissions", "grant", grant.scope, grant.role, ...grant.actions],
      ...(grant.ttlSeconds ? ["--for", `${grant.ttlSeconds}s`] : []),
    ],
    successMessage: "Granted the permissions.",
  });
  if (!scope) suggestScopes(dialog.querySelector("[name=scope]"));
  dialog.querySelector("input:not([readonly])").focus();
}

const describe = (names) => names.toSorted().join(", ") || "none";

/** @param {Api.RoleGrant & {ttlSeconds: number}} grant @param {string[]} shown */
async function reviewTemporary({ role, scope, actions, ttlSeconds }, shown) {
  const kept = (await readDirectGrants(scope)).get(role);
  const description = kept && `the role also has ${describe(kept)} there without an end, and keeps that`;
  return {
    change: { target: scope, role },
    label: "Temporary grant",
    oldText: describe(shown),
    newText: `${describe(actions)} for ${DURATION.format(ttlSeconds)}`,
    effects: kept ? [{ kind: "keeps_override", harmful: false, description }] : [],
  };
}

/** @param {Api.RoleGrant} grant @param {string[]} shown */
async function reviewGrant(grant, shown) {
  const { role, scope, actions } = grant;
  const takesAway = shown.some((action) => !actions.some((kept) => kept === action));
  return {
    change: { target: scope, role },
    label: "Grant",
    oldText: describe(shown),
    newText: describe(actions),
    effects: takesAway ? await findGrantEffects(grant) : [],
  };
}

/** @returns {Api.Request} */
function grantRequest({ role, scope, actions, ttlSeconds }, isNew) {
  const query = { ttlSeconds, createOnly: isNew || null };
  return { method: "POST", path: scopePath(scope, "permissions", role), query, body: actions };
}

/** Return each role's actions on a scope, without inherited ones. */
async function readDirectGrants(scope) {
  const query = scopeLevel(scope) === "topic" ? { inherited: false } : {};
  return new Map(Object.entries(await api.get(scopePath(scope, "permissions"), query)));
}

function parseActions(actions) {
  if (actions.length === 0) throw new Error("Select at least one permission.");
  return actions;
}

/** @param {Api.RoleGrant} grant */
function openRevoke({ role, scope, actions }) {
  reviewDialog({
    title: "Revoke grant",
    danger: true,
    description: `Role ${role} loses its grant on ${scope}, and any temporary one there. The server closes the connections that depend on it. Other grants still apply.`,
    review: () => reviewGrant({ role, scope, actions: [] }, actions),
    request: () => ({ method: "DELETE", path: scopePath(scope, "permissions", role) }),
    seen: actions,
    cli: () => ["permissions", "revoke", scope, role],
    successMessage: "Revoked the grant.",
  });
}

/** @param {string} tenant @param {?string[]} adminRoles */
function describeAdmins(tenant, adminRoles) {
  if (adminRoles?.length === 0) return "Superusers need no grant.";
  const names = adminRoles ? [": ", verbatim(adminRoles.join(", "))] : null;
  return ["Superusers need no grant, and neither do the admin roles of ", verbatim(tenant), names, "."];
}

/** @param {Api.TemporaryGrant} grant */
function openEnd({ role, scope, actions }) {
  actionDialog({
    title: "End grant now",
    danger: true,
    description: `Role ${role} loses its temporary grant of ${describe(actions)} on ${scope}. The server closes the connections that depend on it. Other grants still apply.`,
    request: () => ({
      method: "DELETE",
      path: scopePath(scope, "permissions", role),
      query: { temporary: true },
    }),
    cli: () => ["permissions", "revoke", scope, role, "--temporary"],
    successMessage: "Ended the grant.",
  });
}

/**
 * List the temporary grants in an element, which is hidden while there are none.
 * @param {HTMLElement} element @param {() => {scope?: string, search?: ?string}} filter
 */
export function showTemporaryGrants(element, filter) {
  const table = h("div", { class: "stacked" });
  element.append(h("h3", {}, "Temporary grants"), table);

  /** @param {Api.TemporaryGrant} grant */
  const buttons = (grant) => [
    button("Edit", { permission: "admin", scope: grant.scope, onclick: () => openGrant(grant) }),
    " ",
    button("End now", {
      variant: "danger",
      permission: "admin",
      scope: grant.scope,
      onclick: () => openEnd(grant),
    }),
  ];
  remoteTable(table, {
    async load(query) {
      try {
        const page = await api.get("temporary-grants", { ...filter(), ...query });
        element.hidden = page.total === 0;
        return { ...page, rows: page.grants };
      } catch (error) {
        element.hidden = false;
        throw error;
      }
    },
    label: "Temporary grants",
    prefix: "temporary-",
    pageSize: 10,
    dependsOn: ["search"],
    key: ({ role, scope }) => `${role}/${scope}`,
    /** @type {import("../kit/table.js").Column<Api.TemporaryGrant>[]} */
    columns: [
      { label: "Role", cell: ({ role }) => role },
      { label: "Scope", cell: ({ scope }) => scope },
      { label: "Permissions", cell: ({ actions }) => actionPills(actions) },
      { label: "Ends", cell: ({ endsAtMs }) => format.dateTime(endsAtMs) },
      { label: "Actions", numeric: true, cell: buttons },
    ],
    empty: () => null,
  });
}

/**
 * Fill the card in admin/permissions.html with the grants on a scope. A topic also shows inherited grants.
 */
export function showPermissions(scope) {
  const element = byId("permissions");
  if (!can("admin", scope))
    return render(element, h("p", { class: "muted" }, `Requires the admin permission on ${scope}.`));
  const isTopic = scopeLevel(scope) === "topic";
  const [tenant] = scope.split("/");
  const admins = h("p", { class: "muted small" });
  element.after(admins);
  const table = localTable(element, {
    label: "Permissions",
    prefix: "grants-",
    pageSize: 10,
    key: (grant) => grant.role,
    columns: [
      { label: "Role", cell: (grant) => grant.role },
      { label: "Granted here", cell: (grant) => (grant.actions ? actionPills(grant.actions) : "–") },
      isTopic && { label: "With inherited grants", cell: (grant) => actionPills(grant.effective) },
      {
        label: "Actions",
        numeric: true,
        cell: (grant) => (grant.actions ? grantButtons(grant) : pill("Inherited")),
      },
    ].filter(Boolean),
    empty: () =>
      emptyState({
        icon: "key-round",
        title: `No standing grants on this ${scopeLevel(scope)}`,
        text: "Add a grant to give a user or an application access.",
      }),
  });

  /** Only a tenant's administrators may list its admin roles. */
  async function loadAdminRoles() {
    return can("admin", tenant) ? (await api.get(api.path("tenants", tenant))).adminRoles : null;
  }

  async function load() {
    const [all, adminRoles] = await Promise.all([api.get(scopePath(scope, "permissions")), loadAdminRoles()]);
    render(admins, describeAdmins(tenant, adminRoles));
    const direct = isTopic ? await readDirectGrants(scope) : new Map(Object.entries(all));
    return Object.entries(all).map(([role, effective]) => ({
      role,
      scope,
      effective,
      actions: direct.get(role),
    }));
  }

  render(
    byId("permissions-tools"),
    button("Add grant", { icon: "plus", permission: "admin", scope, onclick: () => openGrant({ scope }) }),
  );
  poll({ element, load, show: table.update, intervalMs: 30_000 });
  showTemporaryGrants(byId("temporary-grants"), () => ({ scope }));
}
