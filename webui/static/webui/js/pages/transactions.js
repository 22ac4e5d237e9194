/** Open and recently ended transactions. */

import { openAbortTransaction } from "../diagnosis/fixes.js";
import {
  api,
  button,
  byId,
  config,
  emptyState,
  format,
  h,
  params,
  pill,
  remoteTable,
  render,
  resourceName,
  segmented,
  topicUrl,
} from "../kit/index.js";
import { subscriptionUrl } from "../stats/subscriptions.js";

const STATES = { OPEN: "Open", COMMITTED: "Committed", ABORTED: "Aborted" };
const ABORT_REASONS = {
  client: ["Aborted by its owner"],
  admin: ["Aborted by an administrator", "warning"],
  timeout: ["Timed out", "danger"],
  fenced: ["Replaced by a later attempt"],
  conflict: ["Topic or subscription changed", "warning"],
  revoked: ["Its owner lost access", "warning"],
};
const MAX_LINKS = 5;

const selectedState = () => (Object.hasOwn(STATES, params.get("state")) ? params.get("state") : "OPEN");

/** @param {Api.TransactionInfo} info */
function identity({ transactionId, label, epoch }) {
  return [
    label && h("b", {}, epoch === null ? label : `${label}, epoch ${epoch}`),
    h("p", { class: "muted small" }, transactionId),
  ];
}

/**
 * Uses the server's times only, because the browser's clock may be wrong.
 * @param {Api.TransactionInfo} info
 */
function status({ state, abortReason, startedAtMs, expiresAtMs, ageMs }) {
  if (state === "COMMITTED") return pill("Committed", "success");
  if (state === "ABORTED") return pill(...ABORT_REASONS[abortReason]);
  const remainingMs = expiresAtMs - startedAtMs - ageMs;
  return remainingMs > 0
    ? pill(`Times out in ${format.duration(remainingMs)}`, "accent")
    : pill("Overdue", "danger");
}

function shortList(items) {
  if (!items.length) return h("span", { class: "muted" }, "None");
  const hidden = items.length - MAX_LINKS;
  return [
    ...items.slice(0, MAX_LINKS),
    hidden > 0 && h("p", { class: "muted small" }, `and ${format.number(hidden)} more`),
  ];
}

/** @param {Api.TransactionInfo} info */
function topicLinks({ topics }) {
  return shortList(topics.map(({ topic }) => resourceName(topic, topicUrl(topic))));
}

/** @param {Api.TransactionInfo} info */
function blockedLinks({ topics }) {
  return shortList(
    topics.flatMap(({ topic, blockedSubscriptions }) =>
      blockedSubscriptions.map((name) =>
        h(
          "p",
          {},
          h("a", { href: subscriptionUrl({ topic, name }) }, `${name} on ${topic.split("/").at(-1)}`),
        ),
      ),
    ),
  );
}

/** @param {Api.TransactionInfo} info */
function abortButton({ transactionId, owner, state }) {
  const onclick = () => openAbortTransaction({ transactionId, owner });
  const disabledReason = config.identity.readOnly && "The server is in read-only mode.";
  return (
    state === "OPEN" && button("Abort…", { disabledReason, "aria-label": `Abort ${transactionId}`, onclick })
  );
}

async function load({ limit, offset }) {
  const page = await api.get("transactions", { state: selectedState(), limit, offset });
  return { ...page, rows: page.transactions };
}

function empty() {
  const state = selectedState();
  const text =
    state === "OPEN"
      ? "You see your own transactions, and those that use only topics that you administer."
      : "By default, the server keeps an outcome for 15 minutes.";
  return emptyState({ icon: "git-commit-horizontal", title: `No ${state.toLowerCase()} transactions`, text });
}

function showStates() {
  render(
    byId("states"),
    segmented({
      label: "State",
      options: STATES,
      value: selectedState(),
      onchange: (state) => params.set({ state }),
    }),
  );
}

params.subscribe(["state"], showStates);
showStates();
remoteTable(byId("transactions"), {
  label: "Transactions",
  key: (row) => row.transactionId,
  dependsOn: ["state"],
  intervalMs: 2000,
  columns: [
    { label: "Transaction", cell: identity },
    { label: "Owner", cell: (row) => row.owner },
    { label: "Status", cell: status },
    { label: "Age", numeric: true, priority: 2, cell: (row) => format.duration(row.ageMs) },
    { label: "Topics", cell: topicLinks },
    { label: "Blocked subscriptions", cell: blockedLinks },
    { label: "Actions", cell: abortButton },
  ],
  load,
  empty,
});
