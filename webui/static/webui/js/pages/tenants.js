/** The tenants, and the namespaces, admin roles and grants of the selected one. */

import { showPermissions } from "../admin/grants.js";
import { showLimits } from "../admin/limits.js";
import { scopeUrl } from "../admin/scopes.js";
import { openAdminRoles, openCreateNamespace, openCreateTenant, openDeleteTenant } from "../admin/tenants.js";
import { DURATION } from "../admin/units.js";
import { usageMeter } from "../admin/usage.js";
import {
  api,
  button,
  byId,
  can,
  config,
  emptyState,
  h,
  isAttached,
  onAction,
  pageUrl,
  params,
  pill,
  poll,
  remoteTable,
  render,
  topicsUrl,
  verbatim,
} from "../kit/index.js";

const REFRESH_INTERVAL_MS = 30_000;
let selected = (params.get("tenant") ?? config.namespace)?.split("/")[0];

async function loadNames(path, query) {
  const { body, headers } = await api.exchange({ path, query });
  return { rows: body, total: Number(headers.get("X-Scalable-Total")) };
}

async function loadTenants(query) {
  const page = await loadNames("tenants", query);
  if (!selected && page.rows.length > 0) {
    selected = page.rows[0];
    showTenant(selected);
  }
  return page;
}

/**
 * A namespace stays in the list if its details are unavailable, for example to a user with only a topic
 * grant.
 */
async function loadNamespace(name) {
  const readSettings = () => api.get(api.path("namespaces", name)).catch(() => null);
  const readQuota = () => api.get(api.path("namespaces", name, "quota")).catch(() => null);
  const [settings, status] = can("lookup", name)
    ? await Promise.all([readSettings(), isAttached(name) ? null : readQuota()])
    : [];
  return { name, settings, status };
}

function tenantLink(tenant) {
  const href = pageUrl("tenants", { tenant, offset: params.get("offset") });
  return h("a", { href, "aria-current": tenant === selected, translate: "no" }, tenant);
}

/** @param {{name: string, settings: ?Api.Namespace, status: ?Api.NamespaceQuotaStatus}} row */
function namespaceCell({ name, settings, status }) {
  return h(
    "div",
    { class: "row" },
    settings ? h("a", { href: scopeUrl(name) }, name) : name,
    settings?.deleted && pill("Deleting", "warning"),
    status?.blockedBy.length > 0 && pill("Rejecting producers", "danger"),
  );
}

/** @param {Api.Namespace} namespace */
function retentionText({ retentionSeconds }) {
  if (retentionSeconds === null) return "Default";
  return retentionSeconds < 0 ? "Forever" : DURATION.format(retentionSeconds);
}

function showNamespaces(tenant) {
  remoteTable(byId("namespaces"), {
    label: "Namespaces",
    prefix: "namespaces-",
    pageSize: 10,
    intervalMs: REFRESH_INTERVAL_MS,
    key: ({ name }) => name,
    /** @type {import("../kit/table.js").Column<Awaited<ReturnType<typeof loadNamespace>>>[]} */
    columns: [
      { label: "Namespace", cell: namespaceCell },
      {
        label: "Storage",
        cell: ({ status }) =>
          status ? usageMeter(status.usage.storageBytes, status.quota.totalStorageBytes) : "–",
      },
      {
        label: "Retention",
        priority: 1,
        cell: ({ name, settings }) => (settings && !isAttached(name) ? retentionText(settings) : "–"),
      },
      {
        label: "Open",
        priority: 1,
        numeric: true,
        cell: ({ name, settings }) => [
          button("Topics", { href: topicsUrl(name) }),
          " ",
          settings && button("Settings", { href: scopeUrl(name) }),
        ],
      },
    ],
    async load(query) {
      const { rows, total } = await loadNames(api.path("namespaces", tenant), query);
      return { rows: await Promise.all(rows.map(loadNamespace)), total };
    },
    empty: () =>
      emptyState({
        icon: "folder",
        title: "No namespaces yet",
        text: "Create a namespace, and then create topics in it.",
      }),
  });
}

function showAdminRoles(tenant) {
  const element = byId("admin-roles");
  /** @param {Api.Tenant} tenant */
  const show = ({ adminRoles }) =>
    render(
      element,
      h("span", { class: "muted" }, "Admin roles"),
      adminRoles.length ? adminRoles.map((role) => pill(verbatim(role), "accent")) : "None",
      button("", {
        icon: "pencil",
        variant: "quiet",
        "aria-label": "Edit admin roles",
        permission: "superuser",
        onclick: () => openAdminRoles(tenant, adminRoles),
      }),
    );
  poll({
    load: () => api.get(api.path("tenants", tenant)),
    show,
    onError: () => render(element),
    intervalMs: REFRESH_INTERVAL_MS,
  });
}

/** A link can name a tenant that has been deleted. */
async function showIfFound(tenant) {
  const error = await api.get(api.path("namespaces", tenant)).then(
    () => null,
    (failure) => failure,
  );
  if (error?.code !== "tenant_not_found") return showTenant(tenant);

  const text = "Choose a tenant from the list.";
  const notFound = emptyState({ icon: "search", title: ["There is no tenant ", verbatim(tenant)], text });
  byId("tenant").replaceWith(h("section", { class: "card" }, notFound));
}

function showTenant(tenant) {
  const disabledReason = tenant === "system" && "The server manages the system tenant.";
  byId("tenant").hidden = false;
  render(
    byId("tenant-header"),
    h("h2", { class: "grow", translate: "no" }, tenant),
    !isAttached(tenant) &&
      button("Create namespace", {
        icon: "plus",
        permission: "admin",
        scope: tenant,
        onclick: () => openCreateNamespace(tenant),
      }),
    isAttached(tenant)
      ? pill("Attached from Pulsar")
      : button("Delete tenant", {
          variant: "danger",
          permission: "superuser",
          disabledReason,
          onclick: () => openDeleteTenant(tenant),
        }),
  );
  if (can("admin", tenant)) showAdminRoles(tenant);
  showNamespaces(tenant);
  showPermissions(tenant);
  if (can("admin", tenant) && !disabledReason && !isAttached(tenant)) showLimits(tenant);
}

render(
  byId("actions"),
  button("Create tenant", {
    icon: "plus",
    variant: "primary",
    permission: "superuser",
    onclick: openCreateTenant,
  }),
);
if (selected) showIfFound(selected);
remoteTable(byId("tenants"), {
  label: "Tenants",
  columns: [{ label: "Tenant", cell: tenantLink }],
  key: String,
  load: loadTenants,
  intervalMs: REFRESH_INTERVAL_MS,
  empty: () =>
    emptyState({
      icon: "lock",
      title: "No tenants that you can access",
      text: `Ask an administrator to grant access to ${config.identity.role}.`,
    }),
});
onAction("create", openCreateTenant);
