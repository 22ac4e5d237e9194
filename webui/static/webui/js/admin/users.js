/** The list of console users and its dialogs. */

import {
  actionDialog,
  api,
  button,
  config,
  editedFields,
  emptyState,
  h,
  menu,
  pageUrl,
  params,
  parseName,
  pill,
  remoteTable,
  timestamp,
} from "../kit/index.js";
import { openGrant } from "./grants.js";
import { KEEP_ISSUED_FIELD, previewEndingTokens } from "./tokens.js";

const SHOWN_NAMES = 3;
const PASSWORD_FIELD = {
  name: "password",
  label: "Password",
  type: "password",
  required: true,
  autocomplete: "new-password",
  help: "At least 12 characters.",
  errorCodes: ["weak_password"],
};
const SUPERUSER_FIELD = {
  name: "superuser",
  label: "Superuser",
  type: "checkbox",
  help: "Has all permissions and manages tenants, users and tokens.",
};

/** @returns {Api.Request} */
const userRequest = (method, username, body) => ({ method, path: api.path("users", username), body });

const previewChange = (username, change, keepIssued = false) =>
  previewEndingTokens((page) =>
    api.get(api.path("users", username, "endingTokens"), { change, keepIssued, ...page }),
  );

/** Send the real password, but keep it out of the displayed curl command. */
const withHiddenPassword = (request) => ({
  request: (values) => request({ ...values, password: "PASSWORD" }),
  send: (values) => api.send(request(values)),
});

export function showUsers(element) {
  remoteTable(element, {
    label: "Users",
    key: (user) => user.username,
    dependsOn: ["search"],
    /** @type {import("../kit/table.js").Column<Api.User>[]} */
    columns: [
      {
        label: "User",
        cell: (user) => [
          h("b", {}, user.displayName),
          " ",
          user.external && pill("Single sign-on", "accent"),
          " ",
          user.role === config.identity.role && pill("You"),
        ],
      },
      { label: "Role", cell: (user) => h("code", {}, user.role) },
      { label: "Access", cell: accessCell },
      { label: "Status", cell: (user) => (user.active ? pill("Active", "success") : pill("Inactive")) },
      { label: "Last login", cell: (user) => (user.lastLoginAtMs ? timestamp(user.lastLoginAtMs) : "Never") },
      { label: "Actions", numeric: true, cell: userMenu },
    ],
    async load(query) {
      const page = await api.get("users", { search: params.get("search"), ...query });
      return { ...page, rows: page.users };
    },
    empty: () =>
      emptyState({
        icon: "search",
        title: "No users match this filter",
        text: "Change the filter or add a user.",
      }),
  });
}

const abbreviate = (names) => names.slice(0, SHOWN_NAMES).join(", ") + (names[SHOWN_NAMES] ? ", …" : "");

/** @param {Api.User} user */
function accessCell({ superuser, role, groups, mappedRoles }) {
  const mapped = (label, names) =>
    names.length > 0 &&
    h(
      "p",
      { class: "small", title: names.join(", ") },
      h("a", { href: pageUrl("access", { tab: "mappings" }) }, `${label} ${abbreviate(names)}`),
    );
  return [
    superuser
      ? pill("Superuser", "warning")
      : h("a", { href: pageUrl("access", { tab: "grants", search: role }) }, "View grants"),
    mapped("In", groups),
    mapped("Roles:", mappedRoles),
  ];
}

/** @param {Api.User} user */
function userMenu(user) {
  const permission = "superuser";
  const disabledReason =
    user.role === config.identity.role && "Ask another superuser to change your own account.";
  return menu("Manage", [
    button("Add grant", { icon: "plus", permission, onclick: () => openGrant({ role: user.role }) }),
    button("Set password", {
      icon: "key-round",
      permission,
      disabledReason: user.external && "The identity provider manages the password.",
      onclick: () => openSetPassword(user),
    }),
    button("Change status", {
      icon: "shield",
      permission,
      disabledReason,
      onclick: () => openChangeStatus(user),
    }),
    button("View activity", { icon: "scroll-text", href: pageUrl("audit", { actor: user.role }) }),
    button("Delete user", {
      icon: "trash-2",
      variant: "danger",
      permission,
      disabledReason,
      onclick: () => openDeleteUser(user),
    }),
  ]);
}

export function openAddUser() {
  actionDialog({
    title: "Add user",
    description: "Unless the user is a superuser, you grant permissions in the next step.",
    fields: [
      { name: "username", label: "Username", required: true, parse: parseName, errorCodes: ["user_exists"] },
      PASSWORD_FIELD,
      SUPERUSER_FIELD,
    ],
    ...withHiddenPassword(({ username, ...body }) => userRequest("PUT", username, body)),
    cli: ({ username, superuser }) => ["users", "create", username, ...(superuser ? ["--superuser"] : [])],
    successMessage: "Added the user.",
    onSuccess(_, { username, superuser }) {
      if (!superuser) openGrant({ role: `user:${username}` });
    },
  });
}

/** @param {Api.User} user */
function openSetPassword({ username, role }) {
  actionDialog({
    title: "Set password",
    description: `This logs ${username} out of all sessions. The tokens of ${role} keep working. If they may have leaked, revoke them under Tokens.`,
    fields: [PASSWORD_FIELD],
    ...withHiddenPassword((body) => userRequest("POST", username, body)),
    cli: () => ["users", "set-password", username],
    successMessage: "Set the password.",
  });
}

/** @param {Api.User} user */
function openChangeStatus(user) {
  actionDialog({
    title: `Status of ${user.username}`,
    submitLabel: "Save",
    fields: [
      {
        name: "active",
        label: "Active",
        type: "checkbox",
        value: user.active,
        help: "Deactivation ends the user's logins and tokens for good. The grants remain.",
      },
      { ...SUPERUSER_FIELD, value: user.superuser, when: () => !user.external },
      {
        ...KEEP_ISSUED_FIELD,
        when: ({ active, superuser }) => (user.external ? !active : user.superuser && !(active && superuser)),
      },
    ],
    async preview({ active, superuser, keepIssued }) {
      if (user.active && !active) return previewChange(user.username, "deactivate", keepIssued);
      if (user.superuser && superuser === false) return previewChange(user.username, "demote", keepIssued);
      return null;
    },
    request: (values) => userRequest("POST", user.username, editedFields(user, values)),
    seen: user,
    cli: ({ active, superuser, keepIssued }) => [
      "users",
      "update",
      user.username,
      active ? "--active" : "--inactive",
      superuser ? "--superuser" : "--no-superuser",
      ...(keepIssued ? ["--keep-issued"] : []),
    ],
    successMessage: "Saved the status.",
  });
}

/** @param {Api.User} user */
function openDeleteUser(user) {
  const { username, role } = user;
  actionDialog({
    title: "Delete user",
    description: `This logs ${username} out and revokes all grants and tokens of ${role}, and the tokens that the user issued for others. To keep those, change the user's status first.`,
    preview: () => previewChange(username, "delete"),
    confirmText: username,
    request: () => userRequest("DELETE", username),
    seen: user,
    cli: () => ["users", "delete", username],
    successMessage: "Deleted the user.",
  });
}
