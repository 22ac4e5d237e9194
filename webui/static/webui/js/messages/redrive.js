/** Redrive dead letters. The parameters `subscription` and `deadLetterTopic` fill the dialog in. */

import {
  actionDialog,
  api,
  config,
  format,
  h,
  params,
  supports,
  toast,
  topicUrl,
  withoutScheme,
} from "../kit/index.js";
import { redrivePeerWarning } from "../replication/shared_progress.js";
import { topic } from "../topic/store.js";
import { describeSkipped } from "./handling.js";
import { groupByOrigin, statedOrigin } from "./origins.js";
import { addProgress } from "./progress.js";
import { readMessage } from "./requests.js";
import { messageId, textPreview } from "./values.js";

export { statedOrigin };

export const MAX_MESSAGES_PER_REQUEST = 1000;
const MAX_PREVIEW_REQUESTS = 25;
const DESCRIPTION = "The subscription on which they failed receives them as new messages.";

/** Return where this topic's dead letters come from, judging by `messages` or else its name, or null. */
export function findOrigin(messages) {
  if (!supports("redrive")) return null;
  const [, target, subscription] = topic.name.match(/^(.*\/[^/]+)-([^/-]+)-DLQ$/) ?? [];
  const stated = messages.map(statedOrigin).filter(Boolean);
  return stated.find(({ foreign }) => !foreign) ?? stated[0] ?? (target ? { target, subscription } : null);
}

export const parseTopic = (text) =>
  text.includes("/") ? withoutScheme(text) : `${config.pageNamespace}/${text}`;
const subscriptionField = (value, suggestions) => ({
  name: "subscription",
  label: "Subscription",
  required: true,
  suggestions,
  value,
  errorCodes: ["subscription_not_found", "subscription_type_mismatch"],
});

const successorField = {
  name: "successor",
  label: "Deliver to",
  placeholder: "The same subscription",
  help: "After a blue-green switch, enter the new subscription. The old one need not exist any more.",
};

const allSubscriptionsField = {
  name: "allSubscriptions",
  label: "Deliver to all subscriptions",
  type: "checkbox",
  help: "The other subscriptions then repeat their work. So do readers and stream jobs.",
};

/** The fields that say where to publish the dead letters of this topic. */
export const originFields = ({ target, subscription, foreign }) => [
  {
    name: "target",
    label: "Publish to topic",
    required: true,
    value: target,
    help:
      foreign &&
      "The stated origin is in another namespace. Enter it only if you trust this topic's producers.",
    parse: parseTopic,
    errorCodes: ["topic_not_found", "forbidden"],
  },
  subscriptionField(subscription),
  successorField,
  allSubscriptionsField,
];

async function sourceFields() {
  // The form also works without suggestions.
  const { subscriptions } = await api.get(topic.path("subscriptions")).catch(() => ({ subscriptions: [] }));
  const suggestions = subscriptions.filter(({ type }) => type !== "CHECKPOINT").map(({ name }) => name);
  return [
    subscriptionField(params.get("subscription", suggestions[0]), suggestions),
    {
      name: "deadLetterTopic",
      label: "Dead-letter topic",
      value: params.get("deadLetterTopic"),
      parse: (text, { subscription }) =>
        parseTopic(text || `${topic.name}-${subscription?.replaceAll("/", "_")}-DLQ`),
      help: `Defaults to ${topic.shortName}-SUBSCRIPTION-DLQ.`,
      errorCodes: ["topic_not_found", "forbidden"],
    },
    successorField,
    allSubscriptionsField,
  ];
}

/** The form has a field for one end of the redrive. This topic is the other. */
const route = ({ target = topic.name, subscription, successor = "", deadLetterTopic = topic.name }) => ({
  target,
  subscription: successor || subscription,
  fromSubscription: successor ? subscription : undefined,
  deadLetterTopic,
});

/**
 * @param {any} values @param {"redrive"|"redriveByReason"|"redriveSelected"} action
 * @param {{query?: any, body?: any}} parts
 * @returns {Api.Request}
 */
function request(values, action, { query, body }) {
  const { target, subscription, fromSubscription, deadLetterTopic } = route(values);
  const path = api.subscriptionPath(target, subscription, action);
  const allSubscriptions = String(Boolean(values.allSubscriptions));
  const options = { deadLetterTopic, fromSubscription, allSubscriptions };
  return { method: "POST", path, query: { ...options, ...query }, body };
}

