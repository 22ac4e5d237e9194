/** A subscription's blocked keys, and the consumers whose acknowledgements others wait for. */

import { openRetryKeys, openSkipMessage } from "../diagnosis/lag.js";
import {
  actionDialog,
  api,
  banner,
  button,
  byId,
  can,
  emptyState,
  format,
  h,
  pill,
  remoteTable,
  render,
} from "../kit/index.js";
import { messageId, textPreview } from "../messages/values.js";
import { openKeepBlockedMessage } from "../subscriptions/dead_letter_topic.js";
import { refusal } from "../subscriptions/refusals.js";
import { consumerLink } from "./key_ranges.js";
import { topic } from "./store.js";

const MAX_WAITS = 5;
const STATES = {
  failed: ["Failed", "danger", "It waits for its next attempt."],
  timed_out: ["Timed out", "danger", "Its handler may still run, so it cannot be retried sooner."],
  held: ["Held", "accent", "A consumer has its oldest message."],
  held_after_drop: ["Held after drop", "warning", "A consumer has messages that expired or were skipped."],
  ready: ["Ready", "", "It waits for its turn."],
};
const LIMITS = { keys: "blocked keys", messages: "pending messages" };
const WAITS = {
  keys: (count) => `holds ${format.count(count, "key")} that other consumers wait for.`,
  handover: (count) => `must finish its messages before ${format.count(count, "key range")} can move.`,
  segment: (count) => `must finish ${format.count(count, "sealed key range")} before later segments start.`,
};

let subscription = null;
/** @type {?Api.SubscriptionDetails} */
let shownDetails = null;
let table;

const action = (label, onclick) =>
  button(label, { disabledReason: refusal(shownDetails, "retryKeys"), onclick });
const detail = (content) => content && h("p", { class: "muted small nowrap" }, content);

/** @param {string} name @param {Api.BlockedKey} key */
function openRelease(name, { keyId, holder }) {
  actionDialog({
    title: "Release key",
    description: `The key will continue without waiting for ${holder}. If that consumer still handles the dropped messages, it may finish them after later ones.`,
    permission: "consume",
    danger: true,
    request: () => ({
      method: "POST",
      path: topic.subscriptionPath(name, "blockedKeys", "release"),
      query: { keyId },
    }),
    cli: () => ["subscriptions", "release-key", topic.name, "--subscription", name, "--key-id", keyId],
    successMessage: "Released the key.",
  });
}

/** @param {Api.BlockedKey & {name: string}} row */
function actions(row) {
  const { name, state, keyId, message } = row;
  if (state === "held_after_drop") return action("Release…", () => openRelease(name, row));
  const canRetry = row.nextRetryAtMs !== null && state !== "timed_out";
  return [
    canRetry && action("Retry now…", () => openRetryKeys(topic.name, name, keyId)),
    " ",
    message &&
      state !== "held" &&
      action("Dead letter…", () => openKeepBlockedMessage(topic.name, name, message)),
    " ",
    message && action("Skip…", () => openSkipMessage(topic.name, name, message)),
  ];
}

/** @param {Api.BlockedKey} key */
function keyCell({ key, keyId, message }) {
  const id = message && messageId(message);
  return [
    key ? h("a", { href: topic.url("messages", { view: "trace", key }) }, textPreview(key)) : pill(keyId),
    detail(id && h("a", { href: topic.url("messages", { message: id }) }, `Message ${id}`)),
  ];
}

/** @param {Api.BlockedKey} key */
function stateCell({ state, holder, nextRetryAtMs }) {
  const [label, tone, title] = STATES[state];
  const waitMs = nextRetryAtMs - Date.now();
  const retry = nextRetryAtMs !== null && (waitMs > 0 ? `retry in ${format.duration(waitMs)}` : "retry due");
  return [h("span", { title }, pill(label, tone)), detail(holder ? consumerLink(holder) : retry)];
}

async function load(page) {
  const name = subscription;
  if (name === null || !can("read")) return { rows: [] };
  const { keys, total } = await api.get(topic.subscriptionPath(name, "blockedKeys"), page);
  return { rows: keys.map((each) => ({ ...each, name })), total };
}

const createTable = () =>
  remoteTable(byId("blocked-keys"), {
    label: "Blocked keys",
    prefix: "blocked-",
    pageSize: 8,
    intervalMs: 5000,
    key: (row) => row.keyId,
    load,
    /** @type {import("../kit/table.js").Column<Api.BlockedKey & {name: string}>[]} */
    columns: [
      { label: "Key", fullText: (row) => row.key, cell: keyCell },
      { label: "State", cell: stateCell },
      {
        label: "Messages",
        numeric: true,
        cell: (row) => `${format.number(row.msgPending)}${row.backlogExact ? "" : "+"}`,
      },
      { label: "Attempts", numeric: true, cell: (row) => format.number(row.attempts) },
      { label: "Last error", cell: (row) => h("p", { class: "key-error" }, row.lastError ?? "–") },
      { label: "Actions", cell: (row) => h("div", { class: "nowrap" }, actions(row)) },
    ],
    empty: () =>
      emptyState({ title: can("read") ? "No blocked keys" : "Keys and errors need the read permission" }),
  });

/** @param {Api.SubscriptionDetails} details */
function describeWaits({ blockedLimitReached, acknowledgementWaits: waits }) {
  return [
    blockedLimitReached &&
      banner({
        tone: "danger",
        title: `At the limit of ${LIMITS[blockedLimitReached]}`,
        text: "Healthy keys wait too, until blocked keys continue or their messages are skipped.",
      }),
    waits.length > 0 &&
      banner({
        title: "Waiting for acknowledgements",
        text: [
          waits
            .slice(0, MAX_WAITS)
            .map(({ consumer, reason, count }) => `Consumer ${consumer} ${WAITS[reason](count)} `),
          waits.length > MAX_WAITS && `And ${format.number(waits.length - MAX_WAITS)} more.`,
        ],
      }),
  ];
}

/**
 * Without `stats`, hide everything.
 * @param {Api.SubscriptionDetails} [stats]
 */
export function showBlockedKeys(name, stats) {
  const previous = subscription;
  shownDetails = stats ?? null;
  subscription = stats?.blockedKeys > 0 ? name : null;
  render(byId("subscription-waits"), stats && describeWaits(stats));
  byId("blocked").hidden = subscription === null;
  if (subscription === null) return;
  render(
    byId("blocked-tools"),
    pill(format.count(stats.blockedKeys, "key")),
    stats.failingKeys > 0 && [
      pill(`${format.number(stats.failingKeys)} failing`, "danger"),
      action("Retry all now…", () => openRetryKeys(topic.name, name)),
    ],
  );
  if (subscription !== previous) table?.refresh();
  table ??= createTable();
}
