/** The trace on the Messages tab: one key's messages along its segments, with their state in every subscription. */

import {
  banner,
  button,
  byId,
  emptyState,
  equivalents,
  format,
  h,
  icon,
  pageUrl,
  params,
  pill,
  poll,
  render,
  topicUrl,
} from "../kit/index.js";
import { topic } from "../topic/store.js";
import { messageLink } from "./details.js";
import { PAGE_SIZE, read } from "./reader.js";
import { parseTopic } from "./redrive.js";
import { Scan, scanProgress, scanWarnings } from "./scan.js";
import { messageId, valuePreview } from "./values.js";

const MAX_MESSAGES = 1000;
// Finding a rare key can take a scan of the whole topic, so only the user repeats it.
const INTERVAL_MS = 24 * 3_600_000;
const STATES = {
  acknowledged: [
    "Acknowledged",
    "success",
    "A consumer acknowledged it, or the subscription was moved past it. If workers use their own dead-letter topic, enter it above.",
  ],
  acknowledging: ["Acknowledging", "accent", "An open transaction will acknowledge it."],
  delivered: ["Delivered", "accent", "A consumer has claimed it."],
  unacknowledged: ["Unacknowledged", "", "The consumer may already have received it."],
  waiting: ["Waiting", "", "It waits for a consumer."],
  waiting_for_parent: ["Waiting for parent", "warning", "An earlier segment must be finished first."],
  waiting_for_key: ["Waiting for key", "warning", "An earlier message of this key must be finished first."],
  delayed: ["Delayed", "", "It waits for its delivery time or its next attempt."],
  blocked: ["Blocked", "danger", "It waits for an earlier message's open transaction."],
  uncommitted: ["Uncommitted", "warning", "Its transaction is still open."],
  aborted: ["Aborted", "", "Its transaction was aborted, so no consumer receives it."],
  excluded: ["Excluded", "", "It was redriven for another subscription, so this one does not receive it."],
  dead_lettered: ["Dead-lettered", "danger", "It failed too often."],
  expired: [
    "Expired",
    "warning",
    "The retention moved the subscription past it, perhaps before it was read.",
  ],
};

const traceForm = () => /** @type {HTMLFormElement} */ (byId("trace-form"));
const FIELDS = ["key", "subscription", "deadLetterTopic"];
let polling, scan;

/** @param {Api.TracedDelivery} delivery */
function deliveryCell(delivery) {
  if (!delivery) return "–";
  const { state, deliveries, consumer, dueAtMs, transactionId, deadLetter } = delivery;
  const [label, tone, title] = STATES[state] ?? [state];
  const isOpen = transactionId && state !== "aborted";
  const details = [
    consumer && h("bdi", {}, consumer),
    state === "unacknowledged" && !consumer && "no consumer",
    deliveries > 0 && format.count(deliveries, "delivery", "deliveries"),
    state === "delayed" && `until ${format.dateTime(dueAtMs)}`,
    isOpen &&
      h(
        "a",
        { href: pageUrl("transactions"), title: transactionId },
        `transaction ${transactionId.slice(0, 8)}`,
      ),
    deadLetter &&
      h(
        "a",
        { href: topicUrl(deadLetter.topic, "messages", { message: messageId(deadLetter) }) },
        "Open dead letter",
      ),
  ].filter(Boolean);
  return [
    h("span", { title }, pill(label, tone)),
    details.length > 0 &&
      h(
        "p",
        { class: "muted small truncate" },
        details.map((detail, index) => [index > 0 && " · ", detail]),
      ),
  ];
}

/** @param {Api.TracedMessage} message @param {Api.TracedSubscription[]} subscriptions */
function messageRow(message, subscriptions) {
  const id = messageId(message);
  const isReadable = message.outcome === "committed";
  return h(
    "tr",
    { key: id },
    h("td", {}, isReadable ? messageLink(id) : id),
    h("td", { class: "nowrap muted trace-time" }, format.dateTime(message.storedAtMs)),
    h(
      "td",
      { class: "trace-value" },
      h("div", { class: "truncate" }, isReadable ? valuePreview(message) : pill("not committed")),
    ),
    subscriptions.map(({ name }) =>
      h(
        "td",
        { class: "trace-state" },
        deliveryCell(Object.hasOwn(message.subscriptions, name) && message.subscriptions[name]),
      ),
    ),
  );
}

/** @param {Api.TracedMessage[]} messages @param {Api.TracedSubscription[]} subscriptions */
function table(messages, subscriptions) {
  const heading = (content, className) => h("th", { scope: "col", class: className }, content);
  /** @param {Api.TracedSubscription} subscription */
  const subscriptionHeading = ({ name, type }) =>
    heading(
      h(
        "div",
        { class: "truncate", title: name },
        h("b", { translate: "no" }, name),
        ` ${type.toLowerCase()}`,
      ),
      "trace-state",
    );
  return h(
    "div",
    { class: "table-scroll", tabindex: 0, role: "group", "aria-label": "Messages of the key" },
    h(
      "table",
      { "aria-label": "Messages of the key" },
      h(
        "thead",
        {},
        h(
          "tr",
          {},
          heading("Segment:offset"),
          heading("Stored", "trace-time"),
          heading("Value", "trace-value"),
          subscriptions.map(subscriptionHeading),
        ),
      ),
      [...Map.groupBy(messages, (message) => message.segmentId)].map(([segmentId, members]) =>
        h(
          "tbody",
          { key: segmentId },
          members.map((message) => messageRow(message, subscriptions)),
        ),
      ),
    ),
  );
}

