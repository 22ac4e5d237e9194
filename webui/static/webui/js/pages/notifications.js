/** The webhooks and the origins of teams. The `webhook` parameter selects the webhook whose deliveries are shown. */

import { scopeUrl } from "../admin/scopes.js";
import {
  asOwner,
  canHaveWebhooks,
  FORMATS,
  KINDS,
  muteRequest,
  openAllowOrigin,
  openDeleteWebhook,
  openMute,
  openRemoveOrigin,
  openRotateSecret,
  openWebhook,
  webhookPath,
} from "../admin/webhooks.js";
import {
  api,
  button,
  byId,
  can,
  emptyState,
  format,
  h,
  live,
  localTable,
  menu,
  pageUrl,
  params,
  pill,
  poll,
  remoteTable,
  render,
  timestamp,
  toast,
} from "../kit/index.js";

const EVENTS = {
  "problem.started": "Started",
  "problem.escalated": "Became critical",
  "problem.ended": "Ended",
  "webhook.test": "Test",
};

/** @type {Api.Webhook[]} */
let webhooks = [];
const findSelected = () => webhooks.find(({ name }) => name === params.get("webhook")) ?? webhooks[0];
const addButton = () =>
  button("Add webhook", {
    icon: "plus",
    variant: "primary",
    permission: "admin",
    scope: null,
    disabledReason: !canHaveWebhooks() && "Requires the admin permission on a tenant or namespace.",
    onclick: () => openWebhook(),
  });
const withNote = (content, note) => [content, note && h("p", { class: "prose muted small" }, note)];

async function send(name, request, message) {
  try {
    await api.send(request);
    toast(message);
    params.set({ webhook: name });
    live.refresh();
  } catch (error) {
    toast(error.message, "danger");
  }
}

/** @param {Api.Webhook} webhook */
function selectionLink({ name }) {
  function onclick(event) {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    params.set({ webhook: name });
  }
  const href = pageUrl("notifications", { webhook: name });
  return h("a", { href, onclick, "aria-current": name === findSelected().name }, name);
}

/** @param {Api.Webhook} webhook */
function status({ blocked, disabled, mutedUntilMs, lastError, delivered }) {
  if (blocked) return withNote(pill("Blocked", "danger"), "The URL's origin is no longer allowed.");
  if (disabled) return withNote(pill("Disabled", "danger"), "Change the URL, or send a test.");
  if (mutedUntilMs) return withNote(pill("Muted", "warning"), `Until ${format.dateTime(mutedUntilMs)}`);
  if (lastError) return withNote(pill("Failing", "danger"), lastError);
  return delivered > 0 ? pill("Working", "success") : pill("Nothing sent yet");
}

/** @param {Api.Webhook} webhook */
function actions(webhook) {
  const { name, owner } = webhook;
  const change = (label, options) => button(label, { ...asOwner(owner), ...options });
  /** @type {Api.Request} */
  const test = { method: "POST", path: webhookPath(name, "test") };
  const unmute = { ...muteRequest(name, 0), seen: webhook };
  return h(
    "div",
    { class: "row nowrap form-buttons" },
    change("Send test", {
      onclick: () => send(name, test, "Queued a test. The deliveries show its outcome."),
    }),
    webhook.mutedUntilMs
      ? change("Unmute", { onclick: () => send(name, unmute, `Unmuted ${name}.`) })
      : change("Mute…", { onclick: () => openMute(webhook) }),
    menu("More", [
      change("Edit…", { onclick: () => openWebhook(webhook) }),
      change("Replace secret…", { onclick: () => openRotateSecret(webhook) }),
      change("Delete…", { variant: "danger", onclick: () => openDeleteWebhook(webhook) }),
    ]),
  );
}

/** @param {Api.Webhook} webhook */
const describeKinds = ({ kinds }) => kinds.map((kind) => KINDS[kind] ?? kind).join(", ") || "All";

const table = localTable(byId("webhooks"), {
  label: "Webhooks",
  key: ({ name }) => name,
  pageSize: 10,
  /** @type {import("../kit/table.js").Column<Api.Webhook>[]} */
  columns: [
    { label: "Name", fullText: ({ name }) => name, cell: selectionLink },
    { label: "Status", cell: status },
    { label: "Format", priority: 2, cell: (webhook) => FORMATS[webhook.format] },
    {
      label: "Scope",
      cell: ({ scope }) => (scope ? h("a", { href: scopeUrl(scope) }, scope) : "Cluster"),
    },
    { label: "Kinds", priority: 2, fullText: describeKinds, cell: describeKinds },
    { label: "Pending", priority: 2, numeric: true, cell: ({ pending }) => format.number(pending) },
    { label: "Actions", numeric: true, cell: actions },
  ],
  empty: () =>
    emptyState({
      icon: "bell",
      title: "No webhooks yet",
      text: canHaveWebhooks()
        ? "Add one to hear about lag, overload and other problems in Slack or in your own system."
        : "The admins of a tenant or namespace manage its webhooks.",
      actions: addButton(),
    }),
});

