/** Users, grants, tokens and role mappings, each on its own tab. */

import { actionPills, grantButtons, openGrant, showTemporaryGrants } from "../admin/grants.js";
import { openSetMapping, showMappings } from "../admin/mappings.js";
import { scopeLevel, scopeUrl } from "../admin/scopes.js";
import { openCreateToken, showTokens } from "../admin/tokens.js";
import { openAddUser, showUsers } from "../admin/users.js";
import {
  api,
  banner,
  bindFilters,
  button,
  byId,
  config,
  emptyState,
  h,
  pageUrl,
  params,
  remoteTable,
  render,
} from "../kit/index.js";

const MAX_NAMED_ADMINS = 10;
const TABS = [
  {
    slug: "users",
    title: "Users",
    show: showUsers,
    action: "Add user",
    open: openAddUser,
    note: "Users log in to this console. Applications use tokens.",
  },
  {
    slug: "grants",
    title: "Grants",
    show: showGrants,
    action: "Add grant",
    open: openGrant,
    note: "Superusers and a tenant's admin roles need no grants.",
  },
  {
    slug: "tokens",
    title: "Tokens",
    show: showTokens,
    action: "Create token",
    open: openCreateToken,
    note: "A token is shown only once, when you create it.",
  },
  {
    slug: "mappings",
    title: "Role mappings",
    show: showMappings,
    action: "Add mapping",
    open: openSetMapping,
    note: "A user in several groups has the permissions of all their roles.",
  },
];

/** @param {Api.RoleGrant[]} admins */
function tenantAdminsNotice(admins) {
  const named = admins
    .slice(0, MAX_NAMED_ADMINS)
    .map(({ role, scope }, index) => [
      index > 0 && ", ",
      h("b", { translate: "no" }, role),
      " of ",
      h("a", { href: scopeUrl(scope), translate: "no" }, scope),
    ]);
  const text = [named, admins.length > MAX_NAMED_ADMINS && " and more"];
  return admins.length > 0 && banner({ title: "Admin roles of tenants, which need no grant", text });
}

function showGrants(element) {
  const notice = h("div", { class: "notice" });
  element.before(notice);
  // The few temporary grants come first, or a page of standing ones would hide them.
  const temporary = byId("temporary-grants");
  showTemporaryGrants(temporary, () => ({ search: params.get("search") }));
  temporary.append(h("h3", {}, "Standing grants"));
  remoteTable(element, {
    label: "Grants",
    key: ({ role, scope }) => `${role}/${scope}`,
    dependsOn: ["search"],
    async load(query) {
      const page = await api.get("grants", { search: params.get("search"), ...query });
      return { ...page, rows: page.grants };
    },
    /** @type {import("../kit/table.js").Column<Api.RoleGrant>[]} */
    columns: [
      { label: "Role", cell: ({ role }) => h("b", {}, role) },
      { label: "Scope", cell: ({ scope }) => h("a", { href: scopeUrl(scope) }, scope) },
      { label: "Level", cell: ({ scope }) => scopeLevel(scope) },
      { label: "Permissions", cell: ({ actions }) => actionPills(actions) },
      { label: "Actions", numeric: true, cell: grantButtons },
    ],
    onShow: (/** @type {any} */ { tenantAdmins = [] }) => render(notice, tenantAdminsNotice(tenantAdmins)),
    empty: () =>
      emptyState({
        icon: "key-round",
        title: params.get("search") ? "No standing grants match this filter" : "No standing grants yet",
        text: "Add a grant to give a user or an application access.",
      }),
  });
}

const current = TABS.find((tab) => tab.slug === params.get("tab")) ?? TABS[0];
render(
  byId("access-tabs"),
  TABS.map((tab) =>
    h(
      "a",
      {
        href: pageUrl("access", { tab: tab.slug, namespace: config.namespace }),
        "data-page": tab.title,
        "aria-current": tab === current ? "page" : null,
      },
      tab.title,
    ),
  ),
);
render(
  byId("actions"),
  button(current.action, {
    icon: "plus",
    variant: "primary",
    permission: "superuser",
    onclick: () => current.open(),
  }),
);
render(byId("note"), current.note);
byId("token-status").hidden = current.slug !== "tokens";
bindFilters(byId("filters"));
current.show(byId("list"));
