/** What the server has last said about each dead letter on the page: "redriven", "discarded" or nothing. */

import { pill } from "../kit/index.js";
import { messageId } from "./values.js";

/** @type {Map<string, "redriven"|"discarded">} */
const states = new Map();

/** @param {Api.MessagePage} page */
export function noteHandled({ messages, handled = {} }) {
  for (const id of messages.map(messageId)) {
    if (id in handled) states.set(id, handled[id]);
    else states.delete(id);
  }
}

/** @param {Api.MessageId} message */
export function handledPill(message) {
  const state = states.get(messageId(message));
  return state && (state === "redriven" ? pill("Redriven", "success") : pill("Discarded"));
}

/** Say why a dead letter cannot be redriven, if so. @param {Api.MessageId} message */
export function describeHandled(message) {
  const state = states.get(messageId(message));
  return state && `This dead letter was ${state}, so no redrive publishes it again.`;
}

/** Say why a request has left some of these dead letters alone. @param {Api.MessageId[]} letters @param {number} skipped */
export function describeSkipped(letters, skipped) {
  const known = letters.map((letter) => states.get(messageId(letter))).filter(Boolean);
  const isExplained = known.length === skipped && new Set(known).size === 1;
  return `Skipped ${skipped} that had already been ${isExplained ? known[0] : "redriven or discarded"}.`;
}