/** @param {Api.TracedSegment[]} segments @param {Api.TracedMessage[]} messages */
function path(segments, messages) {
  const found = Map.groupBy(messages, (message) => message.segmentId);
  /** @param {Api.TracedSegment} segment @param {number} index */
  const step = ({ segmentId, hashRange, sealedAtMs }, index) =>
    h(
      "li",
      { class: "row nowrap" },
      index > 0 && icon("arrow-right"),
      h(
        "a",
        { class: sealedAtMs === null && "active", href: topic.url("overview", { segment: segmentId }) },
        h("b", {}, `#${segmentId}`),
        ` ${format.hashRange(hashRange)}`,
        h(
          "p",
          { class: "small" },
          sealedAtMs === null ? "Active" : `Sealed ${format.relative(sealedAtMs)}`,
          ` · ${format.number(found.get(segmentId)?.length ?? 0)} shown`,
        ),
      ),
    );
  return h("ol", { class: "row trace-path", "aria-label": "Segments of the key" }, segments.map(step));
}

/** @param {Api.KeyTrace} trace @param {any} unchecked */
function notes({ omittedSubscriptions }, unchecked) {
  return [
    omittedSubscriptions > 0 &&
      banner({
        text: `${format.count(omittedSubscriptions, "more subscription")} did not fit. Enter a name to see one.`,
      }),
    unchecked.size > 0 &&
      banner({
        text: `Acknowledged messages of ${[...unchecked].join(", ")} may be dead letters. The dead-letter topic is too large to check, or you may not read it.`,
      }),
  ];
}

function showEarlier() {
  scan.wanted += PAGE_SIZE;
  scan.run();
}

function draw(unchecked) {
  const messages = scan.messages.toReversed();
  const canShowMore = scan.isDone && scan.hasMore && scan.wanted < MAX_MESSAGES;
  render(
    byId("trace-progress"),
    scanProgress(scan),
    scanWarnings(scan, startTrace),
    notes(scan.last, unchecked),
  );
  render(
    byId("trace-messages"),
    path(scan.last.path, messages),
    h("div", { class: "row" }, canShowMore && button("Show earlier messages", { onclick: showEarlier })),
    messages.length > 0
      ? table(messages, scan.last.subscriptions)
      : scan.isDone &&
          emptyState({
            icon: "search",
            title: "No message has this key",
            text: "Keys must match exactly. The retention of its messages may have ended.",
          }),
  );
}

export function startTrace() {
  const query = Object.fromEntries(FIELDS.map((name) => [name, params.get(name)]));
  for (const name of FIELDS) traceForm().elements[name].value = query[name] ?? "";
  query.deadLetterTopic &&= parseTopic(query.deadLetterTopic);
  const { key, subscription, deadLetterTopic } = query;
  stopTrace();
  byId("trace-start").hidden = Boolean(key);
  byId("trace-results").hidden = !key;
  if (!key) return;
  const options = Object.entries({ "--subscription": subscription, "--dead-letter-topic": deadLetterTopic });
  const cli = ["messages", "trace", ...options.filter(([, value]) => value).flat(), "--", topic.name, key];
  render(byId("trace-commands"), equivalents({ path: topic.path("trace"), query }, cli));
  const unchecked = new Set();
  async function readPage(page) {
    const trace = await read({ ...query, ...page, order: "newest" }, "trace");
    for (const each of trace.subscriptions) if (!each.deadLettersChecked) unchecked.add(each.name);
    return trace;
  }
  const onChange = (changed) => changed === scan && draw(unchecked);
  polling = poll({
    element: byId("trace-results"),
    load: async () => scan ?? new Scan({ read: readPage, wanted: PAGE_SIZE, onChange }).step(),
    show(result) {
      if (result === scan) return;
      scan = result;
      scan.run();
    },
    intervalMs: INTERVAL_MS,
  });
}

export function stopTrace() {
  polling?.stop();
  scan?.stop();
  [polling, scan] = [null, null];
}

/** Connect the trace to its page. Call this once, before `startTrace`. */
export function mountTrace() {
  const form = traceForm();
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const typed = Object.fromEntries(new FormData(form));
    // An input drops line breaks, so an unchanged one does not hold the key of the link.
    if (typed.key === params.get("key", "").replace(/[\r\n]/g, "")) delete typed.key;
    params.set(typed);
    startTrace();
  });

  render(
    byId("trace-start"),
    emptyState({
      icon: "route",
      title: "Where is my message?",
      text: "Enter a key to see its messages in order, and what each subscription has done with them.",
    }),
  );
}
