/** Discard the dead letters of this topic: all of them, those of one reason, or a selection. */

import { actionDialog, api, format, h, toast } from "../kit/index.js";
import { topic } from "../topic/store.js";
import { describeSkipped } from "./handling.js";
import { messageId, textPreview } from "./values.js";

const DESCRIPTION = "No redrive publishes them afterwards, and the topic's retention applies to them.";
const COMMON = { submitLabel: "Discard", permission: /** @type {const} */ ("admin"), danger: true };

/** @param {number} discarded @param {() => void} onSent @param {Api.MessageId[]} [selected] */
function report(discarded, onSent, selected = []) {
  const note =
    selected.length > discarded ? ` ${describeSkipped(selected, selected.length - discarded)}` : "";
  toast(`Discarded ${format.count(discarded, "dead letter")}.${note}`, note ? "warning" : "success");
  onSent();
}

/** @param {?string} reason Null discards all dead letters. @param {() => void} onSent */
export function openDiscard(reason, onSent) {
  // The first preview fixes the end, so the discard includes no dead letter that the user was not shown.
  /** @type {number|undefined} */
  let beforeMs;
  let found = 0;

  /** @param {{cursor?: ?string, preview?: boolean}} query @returns {Api.Request} */
  const request = (query) => ({
    method: "POST",
    path: topic.path("discardDeadLetters"),
    query: { reason, beforeMs, ...query },
  });

  const dialog = actionDialog({
    ...COMMON,
    title: reason ? "Discard by reason" : "Discard dead letters",
    description: [reason && h("p", { class: "code reason-quote" }, textPreview(reason)), DESCRIPTION],
    async preview() {
      found = await run({ preview: true });
      const count = h("b", {}, format.count(found, "dead letter"));
      return h("p", {}, "Discards ", count, ", whatever the list's filters are.");
    },
    isRefused: () => found === 0,
    request: () => request({}),
    cli: () => ["messages", "discard", topic.name, ...(reason ? ["--reason", reason] : [])],
    send: () => run({ preview: false }),
    onSuccess: (discarded) => report(discarded, onSent),
  });

  /** @param {{preview: boolean}} options */
  async function run({ preview }) {
    let discarded = 0;
    /** @type {Api.Discard} */
    let page;
    /** @type {string|null|undefined} */
    let cursor;
    do {
      page = await api.send(request({ cursor, preview }));
      cursor = page.cursor;
      beforeMs = page.beforeMs;
      discarded += page.discarded;
    } while (page.remaining > 0 && dialog.open);
    return discarded;
  }
}

/** @param {Api.MessageId[]} letters @param {() => void} onSent */
export function openSelectedDiscard(letters, onSent) {
  actionDialog({
    ...COMMON,
    title: `Discard ${format.count(letters.length, "dead letter")}`,
    description: DESCRIPTION,
    request: () => ({
      method: "POST",
      path: topic.path("discardSelectedDeadLetters"),
      body: { messages: letters.map(({ segmentId, offset }) => ({ segmentId, offset })) },
    }),
    cli: () => ["messages", "discard", topic.name, ...letters.flatMap((letter) => ["-m", messageId(letter)])],
    onSuccess: ({ discarded }) => report(discarded, onSent, letters),
  });
}