/** @param {Api.WebhookDelivery} delivery */
function outcome({ state, attempts, error, nextAttemptAtMs }) {
  if (state === "delivered") return pill("Delivered", "success");
  if (state === "failed") return withNote(pill("Failed", "danger"), error);
  if (attempts === 0) return pill("Queued");
  const next = nextAttemptAtMs > Date.now() ? ` Next attempt ${format.relative(nextAttemptAtMs)}.` : "";
  return withNote(pill("Retrying", "warning"), error + next);
}

/** @param {Api.Problem} problem */
const describeProblem = (problem) => (problem ? `${problem.resource || "Cluster"}: ${problem.summary}` : "–");

const deliveries = remoteTable(byId("deliveries"), {
  label: "Deliveries",
  prefix: "deliveries-",
  dependsOn: ["webhook"],
  intervalMs: 2000,
  key: ({ id }) => id,
  async load(query) {
    if (!findSelected()) return { rows: [] };
    const page = await api.get(webhookPath(findSelected().name, "deliveries"), query);
    return { ...page, rows: page.deliveries };
  },
  /** @type {import("../kit/table.js").Column<Api.WebhookDelivery>[]} */
  columns: [
    { label: "Event", cell: ({ type }) => EVENTS[type] },
    { label: "Outcome", cell: outcome },
    { label: "Problem", cell: ({ problem }) => h("div", { class: "prose" }, describeProblem(problem)) },
    { label: "Attempts", priority: 1, numeric: true, cell: ({ attempts }) => format.number(attempts) },
    { label: "Queued", numeric: true, cell: ({ createdAtMs }) => timestamp(createdAtMs) },
  ],
  empty: () =>
    emptyState({ icon: "send", title: "No deliveries yet", text: "Send a test to check the receiver." }),
});

const origins = localTable(byId("origins"), {
  label: "Origins for teams",
  prefix: "origins-",
  key: ({ origin }) => origin,
  pageSize: 10,
  /** @type {import("../kit/table.js").Column<Api.WebhookOrigin>[]} */
  columns: [
    { label: "Origin", fullText: ({ origin }) => origin, cell: ({ origin }) => origin },
    { label: "Webhooks", numeric: true, cell: (row) => format.number(row.webhooks.length) },
    {
      label: "Actions",
      numeric: true,
      cell: (row) => button("Remove…", { permission: "superuser", onclick: () => openRemoveOrigin(row) }),
    },
  ],
  empty: () =>
    emptyState({
      icon: "globe",
      title: "No origins yet",
      text: can("superuser")
        ? "Allow one, and the admins of tenants and namespaces can add their own webhooks."
        : "Ask a superuser to allow your receiver's scheme, host and port. You can then add a webhook.",
    }),
});

function show() {
  table.update(webhooks);
  byId("deliveries-card").hidden = !findSelected();
  render(
    byId("deliveries-header"),
    h("h2", {}, `Deliveries of ${findSelected()?.name}`),
    h("span", { class: "muted grow" }, "Sent in order, so one that is retried holds back the later ones"),
  );
}

poll({
  element: byId("webhooks"),
  intervalMs: 3000,
  load: () => api.get("webhooks"),
  show(response) {
    const before = findSelected()?.name;
    ({ webhooks } = response);
    show();
    if (findSelected()?.name !== before) deliveries.refresh();
  },
});
if (canHaveWebhooks()) {
  byId("origins-card").hidden = false;
  render(
    byId("origins-header"),
    h("h2", {}, "Origins for teams"),
    h("span", { class: "muted grow" }, "A tenant's or namespace's webhook can send only to these"),
    button("Allow origin…", { permission: "superuser", onclick: openAllowOrigin }),
  );
  poll({
    element: byId("origins"),
    intervalMs: 10_000,
    load: () => api.get("webhook-origins"),
    show: (response) => origins.update(response.origins),
  });
}
params.subscribe(["webhook"], show);
render(byId("actions"), addButton());
