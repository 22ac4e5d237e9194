/** Dialogs that create, change, mute and delete a webhook, and that allow and remove the origins of teams. */

import {
  actionDialog,
  api,
  banner,
  button,
  can,
  codeBlock,
  config,
  editedFields,
  h,
  openDialog,
  params,
  parseName,
} from "../kit/index.js";
import { INSTALLATION, parseScope, resolveScope, scopePath, suggestScopes } from "./scopes.js";
import { DURATION } from "./units.js";

export const FORMATS = { slack: "Slack", json: "JSON" };
export const KINDS = {
  lag: "Lag",
  idle: "Idle topics",
  overload: "Overload",
  autoscaling: "Invalid policies",
  transaction: "Blocking transactions",
  dead_letters: "Dead letters",
  loss: "Lost messages",
  quota: "Quotas",
  capacity: "Capacity",
  storage: "Pulsar storage",
  replication: "Replication",
  service: "Services",
  credential: "Certificates and tokens",
};

const CLUSTER_ONLY_KINDS = ["service", "credential"];

const listKinds = () =>
  Object.keys(KINDS).filter((kind) => can("superuser") || !CLUSTER_ONLY_KINDS.includes(kind));

/**
 * Return a path below a webhook. The full name of a team's webhook begins with its tenant or namespace.
 * @type {Api.ScopedPathBuilder<"webhooks/{}">}
 */
export const webhookPath = (fullName, /** @type {any[]} */ ...parts) => {
  const owner = String(fullName).split("/");
  const name = owner.pop();
  /** @type {any[]} */
  const names = ["webhooks", name, ...parts];
  return scopePath(owner.join("/") || INSTALLATION, ...names);
};

/** Return the tenants and namespaces on which the user is granted the admin permission. */
const listAdministered = () =>
  config.identity.grants
    .filter(({ scope, permissions }) => permissions.includes("admin") && scope.split("/").length < 3)
    .map(({ scope }) => scope);

export const canHaveWebhooks = () => can("superuser") || listAdministered().length > 0;

/**
 * Return the options of a button that changes a webhook of this owner.
 * @param {string} owner
 * @returns {{permission: "admin" | "superuser", scope?: string}}
 */
export const asOwner = (owner) =>
  owner ? { permission: "admin", scope: owner } : { permission: "superuser" };

function parseOwner(text) {
  const owner = text && parseScope(text);
  if (owner === INSTALLATION || owner.split("/").length > 2)
    throw new Error("Expected tenant or tenant/namespace.");
  return owner;
}

/** @returns {import("../kit/fields.js").Field} */
function ownerField() {
  const isSuperuser = can("superuser");
  const administered = listAdministered();
  return {
    name: "owner",
    label: "Owner",
    required: !isSuperuser,
    value: isSuperuser ? "" : administered[0],
    placeholder: isSuperuser ? "The superusers" : "",
    suggestions: administered,
    resolve: resolveScope,
    parse: parseOwner,
    help: "The tenant or tenant/namespace whose admins manage the webhook.",
    errorCodes: ["forbidden"],
  };
}

/**
 * Edit a webhook, or add one if none is passed.
 * @param {Api.Webhook} [webhook]
 */
export function openWebhook(webhook) {
  const fullName = ({ owner, name }) => (owner ? `${owner}/${name}` : name);
  /** @returns {Api.Request} */
  const request = ({ owner, name, url, ...body }) => ({
    method: webhook ? "POST" : "PUT",
    path: webhookPath(fullName({ owner, name })),
    body: { url: url || undefined, ...editedFields(webhook ?? {}, body) },
  });
  const dialog = actionDialog({
    title: webhook ? `Edit ${webhook.name}` : "Add webhook",
    submitLabel: "Save",
    ...(webhook ? asOwner(webhook.owner) : { permission: "admin", scope: null }),
    fields: [
      {
        name: "name",
        label: "Name",
        required: true,
        value: webhook?.name,
        readonly: Boolean(webhook),
        placeholder: "on-call",
        parse: parseName,
        errorCodes: ["invalid_name", "webhook_conflict"],
      },
      {
        name: "url",
        label: "URL",
        type: "url",
        required: !webhook,
        placeholder: webhook ? "Unchanged" : "https://hooks.slack.com/services/…",
        help: "The server stores it encrypted and never shows it again.",
        errorCodes: ["webhook_origin_refused"],
      },
      ...(webhook ? [] : [ownerField()]),
      {
        name: "format",
        label: "Format",
        type: "select",
        options: FORMATS,
        value: webhook?.format,
        help: "Slack's format also suits Mattermost. Use JSON for your own receiver.",
      },
      {
        name: "scope",
        label: "Scope",
        value: webhook?.scope,
        placeholder: "Everything that the owner can see",
        suggestions: [],
        resolve: resolveScope,
        parse: (text) => text && parseScope(text),
        help: "A tenant, tenant/namespace or tenant/namespace/topic. Namespaces, topics and subscriptions set the thresholds.",
        errorCodes: ["tenant_not_found", "namespace_not_found"],
      },
      {
        name: "kinds",
        label: "Kinds of problem",
        type: "checkboxes",
        // Saving must keep a kind that only a later version knows.
        options: Object.fromEntries(
          [...listKinds(), ...(webhook?.kinds ?? [])].map((kind) => [kind, KINDS[kind] ?? kind]),
        ),
        value: webhook?.kinds,
        help: "Select none to report all of them.",
      },
    ],
    request: (values) => request({ ...values, url: values.url && "URL" }),
    send: (values) => api.send(request(values)),
    seen: webhook,
    cli: ({ owner, name, url, format, scope, kinds }) => [
      ...["webhooks", webhook ? "update" : "create", fullName({ owner, name })],
      ...["--format", format, "--scope", scope || "/"],
      ...(url ? ["--url-file", "url.txt"] : []),
      ...(webhook && kinds.length === 0 ? ["--all-kinds"] : kinds.flatMap((kind) => ["--kind", kind])),
    ],
    successMessage: "Saved the webhook.",
    onSuccess(created, { owner, name, format }) {
      params.set({ webhook: fullName({ owner, name }) });
      if (format !== "json") return;
      if (created) showSecret(created);
      // The secret of a Slack webhook was never shown, so its new receiver cannot know it.
      else if (webhook.format !== "json") openRotateSecret({ name }, "Create a signing secret");
    },
  });
  suggestScopes(dialog.querySelector("[name=scope]"));
}

