/** The list of role mappings and its dialogs. */

import {
  actionDialog,
  api,
  button,
  emptyState,
  h,
  menu,
  pageUrl,
  params,
  parseName,
  remoteTable,
} from "../kit/index.js";
import { openGrant } from "./grants.js";
import { questionHeldRole } from "./role_questions.js";
import { previewEndingTokens } from "./tokens.js";

const KINDS = { group: "Group", certificate: "Client certificate", token: "External token" };

const previewChange = (change) =>
  previewEndingTokens((page) => api.get("roleMappings/endingTokens", { ...change, ...page }));

export function showMappings(element) {
  remoteTable(element, {
    label: "Role mappings",
    key: ({ kind, name }) => `${kind}/${name}`,
    dependsOn: ["search"],
    /** @type {import("../kit/table.js").Column<Api.RoleMapping>[]} */
    columns: [
      { label: "Name", cell: ({ name }) => h("b", {}, name) },
      { label: "Kind", cell: ({ kind }) => KINDS[kind] },
      { label: "Role", cell: ({ role }) => h("code", {}, role) },
      {
        label: "Access",
        cell: ({ role }) =>
          h("a", { href: pageUrl("access", { tab: "grants", search: role }) }, "View grants"),
      },
      { label: "Actions", numeric: true, cell: mappingMenu },
    ],
    async load(query) {
      const page = await api.get("roleMappings", { search: params.get("search"), ...query });
      return { ...page, rows: page.mappings };
    },
    empty: () =>
      emptyState({
        icon: "users",
        title: params.get("search") ? "No mappings match this filter" : "No role mappings yet",
        text: "Map a group of your identity provider or a client certificate to a role.",
      }),
  });
}

/** @param {Api.RoleMapping} mapping */
function mappingMenu(mapping) {
  const permission = "superuser";
  return menu("Manage", [
    button("Add grant", { icon: "plus", permission, onclick: () => openGrant({ role: mapping.role }) }),
    button("Change role", { icon: "pencil", permission, onclick: () => openSetMapping(mapping) }),
    button("Remove mapping", {
      icon: "trash-2",
      variant: "danger",
      permission,
      onclick: () => openRemoveMapping(mapping),
    }),
  ]);
}

/** @param {Api.RoleMapping} [mapping] */
export function openSetMapping(mapping) {
  const nameFields = [
    { name: "kind", label: "Kind", type: "select", options: KINDS, value: "group" },
    {
      name: "name",
      label: "Name",
      required: true,
      help: "The group, the certificate's subject (such as CN=orders,O=Acme) or the token's role claim.",
      errorCodes: ["already_exists"],
    },
  ];
  const roleField = {
    name: "role",
    label: "Role",
    required: true,
    value: mapping?.role,
    parse: parseName,
    question: questionHeldRole,
    help: "The role admin makes them superusers.",
  };
  /** @returns {Api.Request} */
  const request = (values) => ({
    method: "PUT",
    path: "roleMappings",
    query: { createOnly: mapping ? null : true },
    body: { ...mapping, ...values },
  });

  actionDialog({
    title: mapping ? `Role of ${mapping.name}` : "Add mapping",
    submitLabel: "Save",
    fields: [...(mapping ? [] : nameFields), roleField],
    preview: (values) => previewChange({ ...mapping, ...values }),
    isUnchanged: ({ role }) => role === mapping?.role,
    request,
    seen: mapping,
    cli: ({ kind = mapping.kind, name = mapping.name, role }) => ["mappings", "set", kind, name, role],
    successMessage: "Saved the mapping.",
  });
}

/** @param {Api.RoleMapping} mapping */
function openRemoveMapping(mapping) {
  const { kind, name, role } = mapping;
  actionDialog({
    seen: mapping,
    title: "Remove mapping",
    description: `This takes the role ${role} from ${name}, closes its connections and revokes the tokens issued through it.`,
    danger: true,
    preview: () => previewChange({ kind, name }),
    request: () => ({ method: "DELETE", path: "roleMappings", query: { kind, name } }),
    cli: () => ["mappings", "remove", kind, name],
    successMessage: "Removed the mapping.",
  });
}
