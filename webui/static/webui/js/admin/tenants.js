/** Dialogs that create, change and delete tenants and namespaces. */

import { actionDialog, api, banner, h, mergeItems, pageUrl, parseList, parseName } from "../kit/index.js";
import { reviewDialog } from "./change_list.js";
import { describeNamespaceDependents, whenLoaded } from "./dependents.js";
import { parseGrantee } from "./grants.js";
import { questionRoles } from "./role_questions.js";
import { scopeUrl } from "./scopes.js";

/** @param {string[]} present */
const adminRolesField = (present) => ({
  name: "adminRoles",
  label: "Admin roles",
  type: "textarea",
  value: present.join("\n"),
  placeholder: "user:ada",
  help: "Optional. Separate roles by commas or line breaks. These roles manage everything in the tenant.",
  parse: (text) =>
    parseList(text, present).map((role) => (present.includes(role) ? role : parseGrantee(role))),
  question: (roles) => questionRoles(roles.filter((role) => !present.includes(role))),
});

const roleOptions = (roles) => roles.flatMap((role) => ["--admin-role", role]);

export function openCreateTenant() {
  actionDialog({
    title: "Create tenant",
    permission: "superuser",
    description: "A tenant holds the namespaces of one team or customer.",
    fields: [
      {
        name: "tenant",
        label: "Name",
        required: true,
        placeholder: "acme",
        parse: parseName,
        errorCodes: ["tenant_exists"],
      },
      adminRolesField([]),
    ],
    request: ({ tenant, adminRoles }) => ({
      method: "PUT",
      path: api.path("tenants", tenant),
      body: { adminRoles },
    }),
    cli: ({ tenant, adminRoles }) => ["tenants", "create", tenant, ...roleOptions(adminRoles)],
    onSuccess: (_, { tenant }) => location.assign(scopeUrl(tenant)),
  });
}

export function openAdminRoles(tenant, roles) {
  const path = api.path("tenants", tenant);
  const describe = (names) => names.toSorted().join(", ") || "none";
  /** The stored roles that the preview has shown. Someone else may have changed them since `roles`. */
  let reviewed = roles;
  /** @returns {Api.Request} */
  const request = ({ adminRoles }) => ({
    method: "POST",
    path,
    body: { adminRoles: mergeItems(roles, adminRoles, reviewed) },
  });

  async function review({ adminRoles }) {
    reviewed = (await api.get(path)).adminRoles;
    const merged = mergeItems(roles, adminRoles, reviewed);
    return {
      change: { target: tenant },
      label: "Admin roles",
      oldText: describe(reviewed),
      newText: describe(merged),
      effects: reviewed
        .filter((role) => !merged.includes(role))
        .map((role) => ({
          harmful: true,
          description: `leaves ${role} with only its grants in this tenant`,
        })),
    };
  }

  reviewDialog({
    title: `Edit tenant ${tenant}`,
    submitLabel: "Save",
    fields: [{ ...adminRolesField(roles), errorCodes: ["invalid_name"] }],
    review,
    request,
    seen: () => reviewed,
    cli: ({ adminRoles }) => [
      "tenants",
      "update",
      tenant,
      ...(adminRoles.length ? roleOptions(adminRoles) : ["--no-admin-roles"]),
    ],
    successMessage: "Saved the admin roles.",
  });
}

export function openDeleteTenant(tenant) {
  actionDialog({
    title: "Delete tenant",
    description: `This deletes ${tenant} with its grants and webhooks. Delete its namespaces first: you cannot force the deletion of a whole tenant.`,
    confirmText: tenant,
    request: () => ({ method: "DELETE", path: api.path("tenants", tenant) }),
    cli: () => ["tenants", "delete", tenant],
    onSuccess: () => location.assign(pageUrl("tenants")),
  });
}

export function openCreateNamespace(tenant) {
  actionDialog({
    title: "Create namespace",
    description: `A namespace groups topics of ${tenant} that share policies, quotas and grants.`,
    fields: [
      {
        name: "namespace",
        label: "Name",
        required: true,
        placeholder: "shop",
        parse: (text) => parseName(text.startsWith(`${tenant}/`) ? text.slice(tenant.length + 1) : text),
        errorCodes: ["namespace_deleting", "already_exists"],
      },
    ],
    request: ({ namespace }) => ({
      method: "PUT",
      path: api.path("namespaces", `${tenant}/${namespace}`),
      query: { createOnly: true },
    }),
    cli: ({ namespace }) => ["namespaces", "create", `${tenant}/${namespace}`],
    successMessage: "Created the namespace.",
  });
}

/** @param {string} namespace */
async function describeWebhooks(namespace) {
  const { webhooks } = await api.get("webhooks");
  const names = webhooks
    .filter(({ scope }) => `${scope}/`.startsWith(`${namespace}/`))
    .map(({ name }) => name);
  return (
    names.length > 0 && banner({ tone: "warning", text: `It deletes these webhooks: ${names.join(", ")}` })
  );
}

export function openDeleteNamespace(namespace) {
  let shown;
  actionDialog({
    title: "Delete namespace",
    seen: () => shown,
    description: h(
      "div",
      { class: "stack" },
      `This deletes ${namespace} with its settings, grants and webhooks. You cannot undo this.`,
      whenLoaded(
        describeNamespaceDependents(namespace, (loaded) => {
          shown = loaded;
        }),
      ),
      whenLoaded(describeWebhooks(namespace)),
    ),
    fields: [
      {
        name: "force",
        label: "Force: also delete its topics",
        type: "checkbox",
        errorCodes: ["namespace_not_empty"],
        help: "Deletes all messages and disconnects all clients. Without this, the namespace must be empty.",
      },
    ],
    confirmText: namespace,
    request: ({ force }) => ({ method: "DELETE", path: api.path("namespaces", namespace), query: { force } }),
    cli: ({ force }) => ["namespaces", "delete", namespace, ...(force ? ["--force"] : [])],
    onSuccess: () => location.assign(scopeUrl(namespace.split("/")[0])),
  });
}