/** @param {Api.WebhookSecret} row */
function showSecret({ name, secret }) {
  const done = button("Done", { variant: "primary", onclick: () => dialog.close() });
  const dialog = openDialog({
    title: `Signing secret of ${name}`,
    content: h(
      "div",
      { class: "form" },
      banner({ tone: "warning", title: "Copy the secret now.", text: "The server will not show it again." }),
      codeBlock(secret, "secret"),
      h("p", { class: "muted" }, "Your receiver can verify requests with any Standard Webhooks library."),
      h("div", { class: "row form-buttons" }, done),
    ),
  });
}

/** @param {{name: string}} webhook */
export function openRotateSecret(webhook, title = "Replace secret") {
  const { name } = webhook;
  actionDialog({
    title,
    danger: true,
    description: `From now on, only the new secret verifies the requests of ${name}. The server retries a rejected request for about 15 minutes.`,
    request: () => ({ method: "POST", path: webhookPath(name, "secret") }),
    seen: webhook,
    cli: () => ["webhooks", "rotate-secret", name],
    onSuccess: showSecret,
  });
}

/** @returns {Api.Request} */
export const muteRequest = (name, seconds) => ({
  method: "PUT",
  path: webhookPath(name, "mute"),
  body: { seconds },
});

/** The server takes 0 for the end of a mute. @param {string} text */
function parseMute(text) {
  const seconds = DURATION.parse(text);
  if (seconds < 1) throw new Error("Enter at least 1 s.");
  return seconds;
}

/** @param {Api.Webhook} webhook */
export function openMute(webhook) {
  const { name } = webhook;
  actionDialog({
    title: `Mute ${name}`,
    submitLabel: "Mute",
    description: "When the mute ends, the webhook reports the problems that remain.",
    fields: [
      {
        name: "seconds",
        label: "Duration",
        required: true,
        value: "1 h",
        help: `For example, ${DURATION.example}.`,
        parse: parseMute,
        formatLimit: DURATION.format,
      },
    ],
    request: ({ seconds }) => muteRequest(name, seconds),
    seen: webhook,
    cli: ({ seconds }) => ["webhooks", "mute", name, `${seconds}s`],
    successMessage: `Muted ${name}.`,
  });
}

/** @param {Api.Webhook} webhook */
export function openDeleteWebhook(webhook) {
  const { name } = webhook;
  actionDialog({
    title: "Delete webhook",
    description: "This also deletes its log and the notifications that it has not sent yet.",
    confirmText: name,
    request: () => ({ method: "DELETE", path: webhookPath(name) }),
    seen: webhook,
    cli: () => ["webhooks", "delete", name],
    successMessage: `Deleted ${name}.`,
  });
}

export function openAllowOrigin() {
  actionDialog({
    title: "Allow origin",
    description:
      "The admins of every tenant and namespace can then make the workers post to any path of this origin.",
    permission: "superuser",
    fields: [
      {
        name: "origin",
        label: "Origin",
        type: "url",
        required: true,
        placeholder: "https://hooks.slack.com",
        help: "A scheme, a host and an optional port.",
      },
    ],
    request: (body) => ({ method: "POST", path: api.path("webhook-origins"), body }),
    cli: ({ origin }) => ["webhooks", "allow-origin", origin],
    successMessage: "Allowed the origin.",
  });
}

/** @param {Api.WebhookOrigin} row */
export function openRemoveOrigin({ origin, webhooks }) {
  actionDialog({
    title: "Remove origin",
    danger: true,
    description:
      webhooks.length > 0
        ? `These webhooks will send nothing until ${origin} is allowed again or their URL changes: ${webhooks.join(", ")}.`
        : `No team's webhook uses ${origin}.`,
    request: () => ({ method: "DELETE", path: api.path("webhook-origins"), query: { origin } }),
    cli: () => ["webhooks", "remove-origin", origin],
    successMessage: `Removed ${origin}.`,
  });
}