function cli(values, ...options) {
  const { target, subscription, fromSubscription, deadLetterTopic } = route(values);
  return [
    "subscriptions",
    "redrive",
    target,
    "-s",
    subscription,
    "--dead-letter-topic",
    deadLetterTopic,
    ...(fromSubscription ? ["--from-subscription", fromSubscription] : []),
    ...(values.allSubscriptions ? ["--all-subscriptions"] : []),
    ...options,
  ];
}

/** Redrive all dead letters: from this topic if it has an `origin`, and otherwise to it. */
export async function openRedrive(origin, onSent) {
  const fields = origin ? originFields(origin) : await sourceFields();
  if (document.querySelector("dialog[open]")) return; // The user clicked again while waiting.
  const link = (name) => h("a", { href: topicUrl(name, "messages"), translate: "no" }, name);
  const bulkRequest = (values, beforeMs) =>
    request(values, "redrive", {
      query: { maxMessages: Math.min(values.count ?? Infinity, MAX_MESSAGES_PER_REQUEST), beforeMs },
    });
  const dialog = actionDialog({
    title: "Redrive dead letters",
    submitLabel: "Redrive",
    permission: origin ? "consume" : "produce",
    description: `Publish dead letters again, whatever the list's filters are. ${DESCRIPTION} It is safe to cancel and repeat a redrive.`,
    fields: [
      ...fields,
      { name: "count", label: "Maximum messages", type: "number", min: 1, placeholder: "All" },
    ],
    async preview(values) {
      const { target, subscription, deadLetterTopic } = route(values);
      return [
        await redrivePeerWarning(target, subscription),
        h("p", {}, "Reads from ", link(deadLetterTopic), " and publishes to ", link(target), "."),
      ];
    },
    request: bulkRequest,
    cli: (values) => cli(values, ...(values.count ? ["--count", values.count] : [])),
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
    let beforeMs;

    while (true) {
      /** @type {Api.Redrive} */
      const page = await api.send(bulkRequest({ ...values, count: limit - redriven }, beforeMs));
      // The first answer fixes the end, which leaves out messages that fail again during the redrive.
      beforeMs = page.beforeMs;
      redriven += page.redriven;

      const summary = `Redrove ${format.count(redriven, "message")}, ${format.number(page.remaining)} remaining.`;
      showProgress(summary, redriven / Math.min(limit, redriven + page.remaining) || 0);

      // A page may redrive nothing, because all its dead letters were redriven or discarded singly.
      if (page.remaining === 0 || redriven >= limit || !dialog.open) return summary;
    }
  }
}

/**
 * Redrive this topic's dead letters of one reason. The origin of `example` fills the dialog in.
 * @param {string} reason @param {Api.MessageId} example @param {() => void} onSent
 */
export async function openReasonRedrive(reason, example, onSent) {
  const letter = await readMessage(topic.name, example, 0).catch(() => null);
  const origin = findOrigin(letter ? [letter] : []) ?? { target: "", subscription: "" };
  if (document.querySelector("dialog[open]")) return; // The user clicked again while waiting.

  // The first preview fixes the end, so the redrive includes no dead letter that the user was not shown.
  let beforeMs;
  let latestPreview = new AbortController();
  const reasonRequest = (values, query) =>
    request(values, "redriveByReason", { query: { reason, beforeMs, ...query } });

  const dialog = actionDialog({
    title: "Redrive by reason",
    submitLabel: "Redrive",
    permission: "consume",
    description: [
      h("p", { class: "code reason-quote" }, textPreview(reason)),
      `${DESCRIPTION} Dead letters of other reasons stay available for a later redrive.`,
    ],
    fields: originFields(origin),
    async preview(values) {
      const totals = await countMatches(values).finally(() => showProgress(null));
      const { target, subscription } = route(values);
      return [await redrivePeerWarning(target, subscription), describePreview(values, totals)];
    },
    request: reasonRequest,
    cli: (values) => cli(values, "--reason", reason),
    send: (values) => redriveMatches(values).finally(onSent),
    onSuccess({ redriven, remaining }) {
      const note = remaining > 0 ? " The redrive was stopped before its end." : "";
      toast(`Redrove ${format.count(redriven, "message")}.${note}`, note ? "warning" : "success");
    },
  });
  const showProgress = addProgress(dialog);

  /** Count for a limited time. A newer preview ends this one. */
  async function countMatches(values) {
    latestPreview.abort();
    latestPreview = new AbortController();
    const { signal } = latestPreview;

    let found = NO_MATCHES;
    for await (found of scanPages((position) => reasonRequest(values, { ...position, preview: true }))) {
      if (signal.aborted) break;
      beforeMs = found.beforeMs;
      if (!dialog.open || found.pages === MAX_PREVIEW_REQUESTS) break;
      showTotals("Found", found);
    }
    return found;
  }

  async function redriveMatches(values) {
    let sent = NO_MATCHES;
    for await (sent of scanPages((position) => reasonRequest(values, { ...position, preview: false }))) {
      if (!dialog.open) break;
      showTotals("Redrove", sent);
    }
    return sent;
  }

  function showTotals(verb, { redriven, scanned, remaining }) {
    if (remaining === 0) return;
    showProgress(`${verb} ${format.count(redriven, "message")} so far.`, scanned / (scanned + remaining));
  }
}

const NO_MATCHES = { pages: 0, redriven: 0, skipped: 0, scanned: 0, remaining: 0, beforeMs: 0 };

/** Request one page of a redrive by reason after another, and yield the totals so far. */
async function* scanPages(requestAt) {
  let totals = NO_MATCHES;
  let position = {};

  do {
    /** @type {Api.ReasonRedrive} */
    const page = await api.send(requestAt(position));
    position = { beforeMs: page.beforeMs, cursor: page.cursor };
    totals = {
      pages: totals.pages + 1,
      redriven: totals.redriven + page.redriven,
      skipped: totals.skipped + page.skipped,
      scanned: totals.scanned + page.scanned,
      remaining: page.remaining,
      beforeMs: page.beforeMs,
    };
    yield totals;
  } while (totals.remaining > 0);
}

/** @param {any} data @param {Pick<Api.ReasonRedrive, "redriven"|"skipped"|"scanned"|"remaining">} redrive */
function describePreview({ target }, { redriven, skipped, scanned, remaining }) {
  const count = `${remaining > 0 ? "at least " : ""}${format.count(redriven, "dead letter")}`;
  const searched = `${format.number(scanned)} of ${format.number(scanned + remaining)}`;
  return h(
    "p",
    {},
    ["Publishes ", h("b", {}, count), ` to ${target}, without any that were redriven or discarded before.`],
    remaining > 0 && ` The preview searched only the oldest ${searched}.`,
    skipped > 0 && ` It leaves ${format.number(skipped)} that failed on another subscription.`,
  );
}

/** The request that redrives `letters`, each with a `segmentId`, an `offset` and any `edited` copy. */
export const selectedRequest = (values, letters) =>
  request(values, "redriveSelected", {
    body: { messages: letters.map(({ segmentId, offset, edited }) => ({ segmentId, offset, edited })) },
  });

/** Redrive the chosen dead letters of this topic. */
export function openSelectedRedrive(letters, onSent) {
  const groups = groupByOrigin(letters);
  /** Return the values of each request, with the dead letters that it takes. */
  const routes = (values) =>
    groups?.map(({ origin, members }) => ({ ...values, ...origin, members })) ?? [
      { ...values, members: letters },
    ];
  const describeRoute = ({ target, subscription, members }) =>
    h("p", {}, `${format.count(members.length, "dead letter")} to ${subscription} on ${target}`);

  actionDialog({
    title: `Redrive ${format.count(letters.length, "dead letter")}`,
    submitLabel: "Redrive",
    permission: "consume",
    description: `${DESCRIPTION} The other dead letters stay available for a later redrive.`,
    fields: groups ? [allSubscriptionsField] : originFields(findOrigin(letters)),
    async preview(values) {
      const warn = ({ target, subscription }) => redrivePeerWarning(target, subscription);
      const warnings = await Promise.all(routes(values).map(route).map(warn));
      return groups ? [warnings, routes(values).map(describeRoute)] : warnings[0];
    },
    request(values) {
      const [first] = routes(values);
      return selectedRequest(first, first.members);
    },
    cli(values) {
      const [first] = routes(values);
      return cli(first, ...first.members.flatMap((letter) => ["-m", messageId(letter)]));
    },
    async send(values) {
      let redriven = 0;
      for (const route of routes(values)) {
        let result;
        do {
          result = await api.send(selectedRequest(route, route.members));
          redriven += result.redriven;
        } while (result.remaining > 0);
      }
      return redriven;
    },
    onSuccess(redriven) {
      const skipped = letters.length - redriven;
      const note = skipped > 0 ? ` ${describeSkipped(letters, skipped)}` : "";
      toast(`Redrove ${format.count(redriven, "message")}.${note}`, note ? "warning" : "success");
      onSent();
    },
  });
}
