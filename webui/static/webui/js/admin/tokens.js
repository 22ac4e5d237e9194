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
  params,
  pill,
  remoteTable,
  timestamp,
} from "../kit/index.js";
import { ROLE_FIELD } from "./grants.js";
import { questionHeldRole } from "./role_questions.js";
import { DURATION } from "./units.js";

const DEFAULT_LIFETIME_SECONDS = 30 * 86_400;
const NAMED_TOKENS = 50;

/** @param {Api.TokenInfo} token */
const hasExpired = (token) => token.expiresAtMs !== null && token.expiresAtMs <= Date.now();

export function showTokens(element) {
  remoteTable(element, {
    label: "Tokens",
    key: (token) => token.id,
    sort: "-created",
    dependsOn: ["search", "status"],
    /** @type {import("../kit/table.js").Column<Api.TokenInfo>[]} */
    columns: [
      {
        label: "Role",
        sort: "role",
        cell: ({ role, id }) =>
          h(
            "div",
            {},
            h("a", { href: pageUrl("access", { tab: "grants", search: role }) }, role),
            h("div", { class: "muted small" }, h("code", { class: "nowrap" }, id)),
          ),
      },
      { label: "Status", cell: statusPill },
      { label: "Last use", phoneLabel: true, sort: "lastUsed", cell: lastUse },
      {
        label: "Expires",
        phoneLabel: true,
        sort: "expires",
        cell: (token) => (token.expiresAtMs ? timestamp(token.expiresAtMs) : "Never"),
      },
      { label: "Created", sort: "created", priority: 1, cell: (token) => timestamp(token.createdAtMs) },
      { label: "Created by", priority: 1, cell: origin },
      { label: "Actions", numeric: true, cell: (token) => !token.revokedAtMs && tokenButtons(token) },
    ],
    async load(query) {
      const page = await api.get("tokens", {
        search: params.get("search"),
        status: params.get("status"),
        ...query,
      });
      return { ...page, rows: page.tokens };
    },
    empty: () =>
      emptyState({
        icon: "key-round",
        title: params.get("search") || params.get("status") ? "No tokens match this filter" : "No tokens yet",
        text: "Create a token for each application that connects.",
      }),
  });
}

/** @param {Api.TokenInfo} token */
function tokenButtons(token) {
  const permission = "superuser";
  return h(
    "span",
    { class: "nowrap" },
    button("Replace", { permission, onclick: () => openCreateToken(token) }),
    " ",
    button("Revoke", { variant: "danger", permission, onclick: () => openRevoke(token) }),
  );
}

/** @param {Api.TokenInfo} token */
function lastUse({ lastUsedAtMs, lastRefusedAtMs }) {
  return [
    lastUsedAtMs ? ["Used ", timestamp(lastUsedAtMs)] : h("span", { class: "muted" }, "None recorded"),
    lastRefusedAtMs && h("div", { class: "muted small" }, "Refused ", timestamp(lastRefusedAtMs)),
  ];
}

/**
 * Name the tokens that would end with a user, a role mapping or another token.
 * @param {(page: {limit: number}) => Promise<Api.TokenPage>} load
 */
export async function previewEndingTokens(load) {
  const { tokens, total } = await load({ limit: NAMED_TOKENS });
  if (total === 0) return null;

  const label = "Tokens that end";
  const headings = ["Role", "ID", "Last use"].map((text) => h("th", { scope: "col" }, text));
  const rows = tokens.map((token) =>
    h(
      "tr",
      {},
      h("td", {}, h("b", {}, token.role)),
      h("td", {}, h("code", { title: token.id }, token.id.slice(0, 8))),
      h("td", {}, lastUse(token)),
    ),
  );
  return [
    banner({
      tone: "warning",
      title: `This revokes ${format.count(total, "token")}.`,
      text: "Applications stop when they lose their token.",
    }),
    h(
      "div",
      { class: "table-scroll", tabindex: 0, role: "group", "aria-label": label },
      h("table", { "aria-label": label }, h("thead", {}, h("tr", {}, headings)), h("tbody", {}, rows)),
    ),
    total > tokens.length &&
      h(
        "p",
        { class: "muted" },
        `And ${format.number(total - tokens.length)} more. The CLI's --dry-run lists all.`,
      ),
  ];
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
  if (token.endedWithUser) return pill("Ended with its user", "danger");
  if (hasExpired(token)) return pill("Expired");
  return token.expiresSoon ? pill("Expires soon", "warning") : pill("Active", "success");
}

/** @param {Api.TokenInfo} [replaced] The token whose role and lifetime the new one gets. */
export function openCreateToken(replaced) {
  const lifetimeSeconds = replaced?.ttlSeconds ?? DEFAULT_LIFETIME_SECONDS;
  actionDialog({
    title: replaced ? "Replace token" : "Create token",
    submitLabel: "Create token",
    description: replaced
      ? "The old token is not revoked. Give the new one to every process of the application, and then revoke the old one."
      : "A token has the permissions that are granted to its role.",
    fields: [
      { ...ROLE_FIELD, value: replaced?.role, question: questionHeldRole, errorCodes: ["user_inactive"] },
      {
        name: "ttlSeconds",
        label: "Lifetime",
        value: replaced?.expiresAtMs === null ? "" : DURATION.format(lifetimeSeconds),
        parse: (text) => (text.trim() ? DURATION.parse(text) : null),
        formatLimit: DURATION.format,
        help: "Leave this empty for a token that never expires.",
      },
    ],
    request: (body) => ({ method: "POST", path: "tokens", body }),
    cli: ({ role, ttlSeconds }) => [
      "tokens",
      "issue",
      role,
      ...(ttlSeconds === null ? [] : ["--ttl", `${ttlSeconds}s`]),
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
    preview: async ({ keepIssued }) =>
      keepIssued
        ? null
        : previewEndingTokens((page) => api.get(api.path("tokens", id, "endingTokens"), page)),
    request: (query) => ({ method: "DELETE", path: api.path("tokens", id), query }),
    cli: ({ keepIssued }) => ["tokens", "revoke", id, ...(keepIssued ? ["--keep-issued"] : [])],
    successMessage: "Revoked the token.",
  });
}
