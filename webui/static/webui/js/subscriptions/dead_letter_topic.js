/** Choose where a dead letter goes, and keep the message of a stream's blocked key as one. */

import { actionDialog, api, banner, button, h, parseTopicName, toast } from "../kit/index.js";
import { messageSummary } from "../messages/summary.js";
import { messageId } from "../messages/values.js";

const OUTCOMES = {
  running: "A consumer has this key now. Try again once that attempt has failed, or disconnect the consumer.",
  finished: "The message has already left the backlog.",
};

/** @param {string[]} warnings */
export const showWarnings = (warnings) => warnings.map((text) => banner({ tone: "warning", text }));

/** A short name is one in the namespace of `topic`. @param {string} topic @returns {import("../kit/fields.js").Field} */
export const deadLetterTopicField = (topic) => ({
  name: "deadLetterTopic",
  label: "Dead-letter topic",
  placeholder: "The subscription's default",
  errorCodes: ["topic_not_found"],
  parse(text) {
    if (!text) return undefined;
    const { namespace = parseTopicName(topic).namespace, name } = parseTopicName(text);
    return `${namespace}/${name}`;
  },
});

/**
 * Return the question for a preview that has failed for lack of a dead-letter topic. Throw any other error.
 * @param {api.ApiError} error @param {HTMLElement} dialog
 */
export function askForDeadLetterTopic(error, dialog) {
  if (error.code !== "dead_letter_topic_unknown") throw error;
  const name = error.fields.default_topic.split("/").at(-1);

  function onclick() {
    const input = /** @type {HTMLInputElement} */ (dialog.querySelector("[name=deadLetterTopic]"));
    input.value = name;
    input.dispatchEvent(new Event("input", { bubbles: true }));
    input.focus();
  }
  return banner({
    title: "Where do this subscription's dead letters go?",
    text: "It has no default dead-letter topic yet. If its workers use another topic, enter that one above.",
    actions: name && button("Use the default", { title: name, onclick }),
  });
}

/** @param {string} topic @param {string} subscription @param {Partial<Api.MessageId>} message */
export function openKeepBlockedMessage(topic, subscription, { segmentId = 0, offset = 0 }) {
  const id = messageId({ segmentId, offset });
  let canKeep = false;

  /** @param {{deadLetterTopic?: string, preview?: boolean}} query @returns {Api.Request} */
  const request = (query) => ({
    method: "POST",
    path: api.subscriptionPath(topic, subscription, "blockedKeys", "deadLetter"),
    query: { segmentId, offset, ...query },
  });

  /** @param {{deadLetterTopic?: string}} values */
  async function preview(values) {
    canKeep = false;
    /** @type {Api.KeptMessage} */
    const { outcome, deadLetterTopic, warnings } = await api.send(request({ ...values, preview: true }));
    if (outcome !== "kept") return showWarnings([OUTCOMES[outcome]]);

    canKeep = true;
    const target = h("b", { translate: "no" }, deadLetterTopic.replace("topic://", ""));
    return [
      await messageSummary(topic, { segmentId, offset }),
      h("p", {}, "It will move to ", target, "."),
      showWarnings(warnings),
    ];
  }

  const dialog = actionDialog({
    title: "Keep as dead letter",
    description: `Message ${id} will leave the backlog of ${subscription}, and its key will continue with the next message. You can redrive it later.`,
    fields: [deadLetterTopicField(topic)],
    permission: "consume",
    scope: topic,
    preview: (values) => preview(values).catch((error) => askForDeadLetterTopic(error, dialog)),
    isRefused: () => !canKeep,
    request,
    cli: ({ deadLetterTopic }) => [
      ...["subscriptions", "dead-letter-key", topic, "--subscription", subscription, "--message", id],
      ...(deadLetterTopic ? ["--dead-letter-topic", deadLetterTopic] : []),
    ],
    onSuccess: (/** @type {Api.KeptMessage} */ { outcome }) =>
      outcome === "kept" ? toast("Kept the message as a dead letter.") : toast(OUTCOMES[outcome], "warning"),
  });
}
