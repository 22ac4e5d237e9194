/** Undo a subscription's last reset, clearing or skip: the words for it, and the action for several of them. */

import { api, banner, format, h } from "../kit/index.js";
import { describeInternal } from "../stats/subscriptions.js";
import { refusal } from "./refusals.js";
import { harmBanner } from "./reset.js";

const MINUTE_MS = 60_000;
const KINDS = { seek: "Reset", clear_backlog: "Backlog cleared", skip: "Messages skipped" };

/** @param {Api.LastMove} move */
export function describeLastMove({ kind, movedAtMs, skipped }) {
  const counted = skipped ? ` (${format.count(skipped, "message")})` : "";
  return `${KINDS[kind]} ${format.relative(movedAtMs)}${counted}`;
}

/** @param {Pick<Api.SubscriptionSummary, "topic"|"name">} subscription @returns {Api.Request} */
export const undoRequest = ({ topic, name }, query) => ({
  method: "POST",
  path: api.subscriptionPath(topic, name, "undo"),
  query,
});

/** The time of the move that each row's preview has shown, or null if there is none to undo. */
const previewedMoves = new WeakMap();

/** @param {Api.SubscriptionSummary} subscription */
async function previewUndo(subscription, { minutes }) {
  previewedMoves.delete(subscription);
  /** @type {?Api.UndoPreview} */
  const preview = await api.send(undoRequest(subscription, { preview: true })).catch((error) => {
    if (error.code !== "undo_unavailable") throw error;
    return null;
  });

  // A bulk action that changed nothing here has left an earlier, unrelated move as the last one.
  if (!preview || preview.move.movedAtMs < Date.now() - minutes * MINUTE_MS) {
    previewedMoves.set(subscription, null);
    return { note: "no recent move, so it stays as it is", repeated: 0, removed: 0, skipped: 0 };
  }

  previewedMoves.set(subscription, preview.move.movedAtMs);
  const backlog = `backlog ${format.number(preview.backlogBefore)} → ${format.number(preview.backlogAfter)}`;
  return {
    note: [describeLastMove(preview.move), backlog, ...preview.warnings].join(" · "),
    repeated: preview.repeatedMessages,
    removed: preview.removedMessages,
    skipped: preview.skippedMessages ?? 0,
    harmful: preview.harmful,
  };
}

async function summarizeUndos(subscriptions, _, previews) {
  const total = (field) => [...previews.values()].reduce((sum, preview) => sum + preview[field], 0);
  const undone = subscriptions.filter((row) => previewedMoves.get(row));
  const warn = (count, title) => count > 0 && banner({ tone: "warning", title });
  return [
    h("b", {}, `This undoes the last move of ${format.count(undone.length, "subscription")}.`),
    warn(total("skipped"), `It skips ${format.count(total("skipped"), "waiting message")}.`),
    warn(total("repeated"), `It repeats ${format.count(total("repeated"), "finished message")}.`),
    warn(total("removed"), `It cannot bring back ${format.count(total("removed"), "deleted message")}.`),
    harmBanner([...previews.values()].filter((row) => row.harmful && !row.skipped && !row.repeated).length),
  ];
}

/** @type {import("../kit/bulk.js").BulkAction} */
export const undoAction = {
  label: "Undo",
  icon: "history",
  permission: "consume",
  description: "These subscriptions return to where they were before their last reset, clearing or skip.",
  fields: [
    {
      name: "minutes",
      label: "Only if it was within this many minutes",
      type: "number",
      required: true,
      min: 1,
      value: 60,
    },
  ],
  keepsSelection: true,
  skipReason: (row) => describeInternal(row.name) || refusal(row, "undo"),
  request: (subscription) => undoRequest(subscription, {}),
  async send(subscription) {
    const movedAtMs = previewedMoves.get(subscription);
    if (movedAtMs === undefined)
      throw new api.ApiError(409, { reason: "The server has refused the preview." });
    if (movedAtMs) await api.send(undoRequest(subscription, { movedAtMs }));
  },
  previewRow: previewUndo,
  preview: summarizeUndos,
  isHarmful: ({ harmful }) => harmful,
};
