/** The Redrive dead letters dialog. The parameters `subscription` and `deadLetterTopic` fill it in. */

import { actionDialog, api, config, format, h, params, parseName, toast, topicUrl } from "../kit/index.js";
import { topic } from "../topic/store.js";
import { addProgress } from "./progress.js";

const MAX_MESSAGES_PER_REQUEST = 1000;

export async function openRedrive(onSent) {
  // The form also works without suggestions.
  const { subscriptions } = await api.get(topic.path("subscriptions")).catch(() => ({ subscriptions: [] }));
  if (document.querySelector("dialog[open]")) return; // The user clicked again while waiting.
  const suggestions = subscriptions.filter(({ type }) => type === "QUEUE").map(({ name }) => name);
  const dialog = actionDialog({
    title: "Redrive dead letters",
    submitLabel: "Redrive",
    permission: "produce",
    description:
      "Publish a queue's dead letters to this topic again. Every subscription receives them. It is safe to cancel and repeat a redrive.",
    fields: [
      {
        name: "subscription",
        label: "Queue subscription",
        required: true,
        suggestions,
        value: params.get("subscription", suggestions[0]),
        parse: parseName,
        errorCodes: ["subscription_not_found", "subscription_type_mismatch"],
      },
      {
        name: "deadLetterTopic",
        label: "Dead-letter topic",
        value: params.get("deadLetterTopic"),
        parse: parseSource,
        help: `Defaults to ${topic.shortName}-SUBSCRIPTION-DLQ.`,
        errorCodes: ["topic_not_found", "forbidden"],
      },
      { name: "count", label: "Maximum messages", type: "number", min: 1, placeholder: "All" },
    ],
    preview: async ({ deadLetterTopic }) =>
      h(
        "p",
        {},
        "Reads from ",
        h("a", { href: topicUrl(deadLetterTopic, "messages") }, deadLetterTopic),
        ".",
      ),
    request,
    cli: ({ subscription, deadLetterTopic, count }) => [
      "subscriptions",
      "redrive",
      topic.name,
      subscription,
      "--dead-letter-topic",
      deadLetterTopic,
      ...(count ? ["--count", count] : []),
    ],
    send,
    onSuccess(summary) {
      toast(summary);
      onSent();
    },
  });
  const showProgress = addProgress(dialog);

  async function send(values) {
    const limit = values.count ?? Infinity;
    let redriven = 0;
    let result, summary;
    do {
      // The first request's `beforeMs` leaves out messages that fail again during the redrive.
      result = await api.send(request({ ...values, count: limit - redriven }, result?.beforeMs));
      redriven += result.redriven;
      summary = `Redrove ${format.count(redriven, "message")}, ${format.number(result.remaining)} remaining.`;
      showProgress(summary, redriven / Math.min(limit, redriven + result.remaining) || 0);
    } while (dialog.open && result.remaining > 0 && result.redriven + result.skipped > 0 && redriven < limit);
    return summary;
  }
}

function parseSource(text, { subscription }) {
  if (!text) return `${topic.name}-${subscription}-DLQ`;
  return text.includes("/") ? text : `${config.namespace}/${text}`;
}

function request({ subscription, deadLetterTopic, count }, beforeMs) {
  const maxMessages = Math.min(count ?? Infinity, MAX_MESSAGES_PER_REQUEST);
  return {
    method: "POST",
    path: topic.path("subscriptions", subscription, "redrive"),
    query: { deadLetterTopic, maxMessages, beforeMs },
  };
}
