/** The fixes for each cause of lag, and the key that causes it. */

import {
  actionDialog,
  api,
  button,
  can,
  config,
  format,
  h,
  isAttached,
  pageUrl,
  params,
  render,
  topicUrl,
} from "../kit/index.js";
import { messageSummary } from "../messages/summary.js";
import { textPreview } from "../messages/values.js";
import { peerWarning } from "../replication/shared_progress.js";
import { openKeepBlockedMessage } from "../subscriptions/dead_letter_topic.js";
import { disconnectButton } from "../subscriptions/disconnect.js";
import { rateLimitButton } from "../subscriptions/rate_limit.js";
import { refusal } from "../subscriptions/refusals.js";

const keysByProblem = new Map();
/** @param {Api.Problem["details"]} problem */
const messageId = ({ segmentId, offset }) => `${segmentId}:${offset}`;

/** @param {Api.Problem} problem */
export function lagFixes(problem) {
  const { topic, subscription, details } = problem;
  const link = (label, tab, query) => button(label, { href: topicUrl(topic, tab, query) });
  const disabledReason = refusal(problem, "configure");
  const change = (label, onclick, variant = "primary") =>
    button(label, { variant, permission: "consume", scope: topic, disabledReason, onclick });
  const isOpen = config.topic === topic && params.get("subscription") === subscription;
  const manage = !isOpen && link("Manage subscription", "subscriptions", { subscription });
  const consumer = link("View consumer", "subscriptions", { subscription, consumer: details.consumer });
  const disconnect =
    details.consumer &&
    !isAttached(topic) &&
    disconnectButton(
      { topic, subscription, consumer: details.consumer, clientId: details.clientId },
      { disabledReason },
    );
  const message = can("read", topic) && link("View message", "messages", { message: messageId(details) });
  const blocked =
    !isOpen && can("read", topic) && link("View blocked keys", "subscriptions", { subscription });
  const skip = (variant) =>
    change("Skip message…", () => openSkipMessage(topic, subscription, details), variant);
  switch (details.cause) {
    case "blocked_limit":
    case "failing_keys":
      return [blocked, change("Retry all now…", () => openRetryKeys(topic, subscription))];
    case "failing_jobs":
      return link("View retrying jobs", "subscriptions", { subscription, jobs: "retrying" });
    case "open_transaction":
      return [manage, button("View transactions", { href: pageUrl("transactions") })];
    case "unacknowledged_limit":
      return details.consumer ? [consumer, disconnect] : manage;
    case "failing_message":
      if (details.queue) return [message, manage];
      return [
        message,
        blocked,
        change("Keep as dead letter…", () => openKeepBlockedMessage(topic, subscription, details)),
        skip(""),
      ];
    case "held_keys":
    case "held_limit":
    case "look_ahead_limit":
      return [blocked, consumer, disconnect];
    case "stuck_message": // The consumer may be healthy, so a skip is not the recommended fix.
      return [message, consumer, disconnect, !details.queue && skip("")];
    case "disconnected_consumer":
    case "stalled_consumer":
      return [consumer, disconnect];
    case "missing_cursors":
      return [manage, createCursorsButton(problem)];
    case "rate_limit": // The open subscription has this button in its own banner.
      return !isOpen && [manage, rateLimitButton({ ...problem, topic, name: subscription }, "Change limit…")];
    case "hot_key":
      return [message, details.consumer && consumer];
    default:
      return [
        manage,
        details.obstacle === "exclusive" &&
          change("Share segments…", () => openSetExclusive(topic, subscription, false)),
      ];
  }
}

/** @param {Api.Problem} problem */
function createCursorsButton({ topic, subscription, details: { type } }) {
  const onclick = () =>
    actionDialog({
      title: "Create missing cursors",
      submitLabel: "Create",
      description: `${subscription} will receive all messages that Pulsar still stores in those segments. Its other cursors stay where they are.`,
      request: () => ({ method: "PUT", path: api.subscriptionPath(topic, subscription), query: { type } }),
      cli: () => ["subscriptions", "create", topic, "--subscription", subscription, "--type", type],
      successMessage: "Created the cursors.",
    });
  return button("Create cursors…", {
    variant: "primary",
    permission: "admin",
    scope: topic,
    needs: "createSubscription",
    onclick,
  });
}

