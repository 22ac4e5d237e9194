/** The list of tokens and its dialogs. */

import {
  actionDialog,
  api,
  banner,
  button,
  codeBlock,
  download,
  emptyState,
  facts,
  format,
  h,
  openDialog,
  pageUrl,
  pill,
  remoteTable,
  timestamp,
} from "../kit/index.js";
import { ROLE_FIELD } from "./grants.js";
import { DURATION } from "./units.js";

/** @param {Api.TokenInfo} token */
const hasExpired = (token) => token.expiresAtMs !== null && token.expiresAtMs <= Date.now();

export function showTokens(element) {
  remoteTable(element, {
    label: "Tokens",
    key: (token) => token.id,
    /** @type {import("../kit/table.js").Column<Api.TokenInfo>[]} */
    columns: [
      {
        label: "Role",
        cell: ({ role }) => h("a", { href: pageUrl("access", { tab: "grants", search: role }) }, role),
      },
      { label: "ID", cell: (token) => h("code", { class: "nowrap" }, token.id) },
      { label: "Status", cell: statusPill },
      { label: "Created by", cell: origin },
      { label: "Created", cell: (token) => timestamp(token.createdAtMs) },
      { label: "Expires", cell: (token) => (token.expiresAtMs ? timestamp(token.expiresAtMs) : "Never") },
      {
        label: "Actions",
        numeric: true,
        cell: (token) =>
          !token.revokedAtMs &&
          button("Revoke", { variant: "danger", permission: "superuser", onclick: () => openRevoke(token) }),
      },
    ],
    async load(query) {
      const page = await api.get("tokens", query);
      return { ...page, rows: page.tokens };
    },
    empty: () =>
      emptyState({
        icon: "key-round",
        title: "No tokens yet",
        text: "Create a token for each application that connects.",
      }),
  });
}

export const KEEP_ISSUED_FIELD = {
  name: "keepIssued",
  label: "Keep the tokens issued for others",
  type: "checkbox",
  help: "Otherwise they are revoked too, and the applications that use them stop.",
};

/** @param {Api.TokenInfo} info */
function origin({ createdBy, issuer, issuerMappings = [] }) {
  const sources = [issuer, ...issuerMappings].filter(Boolean).join(", ");
  return h("div", {}, createdBy, sources && h("div", { class: "muted" }, `Origin: ${sources}`));
}

/** @param {Api.TokenInfo} token */
function statusPill(token) {
  if (token.revokedAtMs) return pill("Revoked", "danger");
  return hasExpired(token) ? pill("Expired") : pill("Active", "success");
}

export function openCreateToken() {
  actionDialog({
    title: "Create token",
    description: "A token has the permissions that are granted to its role.",
    fields: [
      ROLE_FIELD,
      {
        name: "ttlSeconds",
        label: "Lifetime",
        value: "30 d",
        parse: (text) => (text.trim() ? DURATION.parse(text) : null),
        help: "Leave this empty for a token that never expires.",
      },
    ],
    request: (body) => ({ method: "POST", path: "tokens", body }),
    cli: ({ role, ttlSeconds }) => [
      "tokens",
      "issue",
      role,
      ...(ttlSeconds === null ? [] : ["--ttl", ttlSeconds]),
    ],
    onSuccess: showSecret,
  });
}

/** @param {Api.IssuedToken} token */
function showSecret({ token, role, expiresAtMs }) {
  const dialog = openDialog({
    title: "Token created",
    content: h(
      "div",
      { class: "form" },
      banner({
        tone: "warning",
        title: "Copy the token now.",
        text: "The server does not store it and cannot show it again.",
      }),
      codeBlock(token, "token"),
      facts({ Role: role, Expires: expiresAtMs ? format.dateTime(expiresAtMs) : "Never" }),
      h("p", { class: "muted" }, "The SDK and the CLI read the token from SCALABLE_TOKEN."),
      h(
        "div",
        { class: "row form-buttons" },
        button("Download", {
          icon: "download",
          onclick: () => download(`${role}.token`, `${token}\n`, "application/octet-stream"),
        }),
        button("Done", { variant: "primary", onclick: () => dialog.close() }),
      ),
    ),
  });
}

/** @param {Api.TokenInfo} row */
function openRevoke({ id, role }) {
  actionDialog({
    title: "Revoke token",
    danger: true,
    description: [
      `The server rejects this token of ${role} from now on and ends its connections, transactions and jobs. You cannot undo this.`,
      role === "system" && " If the load reporter uses this token, the autoscaler stops receiving load data.",
    ],
    fields: [KEEP_ISSUED_FIELD],
    request: (query) => ({ method: "DELETE", path: api.path("tokens", id), query }),
    cli: ({ keepIssued }) => ["tokens", "revoke", id, ...(keepIssued ? ["--keep-issued"] : [])],
    successMessage: "Revoked the token.",
  });
}