/** Without a `keyId`, retry all failed keys. */
export function openRetryKeys(topic, subscription, keyId) {
  const option = keyId ? ["--key-id", keyId] : [];
  actionDialog({
    title: "Retry now",
    description: `${keyId ? "This key" : "Every failed key"} of ${subscription} gets its next attempt now. Another failure counts towards the worker's limit.`,
    permission: "consume",
    scope: topic,
    request: () => ({
      method: "POST",
      path: api.subscriptionPath(topic, subscription, "blockedKeys", "retry"),
      query: keyId ? { keyId } : {},
    }),
    cli: () => ["subscriptions", "retry-keys", topic, "--subscription", subscription, ...option],
    successMessage: "Requested the retry.",
  });
}

/**
 * @param {string} topic @param {string} subscription @param {Partial<Api.MessageId>} message
 * @param {() => void} [onSuccess]
 */
export function openSkipMessage(topic, subscription, { segmentId, offset }, onSuccess) {
  const id = messageId({ segmentId, offset });
  actionDialog({
    title: "Skip message",
    description: `Message ${id} will count as acknowledged for ${subscription}, and its key will continue with the next message. Subscriptions with other names still receive it. Once none needs it, only the topic's retention keeps it.`,
    preview: () =>
      Promise.all([peerWarning(topic, subscription), messageSummary(topic, { segmentId, offset })]),
    permission: "consume",
    scope: topic,
    danger: true,
    request: () => ({
      method: "POST",
      path: api.subscriptionPath(topic, subscription, "skip"),
      query: { segmentId, offset },
    }),
    cli: () => ["subscriptions", "skip", topic, "--subscription", subscription, "--message", id],
    successMessage: "Skipped the message.",
    onSuccess,
  });
}

export function openSetExclusive(topic, subscription, exclusive) {
  actionDialog({
    title: exclusive ? "Make exclusive" : "Share segments",
    description: exclusive
      ? `Each segment will have one consumer of ${subscription}, and further consumers will stand by.`
      : `The consumers of ${subscription} will share segments. Each key stays in order, but different keys of a segment do not. A consumer that asks for an exclusive subscription can no longer connect.`,
    permission: "consume",
    scope: topic,
    request: () => ({
      method: "PUT",
      path: api.subscriptionPath(topic, subscription, "exclusive"),
      body: { exclusive },
    }),
    cli: () => ["subscriptions", "set-exclusive", topic, "--subscription", subscription, String(exclusive)],
    successMessage: `Saved ${subscription}.`,
  });
}

/**
 * Name the failing, stuck or hot key, for roles that may read messages. The node fills itself in.
 * @param {Api.Problem} problem
 */
export function lagNote(problem) {
  const { id, topic, details } = problem;
  if (details.offset === undefined) return null;
  const subject = details.cause === "hot_key" ? details.bucketHash : messageId(details);
  if (can("read", topic) && keysByProblem.get(id)?.subject !== subject) loadKey(problem, { subject });
  return [
    h("span", { "data-problem-key": id }, describeKey(problem)),
    details.retainedBytes > 0 &&
      ` The message keeps ${format.bytes(details.retainedBytes)} from being deleted.`,
  ];
}

/** @param {Api.Problem} problem */
async function loadKey(problem, entry) {
  const { segmentId, offset } = problem.details;
  keysByProblem.set(problem.id, entry);
  try {
    const query = { segmentId, offset, count: 1, maxValueBytes: 1 };
    const { messages } = await api.get(api.path("scalable", problem.topic, "messages"), query);
    entry.key = messages.find((each) => each.offset === offset)?.key;
  } catch (error) {
    entry.error = error;
  }
  for (const element of document.querySelectorAll(`[data-problem-key="${problem.id}"]`))
    render(element, describeKey(problem));
}

function describeKey({ id, topic }) {
  const { key, error } = keysByProblem.get(id) ?? {};
  if (error) return `Could not load the key. ${error.reason}`;
  return (
    key && [
      "The key is ",
      h(
        "a",
        { href: topicUrl(topic, "messages", { view: "trace", key }), title: "Trace this key" },
        textPreview(key),
      ),
      ".",
    ]
  );
}
